"""Tracks how much of each quota is left on this member, with a token bucket per rate.

Invariants:
- A bucket holds at most one second of its rate, which is therefore the largest burst.
- A request is admitted whatever its size, and may leave the bucket in debt. Later requests wait
  until the debt is repaid. A large message therefore gets through, and the mean rate still holds.
- Budgets are local to the member and are never replicated. They follow the replicated quotas
  because every lookup compares the two.
"""

from collections.abc import Callable, Iterator, Sequence
from math import ceil
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.state.quotas import Quota, quota_in
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.statistics.totals import Totals
from dledger_py.remoting.commands.remarks import THROTTLED_REMARK

RECENT_MS: Final = 10_000
"""How long a quota is reported as throttling. This covers the console's refresh interval."""


class QuotaKey(NamedTuple):
    """Identifies a quota. See `remoting.commands.quotas.QuotaStatus` for the values."""

    kind: str
    name: str
    direction: str


@define(eq=False)
class Budget:
    """The messages and bytes that one quota still allows. A rate of 0 is unlimited."""

    key: QuotaKey
    quota: Quota
    refilled_ms: int
    messages: float = field(init=False)
    bytes: float = field(init=False)
    remark: str = field(init=False)
    """The text of a rejection, which is prepared once because rejections must be cheap."""
    waiting_reads: int = 0
    throttled_requests: int = 0
    throttled_ms: int | None = None
    _message_bytes: float = 0
    """The mean size of the messages in the latest charge, or 0 if there has been none."""

    def __attrs_post_init__(self) -> None:
        self.reset(self.quota)

    def reset(self, quota: Quota) -> None:
        """Apply a new quota, starting with full buckets."""
        self.quota = quota
        self.messages, self.bytes = quota
        kind, name, direction = self.key
        units = ("messages", "bytes")
        rates = " and ".join(f"{n} {unit}" for n, unit in zip(quota, units, strict=True) if n)
        subject = "consumer group" if kind == "group" else kind
        verb = "accept" if kind == "topic" else direction
        self.remark = (
            f"{THROTTLED_REMARK}: {subject} {name!r} may {verb} {rates} per second; "
            "try again after a pause"
        )

    def refill(self, now_ms: int) -> None:
        if elapsed_ms := now_ms - self.refilled_ms:
            self.refilled_ms = now_ms
            message_rate, byte_rate = self.quota
            self.messages = min(message_rate, self.messages + message_rate * elapsed_ms / 1000)
            self.bytes = min(byte_rate, self.bytes + byte_rate * elapsed_ms / 1000)

    def charge(self, messages: int, size_bytes: int) -> None:
        """Spend the budget. Negative amounts refund an earlier charge."""
        message_rate, byte_rate = self.quota
        if message_rate:
            self.messages = min(message_rate, self.messages - messages)
        if byte_rate:
            self.bytes = min(byte_rate, self.bytes - size_bytes)
        if messages > 0:
            self._message_bytes = size_bytes / messages

    def wait_ms(self) -> int:
        """Return the time until the buckets hold at least one message and one byte."""
        message_rate, byte_rate = self.quota
        wait_s = (1 - self.messages) / message_rate if message_rate else 0.0
        if byte_rate:
            wait_s = max(wait_s, (1 - self.bytes) / byte_rate)
        return ceil(wait_s * 1000) if wait_s > 0 else 0

    def affordable(self, messages: int) -> int:
        """Estimate how many of these messages fit. The result is at least 1."""
        message_rate, byte_rate = self.quota
        if message_rate:
            messages = min(messages, int(self.messages))
        if byte_rate:
            size = self._message_bytes
            messages = min(messages, int(self.bytes / size) if size else 1)
        return max(1, messages)

    def was_throttled_recently(self, now_ms: int) -> bool:
        return self.throttled_ms is not None and now_ms - self.throttled_ms < RECENT_MS


