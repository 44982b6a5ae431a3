"""Decides which returned messages are exempt from a user's send quota.

A consumer *returns* a message that it failed to process, with a send-back request or by sending a
copy to its retry topic. That must not be throttled, but any client can send such requests. A user
therefore earns credit for the bytes that it receives, and a return is exempt if credit covers it.

Another member may have delivered the message: a follower, or the previous leader. If the credit is
too low, the messages that follow the group's committed offsets are therefore presumed to have been
delivered. They are charged to the receive quotas, as if this member had delivered them.

Invariant: Every byte of credit has been charged to the receive quotas. A user without a receive
quota can earn any amount, so the rate of its exempt returns is limited instead. Sends do not count
towards that limit, so a busy producer cannot stall the user's consumers.

A consumer that cannot return a message cannot commit its offset. The presumption is needed because
Java consumers send a copy precisely when a send-back has failed, often after a leader change. A
copy costs a third of its size, because those consumers add properties and compress the body again.
It must look like a retry, or a producer could use the retry topic as a free topic. It is not
compared with the original, which would need a search of the log and may be in another broker group.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from attrs import define, field

from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.quotas.budgets import Budget, Budgets, QuotaKey, longest_wait
from dledger_py.broker.state import names
from dledger_py.broker.state.pops import IN_FLIGHT_MAX
from dledger_py.broker.state.quotas import Quota
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props

CREDIT_MS: Final = 300_000
"""Credit lasts for one to two of these periods, so that a consumer cannot save it up for days."""

HELD_MAX: Final = IN_FLIGHT_MAX
"""How many messages after a committed offset a group may hold. Java's push consumers hold 2,000."""

PRESUMED_DEBT_MS: Final = 10_000
"""How far presumed deliveries may put a receive quota in debt."""

COPY_GROWTH_MAX: Final = 3
"""How many times larger than its record a consumer's copy may be. Java consumers compress the body
again, and add about 250 bytes of properties to a record that may have only 200.
"""

RATE_FACTOR: Final = 3
"""How many times its send quota a user without a receive quota may return."""

RATE_MIN: Final = Quota(messages_per_second=1_000, bytes_per_second=1024 * 1024)
"""The lowest such limit, because a user that only consumes may have a tiny send quota."""

_LOOKUP_MESSAGES: Final = 256  # The units that are read from a consume queue at a time.
_PRODUCER_DELAYS: Final = (None, "0", "1", "2")  # Apache's consumers request level 3 or higher.


