"""Logs a warning for tag filters that probably select nothing, once for each group and topic."""

from typing import Final

import structlog
from attrs import define, field

from dledger_py.broker.consume_checks import is_by_tag
from dledger_py.client.consume.tag_filters import SHOWN_MAX, tag_filter_advice

log = structlog.get_logger()

CHECKED_MAX: Final = 50_000
"""Subscriptions that are remembered, by their hash; when there are more, all are checked again."""


@define(eq=False)
class FilterWarnings:
    """One instance serves the whole member."""

    _checked: set[int] = field(factory=set, init=False)

    def check(
        self, group: str, topic: str, expression_type: str | None, expression: str | None
    ) -> None:
        """Examine a subscription of a heartbeat, a pull or a pop."""
        if not expression or expression == "*":
            return
        key = hash((group, topic, expression_type, expression))
        if key in self._checked:
            return
        if len(self._checked) >= CHECKED_MAX:
            self._checked.clear()
        self._checked.add(key)
        if is_by_tag(expression_type) and (advice := tag_filter_advice(expression)):
            log.warning(
                "group.tag_filter_suspected",
                group=group,
                topic=topic,
                expression=expression[:SHOWN_MAX],
                advice=f"The group skips all messages that this filter does not match. {advice}",
            )