def longest_wait(budgets: Sequence[Budget]) -> tuple[int, Budget | None]:
    """Return the longest `wait_ms` and its budget, which is None if there is no wait."""
    wait_ms, slowest = 0, None
    for budget in budgets:
        if (budget_wait_ms := budget.wait_ms()) > wait_ms:
            wait_ms, slowest = budget_wait_ms, budget
    return wait_ms, slowest


@define(eq=False)
class Budgets:
    """The budgets of the quotas that this member has applied to a request."""

    _state: Tables
    monotonic_ms: Callable[[], int]
    totals: Totals[tuple[str, ...]]
    """The throttled requests, keyed by `QuotaKey` and the outcome, `delayed` or `rejected`."""
    _budgets: dict[tuple[str, str, str], Budget] = field(factory=dict, init=False)

    def for_send(self, topic: str, user: str) -> tuple[Budget, ...]:
        """Return the refilled budgets that apply to a send. `user` is empty if there is none."""
        config = self._state.topics.by_name.get(topic)
        quota = quota_in(config.attributes) if config is not None and config.attributes else None
        budgets = (self._budget(("topic", topic, "send"), quota),) if quota else ()
        return budgets + self.for_user(user, "send") if user else budgets

    def for_read(self, group: str, user: str) -> tuple[Budget, ...]:
        """Return the refilled budgets that apply to a pull or a pop."""
        config = self._state.groups.by_name.get(group)
        quota = quota_in(config.attributes) if config is not None and config.attributes else None
        budgets = (self._budget(("group", group, "receive"), quota),) if quota else ()
        return budgets + self.for_user(user, "receive") if user else budgets

    def for_user(self, user: str, direction: str) -> tuple[Budget, ...]:
        quota = self._state.user_quotas.get(user, direction)
        return (self._budget(("user", user, direction), quota),) if quota else ()

    def get(self, key: QuotaKey) -> Budget | None:
        """Return a quota's budget, or None if no request has used it."""
        return self._budgets.get(key)

    def count_throttled(self, budget: Budget, outcome: str, requests: int = 1) -> None:
        budget.throttled_requests += requests
        budget.throttled_ms = budget.refilled_ms
        self.totals.add((*budget.key, outcome), requests)

    def quotas(self) -> Iterator[tuple[QuotaKey, Quota]]:
        """Yield all the quotas in the replicated state."""
        for topic in self._state.topics:
            if topic.attributes and (quota := quota_in(topic.attributes)):
                yield QuotaKey("topic", topic.name, "send"), quota
        for group in self._state.groups:
            if group.attributes and (quota := quota_in(group.attributes)):
                yield QuotaKey("group", group.name, "receive"), quota
        for user, direction, *rates in self._state.user_quotas.rows():
            yield QuotaKey("user", user, direction), Quota(*rates)

    def prune(self) -> None:
        """Forget the budgets and the counts of quotas that have been removed."""
        for budget in [budget for budget in self._budgets.values() if not self._exists(budget.key)]:
            del self._budgets[budget.key]
            for outcome in ("delayed", "rejected"):
                if (*budget.key, outcome) in self.totals.counts:
                    del self.totals.counts[(*budget.key, outcome)]

    def _exists(self, key: QuotaKey) -> bool:
        state = self._state
        if key.kind == "user":
            return state.user_quotas.get(key.name, key.direction) is not None
        config = state.topics.get(key.name) if key.kind == "topic" else state.groups.get(key.name)
        return config is not None and quota_in(config.attributes) is not None

    def _budget(self, key: tuple[str, str, str], quota: Quota) -> Budget:
        budget, now_ms = self._budgets.get(key), self.monotonic_ms()
        if budget is None:
            budget = self._budgets[key] = Budget(QuotaKey(*key), quota, now_ms)
        elif budget.quota != quota:
            budget.reset(quota)
        budget.refill(now_ms)
        return budget
