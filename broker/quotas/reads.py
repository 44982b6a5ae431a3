"""Applies quotas to pulls and pops, by shortening their responses and by making them wait.

A read is checked only when it has found messages, so an idle consumer is never throttled. It
receives as many messages as its budgets allow. If they allow none, it waits for its turn, and is
rejected with FLOW_CONTROL after `QUOTA_WAIT_MS`. Java consumers retry 20 ms after that code, and
wait 3 s after any other error (`DefaultMQPushConsumerImpl`).

Invariant: A new read does not overtake one that is waiting for the same budget. Otherwise, one
queue or consumer could use up the whole quota.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from attrs import define, field

from dledger_py.broker.quotas.budgets import Budget, Budgets
from dledger_py.broker.quotas.returns import Returns
from dledger_py.remoting.commands.remarks import QUOTA_WAIT_MS
from dledger_py.remoting.router import DeferredResponse, Refused
from dledger_py.remoting.wire.codes import ResponseCode


class _WaitingRead(NamedTuple):
    until_ms: int
    deferred: DeferredResponse[Any]
    resume: Callable[[], None]
    budget: Budget
    """The budget that made the read wait."""


@define(eq=False)
class ReadThrottle:
    """Decides how many messages each pull or pop may receive."""

    _budgets: Budgets
    _returns: Returns
    _on_wait: Callable[[], None]
    waiting: dict[tuple[str, str], deque[_WaitingRead]] = field(factory=dict, init=False)
    """The waiting reads, keyed by consumer group and user. The next to be served comes first."""
    _is_resuming: bool = field(default=False, init=False)

    def allowance(self, group: str, user: str, messages: int) -> int:
        """Return how many of the requested messages may be read. If none may, call `wait`."""
        for budget in self._budgets.for_read(group, user):
            if budget.wait_ms() or (budget.waiting_reads and not self._is_resuming):
                return 0
            messages = budget.affordable(messages)
        return messages

    def charge(self, group: str, user: str, messages: int, size_bytes: int) -> None:
        """Record a delivery. Negative amounts refund one that did not take place."""
        for budget in self._budgets.for_read(group, user):
            budget.charge(messages, size_bytes)
        if user:
            self._returns.record_delivery(user, size_bytes)

    def wait(
        self, group: str, user: str, deferred: DeferredResponse[Any], resume: Callable[[], None]
    ) -> None:
        """Call `resume` when the read may continue, or reject it through `deferred`."""
        budgets = self._budgets.for_read(group, user)
        if not budgets:  # The quota has been removed since the call to `allowance`.
            resume()
            return
        slowest = _slowest(budgets)
        slowest.waiting_reads += 1
        read = _WaitingRead(slowest.refilled_ms + QUOTA_WAIT_MS, deferred, resume, slowest)
        self.waiting.setdefault((group, user), deque()).append(read)
        self._on_wait()

    def release_due(self, now_ms: float) -> None:
        """Resume the reads that their budgets allow, and reject those that are overdue."""
        for key, reads in list(self.waiting.items()):
            was_served = False
            for _ in range(len(reads)):
                may_read = not any(budget.wait_ms() for budget in self._budgets.for_read(*key))
                if not may_read and reads[0].until_ms > now_ms:
                    break
                was_served |= may_read
                self._end_wait(reads.popleft(), may_read=may_read)
            if was_served or not reads:  # Others that share one of the budgets go first next time.
                del self.waiting[key]
                if reads:
                    self.waiting[key] = reads

    def _end_wait(self, read: _WaitingRead, *, may_read: bool) -> None:
        read.budget.waiting_reads -= 1
        if read.deferred.abandoned:
            return
        self._budgets.count_throttled(read.budget, "delayed" if may_read else "rejected")
        if not may_read:
            read.deferred.refuse(Refused(read.budget.remark, code=ResponseCode.FLOW_CONTROL))
            return
        self._is_resuming = True
        try:
            read.resume()
        finally:
            self._is_resuming = False


def _slowest(budgets: Sequence[Budget]) -> Budget:
    return max(budgets, key=lambda budget: (budget.wait_ms(), budget.waiting_reads))
