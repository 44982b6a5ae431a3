"""The quota enforcement of one member, which handlers reach as `broker.quotas`."""

from collections.abc import Callable, Sequence
from math import inf
from typing import Any

import trio

from dledger_py.broker.quotas.budgets import Budget, Budgets, longest_wait
from dledger_py.broker.quotas.reads import ReadThrottle
from dledger_py.broker.quotas.returns import Returns
from dledger_py.broker.quotas.sends import REJECTION_DELAY_MS, SendThrottle
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.statistics.totals import Totals
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.remoting.commands.remarks import QUOTA_WAIT_MS
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.signatures import ACCESS_KEY


class Throttles:
    """Owns the budgets, and the throttles for sends and reads that spend them."""

    def __init__(
        self,
        state: Tables,
        queues: ConsumeQueues,
        monotonic_ms: Callable[[], int],
        names_max: int,
        *,
        has_users: bool,
        on_wait: Callable[[], None],
    ) -> None:
        """`has_users` is whether access control is enabled. `names_max` limits the metrics.

        `on_wait` is called when a request starts to wait for `release_due`.
        """
        self._has_users = has_users
        self.budgets = Budgets(state, monotonic_ms, Totals(names_max))
        self.returns = Returns(state, queues, self.budgets)
        self.sends = SendThrottle(self.budgets, self.returns, on_wait)
        self.reads = ReadThrottle(self.budgets, self.returns, on_wait)
        self.changes: list[tuple[set[str], DeferredResponse[Any]]] = []
        """The recent requests that change quotas. See `admin.quota_changes`."""

    @property
    def busy(self) -> bool:
        """Whether any request is waiting for `release_due`."""
        return bool(self.sends.held or self.sends.rejections or self.reads.waiting)

    def user_of(self, context: RequestContext) -> str:
        """Return the user that is charged for a request, or "" if there is none.

        Followers and proxies pass on the client's own access key, and the guard has checked it.
        """
        return context.frame.fields.get(ACCESS_KEY, "") if self._has_users else ""

    def charge_write(self, context: RequestContext, size_bytes: int) -> None:
        """Charge the user for a request that is not a send, but stores a message or the like.

        **Raises** Refused if a send would be rejected.
        """
        self._charge(self.budgets.for_user(self.user_of(context), "send"), 1, size_bytes)

    def charge_peek(
        self, context: RequestContext, group: str, messages: int, size_bytes: int
    ) -> None:
        """Charge the group and the user for a peek. **Raises** Refused like `charge_write`."""
        self._charge(self.budgets.for_read(group, self.user_of(context)), messages, size_bytes)

    async def wait_for_user(
        self, context: RequestContext, direction: str, messages: int, size_bytes: int
    ) -> None:
        """Charge the user for a lookup or a reply, and delay or reject it like a send.

        **Raises** Refused if the quota is too far in debt.
        """
        budgets = self.budgets.for_user(self.user_of(context), direction)
        wait_ms, slowest = longest_wait(budgets)
        try:
            self._charge(budgets, messages, size_bytes)
        except Refused:
            await trio.sleep(REJECTION_DELAY_MS / 1000)
            raise
        if slowest is not None:
            self.budgets.count_throttled(slowest, "delayed")
            await trio.sleep(wait_ms / 1000)

    def _charge(self, budgets: Sequence[Budget], messages: int, size_bytes: int) -> None:
        wait_ms, slowest = longest_wait(budgets)
        if slowest is not None and wait_ms > QUOTA_WAIT_MS:
            self.budgets.count_throttled(slowest, "rejected")
            is_send = slowest.key.direction == "send"
            code = ResponseCode.SYSTEM_BUSY if is_send else ResponseCode.FLOW_CONTROL
            raise Refused(slowest.remark, code=code)
        for budget in budgets:
            budget.charge(messages, size_bytes)

    def prune(self) -> None:
        """Forget removed quotas and old credit."""
        self.budgets.prune()
        self.returns.expire()

    def release_due(self) -> None:
        """Continue or reject the requests whose wait is over."""
        now_ms = self.budgets.monotonic_ms()
        self.sends.release_due(now_ms)
        self.reads.release_due(now_ms)

    def release_all(self) -> None:
        """End every wait, because this member has stopped leading or is closing its connections."""
        self.sends.release_due(inf)
        self.reads.release_due(inf)
