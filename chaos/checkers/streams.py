"""Records and checks the output of a producer and a consumer that use an Apache client.

See also: docs/reference/failover.md, which defines the measurements.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import Final

from attrs import define, field, frozen

MESSAGE_GROUPS: Final = 4
"""The number of message groups. The test programs put ordered message `n` in group `n %
MESSAGE_GROUPS`.
"""


@define(kw_only=True)
class Stream:
    """The messages of one topic. Times are in seconds, and each key ends with a sequence number."""

    client: str
    ordered: bool
    acknowledged: dict[str, float] = field(factory=dict)
    failed: list[tuple[float, str]] = field(factory=list)
    """The time and the error of each failed send."""
    delivered: dict[str, float] = field(factory=dict)
    """The time of each key's first delivery, in delivery order."""
    deliveries: Counter[str] = field(factory=Counter)
    errors: list[str] = field(factory=list)

    @property
    def name(self) -> str:
        return f"{self.client}-ordered" if self.ordered else self.client

    def record(self, line: Mapping[str, object], now_s: float) -> None:
        """Record one line of the producer's or the consumer's output."""
        match line:
            case {"event": "acked", "key": str(key)}:
                self.acknowledged[key] = now_s
            case {"event": "failed", "error": error}:
                self.failed.append((now_s, str(error)))
            case {"event": "received", "key": str(key)}:
                self.delivered.setdefault(key, now_s)
                self.deliveries[key] += 1
            case {"event": "error", "error": error}:
                self.errors.append(str(error))

    @property
    def undelivered(self) -> list[str]:
        return [key for key in self.acknowledged if key not in self.delivered]

    @property
    def duplicate_count(self) -> int:
        """The number of messages that were delivered more than once."""
        return sum(count > 1 for count in self.deliveries.values())

    @property
    def out_of_order(self) -> list[str]:
        """The acknowledged messages that were overtaken by a later message in their message group.

        Only first deliveries count. Failed sends are ignored, because the producer sent the next
        message without knowing their outcome. Each producer has its own order.
        """
        if not self.ordered:
            return []
        highest: dict[tuple[str, int], int] = {}
        late = []
        for key in self.delivered:
            if key not in self.acknowledged:
                continue
            producer, number = _parse(key)
            group = producer, number % MESSAGE_GROUPS
            if number < highest.get(group, 0):
                late.append(key)
            highest[group] = max(number, highest.get(group, 0))
        return late


@define(kw_only=True)
class SpreadStream(Stream):
    """An ordered stream whose topic spans broker groups, which are away at times."""

    queues: dict[int, list[tuple[str, int]]] = field(factory=dict)
    """The broker groups and queues that have stored each message group. The first is its home."""
    absences: list[tuple[str, float, float]] = field(factory=list)
    """A broker group, and the start and the end of a period in which it was down or closed."""

    def locate(self, key: str, broker: str, queue_id: int) -> None:
        """Record where a message is stored."""
        queues = self.queues.setdefault(_parse(key)[1] % MESSAGE_GROUPS, [])
        if (broker, queue_id) not in queues:
            queues.append((broker, queue_id))

    def groups_at(self, broker: str | None) -> set[int]:
        """Return the message groups whose home is in this broker group."""
        return {group for group, queues in self.queues.items() if queues[0][0] == broker}

    def sent_between(self, start_s: float, end_s: float) -> set[tuple[str, int]]:
        """Return each producer and message group that had an acknowledgement in this period."""
        keys = (key for key, at_s in self.acknowledged.items() if start_s <= at_s <= end_s)
        return {(producer, number % MESSAGE_GROUPS) for producer, number in map(_parse, keys)}

    def stalled(self, producers: Iterable[str], *, since_s: float, absent: str | None) -> list[str]:
        """Return a finding for each producer and available message group without a recent send."""
        sent = self.sent_between(since_s, inf)
        return [
            f"{producer} could not send to message group {group}"
            for producer in producers
            for group in range(MESSAGE_GROUPS)
            if group not in self.groups_at(absent) and (producer, group) not in sent
        ]


def _parse(key: str) -> tuple[str, int]:
    """Return the producer and the number of a message."""
    producer, _, number = key.rpartition("-")
    return producer, int(number)


