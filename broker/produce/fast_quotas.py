"""Applies quotas to the sends on the fast path.

The compiled code asks for a *gate* once for each run of sends with the same topic and user. It
stores the sends that the gate admits. If the quota is so far in debt that they must be rejected, it
only collects their request ids, which makes a rejection much cheaper than storing the message. A
send that must wait for its quota is left to `SendHandler`.

See also: `quotas.sends` is the reference, which makes the same decisions for one send at a time.
"""

from collections.abc import Callable, Sequence
from functools import partial

from attrs import define, field

from dledger_py.broker.quotas.budgets import Budget, longest_wait
from dledger_py.broker.quotas.sends import RejectedSend, must_reject
from dledger_py.broker.quotas.throttles import Throttles
from dledger_py.remoting.router import ResponseWriter
from dledger_py.remoting.wire.frame import JSON

Gate = Callable[[int, int], bool] | list[RejectedSend] | None
"""None if no quota applies, or a list to which the rejected sends are appended. Otherwise, it is a
function that is called with the messages and bytes of each send, and charges them if it admits it.
"""


@define(eq=False)
class FastQuotas:
    """Provides the gates for the compiled code, and responds to the sends that they reject."""

    _quotas: Throttles
    rejected: list[tuple[Budget, list[RejectedSend]]] = field(factory=list, init=False)
    """The runs of sends for which `respond_to_rejected` must be called."""

    def gate_for(self, connection: ResponseWriter, topic: str, user: str) -> Gate:
        """Return the gate for a run of sends. The user's signature has been verified."""
        budgets = self._quotas.budgets.for_send(topic, user)
        wait_ms, slowest = longest_wait(budgets)
        if slowest is not None and must_reject(wait_ms, connection):
            sends: list[RejectedSend] = []
            self.rejected.append((slowest, sends))
            return sends
        if (topic, user) in self._quotas.sends.held:
            return _decline
        return partial(_admit, budgets) if budgets else None

    def respond_to_rejected(self, connection: ResponseWriter) -> None:
        for budget, sends in self.rejected:
            if sends:  # Forwarded sends are left to `SendHandler`.
                self._quotas.sends.reject(connection, budget, sends, JSON)
                connection.mark_throttled(len(sends))
        self.rejected.clear()


def _admit(budgets: Sequence[Budget], messages: int, size_bytes: int) -> bool:
    for budget in budgets:
        if budget.wait_ms():
            return False
    for budget in budgets:
        budget.charge(messages, size_bytes)
    return True


def _decline(_messages: int, _size_bytes: int) -> bool:
    return False