@define(eq=False)
class _Credit:
    """The bytes that one user may still return."""

    size_bytes: int = 0
    earned_bytes: int = 0
    """The bytes that were added in the current period."""
    presumed_until: dict[tuple[str, str, int], int] = field(factory=dict)
    """The offset up to which messages have been presumed delivered, by group, topic and queue."""
    rate_limit: Budget | None = None

    def add(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self.earned_bytes += size_bytes


@define(eq=False)
class Returns:
    """Keeps the credit of the users that have a send quota."""

    _state: Tables
    _queues: ConsumeQueues
    _budgets: Budgets
    _credits: dict[str, _Credit] = field(factory=dict, init=False)
    _period: int = field(default=0, init=False)

    def record_delivery(self, user: str, size_bytes: int) -> None:
        """Add credit. A negative size takes back a delivery that did not take place."""
        if credit := self._credit_of(user):
            credit.add(size_bytes)

    def exempt_copy(self, user: str, request: SendMessage, size_bytes: int) -> bool:
        """Like `exempt`, for a send to a retry topic."""
        retries_max = request.max_reconsume_times
        has_failed = retries_max is not None and request.reconsume_times > retries_max
        if not has_failed and props.find(request.properties, props.DELAY) in _PRODUCER_DELAYS:
            return False
        topics = (props.find(request.properties, props.RETRY_TOPIC) or "", request.topic)
        group = names.group_of_retry_topic(request.topic)
        return self.exempt(user, group, topics, size_bytes, growth=COPY_GROWTH_MAX)

    def exempt(
        self, user: str, group: str, topics: Iterable[str], size_bytes: int, *, growth: int = 1
    ) -> bool:
        """Spend credit on a message from one of `topics`. Return False if it counts as a send."""
        credit = self._credit_of(user)
        if credit is None:
            return True
        rate_limit, cost_bytes = self._rate_limit(credit, user), size_bytes // growth
        if rate_limit is not None and rate_limit.wait_ms():
            return False
        if credit.size_bytes < cost_bytes:
            self._presume_deliveries(credit, user, group, topics, cost_bytes)
        if credit.size_bytes < cost_bytes:
            return False
        credit.size_bytes -= cost_bytes
        if rate_limit is not None:
            rate_limit.charge(1, size_bytes)
        return True

    def expire(self) -> None:
        """Drop old credit if a new period has started."""
        period = self._budgets.monotonic_ms() // CREDIT_MS
        if period != self._period:
            self._period = period
            self._credits = {
                user: _Credit(min(credit.size_bytes, credit.earned_bytes))
                for user, credit in self._credits.items()
                if credit.earned_bytes > 0
            }

    def _credit_of(self, user: str) -> _Credit | None:
        if self._state.user_quotas.get(user, "send") is None:
            return None
        credit = self._credits.get(user)
        if credit is None:
            credit = self._credits[user] = _Credit()
        return credit

    def _rate_limit(self, credit: _Credit, user: str) -> Budget | None:
        """Return the refilled budget for exempt returns, or None if a receive quota limits them."""
        quotas, now_ms = self._state.user_quotas, self._budgets.monotonic_ms()
        send_quota = quotas.get(user, "send")
        if send_quota is None or quotas.get(user, "receive") is not None:
            return None
        rates = zip(send_quota, RATE_MIN, strict=True)
        quota = Quota(*(rate and max(RATE_FACTOR * rate, rate_min) for rate, rate_min in rates))
        if credit.rate_limit is None or credit.rate_limit.quota != quota:
            credit.rate_limit = Budget(QuotaKey("user", user, "send"), quota, now_ms)
        credit.rate_limit.refill(now_ms)
        return credit.rate_limit

    def _presume_deliveries(
        self, credit: _Credit, user: str, group: str, topics: Iterable[str], needed_bytes: int
    ) -> None:
        budgets = self._budgets.for_read(group, user)
        if longest_wait(budgets)[0] > PRESUMED_DEBT_MS:
            return
        messages, before_bytes = 0, credit.size_bytes
        for size_bytes in self._take_unconsumed(credit.presumed_until, group, topics):
            messages += 1
            credit.add(size_bytes)
            if credit.size_bytes >= needed_bytes:
                break
        for budget in budgets:
            budget.charge(messages, credit.size_bytes - before_bytes)

    def _take_unconsumed(
        self, taken_until: dict[tuple[str, str, int], int], group: str, topics: Iterable[str]
    ) -> Iterator[int]:
        """Yield the size of each message that the group may hold, and record it as taken."""
        for topic in topics:
            for queue_id, committed in self._state.offsets.of_topic(group, topic).items():
                key = (group, topic, queue_id)
                first, end = self._queues.bounds(topic, queue_id)
                offset = max(first, committed, taken_until.get(key, 0))
                gaps = self._state.queues.gaps(topic, queue_id)
                end = min(end, gaps.at_rank(gaps.rank(max(first, committed)) + HELD_MAX))
                with suppress(ArchiveUnavailable):
                    while offset < end:
                        units = self._queues.range(topic, queue_id, offset, _LOOKUP_MESSAGES)
                        for taken, size_bytes in zip(units.offsets, units.sizes(), strict=True):
                            taken_until[key] = taken + 1
                            yield size_bytes
                        offset = units.next_offset