@frozen(kw_only=True)
class Effect:
    """What happened to a stream between one fault and the next."""

    failed_sends: int
    send_pause_s: float
    """The longest time between two acknowledgements."""
    consumer_pause_s: float
    """The longest gap between two deliveries, or between a send's acknowledgement and its delivery.

    The latter reveals a stuck queue even if the other queues are still being consumed.
    """


def effects(stream: Stream, faults_s: Sequence[float]) -> list[Effect]:
    """Return the effect of each fault.

    A pause is attributed to the most recent fault at the time the pause ends.
    """
    waits = [
        (acknowledged_s, stream.delivered[key])
        for key, acknowledged_s in stream.acknowledged.items()
        if key in stream.delivered
    ]
    failures = Counter(bisect_right(faults_s, at_s) - 1 for at_s, _error in stream.failed)
    sends = _longest(pairwise(stream.acknowledged.values()), faults_s)
    deliveries = _longest([*pairwise(stream.delivered.values()), *waits], faults_s)
    return [
        Effect(failed_sends=failures[i], send_pause_s=sends[i], consumer_pause_s=deliveries[i])
        for i in range(len(faults_s))
    ]


def _longest(spans: Iterable[tuple[float, float]], faults_s: Sequence[float]) -> list[float]:
    longest = [0.0] * len(faults_s)
    for start_s, end_s in spans:
        if (i := bisect_right(faults_s, end_s) - 1) >= 0:
            longest[i] = max(longest[i], end_s - start_s)
    return longest


@frozen(kw_only=True)
class Limit:
    """The longest acceptable pauses and the acceptable number of failed sends for one fault."""

    send_s: float
    consumer_s: float
    failed_sends: int | None = None
    """The number of sends that may fail, or None if failed sends are only reported."""

    def violations(self, *, send_pause_s: float, consumer_pause_s: float) -> list[str]:
        """Return a finding for each pause that is too long."""
        pauses = [
            ("sends", send_pause_s, self.send_s),
            ("deliveries", consumer_pause_s, self.consumer_s),
        ]
        return [
            f"{operation} paused for {pause_s:.2f} s; the limit is {limit_s:g} s"
            for operation, pause_s, limit_s in pauses
            if pause_s > limit_s
        ]


NO_LIMIT: Final = Limit(send_s=inf, consumer_s=inf)


def findings(stream: Stream, faults_s: Sequence[float], limit: Limit) -> list[str]:
    """Return the findings that fail a run: errors, loss, reordering, pauses and failed sends."""
    problems = list(stream.errors)
    if not stream.acknowledged:
        problems.append("no send was acknowledged")
    if lost := stream.undelivered:
        problems.append(
            f"{len(lost)} acknowledged messages were not delivered (the first was {lost[0]})"
        )
    if late := stream.out_of_order:
        problems.append(
            f"{len(late)} messages were delivered out of order (the first was {late[0]})"
        )
    for number, effect in enumerate(effects(stream, faults_s), 1):
        violations = limit.violations(
            send_pause_s=effect.send_pause_s, consumer_pause_s=effect.consumer_pause_s
        )
        if limit.failed_sends is not None and effect.failed_sends > limit.failed_sends:
            violations.append(
                f"{effect.failed_sends} sends failed; the limit is {limit.failed_sends}"
            )
        problems += [f"fault {number}: {finding}" for finding in violations]
    return [f"{stream.name}: {finding}" for finding in problems]


def spread_findings(stream: SpreadStream) -> list[str]:
    """Return the findings of every stream, and the message groups that have left their queues."""
    problems = [
        f"message group {group} is stored in {len(queues)} queues"
        for group, queues in sorted(stream.queues.items())
        if len(queues) > 1
    ]
    if len({queues[0][0] for queues in stream.queues.values()}) < 2:
        problems.append("the message groups did not span two broker groups")
    for broker, start_s, end_s in stream.absences:
        sent = {group for _producer, group in stream.sent_between(start_s, end_s)}
        problems += [
            f"sends to message group {group} were acknowledged while {broker} was away"
            for group in sorted(sent & stream.groups_at(broker))
        ]
    return findings(stream, (), NO_LIMIT) + [f"{stream.name}: {finding}" for finding in problems]
