"""Warnings about tag filters that probably match no messages.

Each warning is logged once per consumer group and topic.
"""

from typing import Final

import structlog
from attrs import define, field

from dledger_py.broker.consume_checks import is_by_tag
from dledger_py.values.tag_filters import FILTER_CHARS_MAX, tag_filter_advice

log = structlog.get_logger()

CHECKED_SUBSCRIPTIONS_MAX: Final = 50_000
"""The maximum number of subscription hashes to remember. When the limit is reached, the set is
cleared and all subscriptions are checked again.
"""


@define(eq=False)
class FilterWarnings:
    """Warns about suspicious tag filters. Each member has a single instance."""

    _checked_subscriptions: set[int] = field(factory=set, init=False)

    def check(
        self, group: str, topic: str, expression_type: str | None, expression: str | None
    ) -> None:
        """Check a subscription from a heartbeat, a pull or a pop, and warn if it looks wrong."""
        if not expression or expression == "*":
            return
        key = hash((group, topic, expression_type, expression))
        if key in self._checked_subscriptions:
            return
        if len(self._checked_subscriptions) >= CHECKED_SUBSCRIPTIONS_MAX:
            self._checked_subscriptions.clear()
        self._checked_subscriptions.add(key)
        if is_by_tag(expression_type) and (advice := tag_filter_advice(expression)):
            log.warning(
                "group.tag_filter_suspected",
                group=group,
                topic=topic,
                expression=expression[:FILTER_CHARS_MAX],
                advice=advice,
            )
