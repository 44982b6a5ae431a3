"""Reports events when the wall clock is wrong or the group time is stepped."""

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring.events import Events
from dledger_py.monitoring.health import describe_skew, describe_span


@define(eq=False)
class ClockEvents:
    """Reports one event for each change in the state of the clock."""

    broker: BrokerContext
    events: Events
    _is_wrong: bool = field(default=False, init=False)

    def check(self) -> None:
        """Report an event if this member's wall clock has become wrong or has recovered."""
        clock, node = self.broker.clock, self.broker.config.node
        if not clock.initialised or clock.is_wrong() == self._is_wrong:
            return
        self._is_wrong, skew_ms = not self._is_wrong, clock.skew_ms()
        if self._is_wrong:
            text = f"the clock of {node} {describe_skew(skew_ms)}"
            self.events.report("clock.went_wrong", node, text, skew_ms=skew_ms)
        else:
            self.events.report("clock.recovered", node, f"the clock of {node} is correct again")

    def stepped(self, step_ms: int) -> None:
        """Report a large step of the group time."""
        node, direction = self.broker.config.node, "forward" if step_ms > 0 else "back"
        text = f"{node} moved the group time {direction} by {describe_span(abs(step_ms))}"
        self.events.report("clock.stepped", node, text, step_ms=step_ms)
