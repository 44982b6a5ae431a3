"""Counts what passes through this member: totals, and rates over the last 10 s, 60 s and 600 s.

The meters of single topics and groups remember ten seconds only, and are dropped when nothing was
counted in that time: their memory depends on what is busy, not on what exists. The counts of the
last minute, hour and day come from them (`histories`).
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Generic, TypeVar

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.statistics.histories import NOTED_EVERY_S, TrafficHistories, TrafficWindows
from dledger_py.broker.statistics.totals import Totals
from dledger_py.runtime.histogram import Histogram

KeyT = TypeVar("KeyT")

WINDOWS_S = (10, 60, 600)
SIZES_BYTES = (1 << 10, 4 << 10, 512 << 10, 1 << 20, 2 << 20, 4 << 20)  # of rocketmq_message_size


@define(eq=False)
class Meter:
    """A counter that remembers one sample a second for its longest window."""

    total: int = 0
    window_s: int = WINDOWS_S[-1]
    noted: int = 0
    """How much of the total is in a history."""
    totalled: int = 0
    """How much of it is in the totals."""
    _samples: deque[tuple[int, int]] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._samples = deque(maxlen=self.window_s + 1)

    @property
    def idle(self) -> bool:
        """Whether nothing was counted in the whole window."""
        samples = self._samples
        return len(samples) == samples.maxlen and samples[0][1] == self.total

    def sample(self, now_s: int) -> None:
        """Note the total; called about once a second."""
        self._samples.append((now_s, self.total))

    def per_second(self, window_s: int) -> float:
        """The mean rate over the last `window_s` seconds of samples; 0.0 before two samples."""
        if len(self._samples) < 2:
            return 0.0
        end_s, end = self._samples[-1]
        start_s, start = self._samples[0]
        for at_s, total in reversed(self._samples):
            start_s, start = at_s, total
            if end_s - at_s >= window_s:
                break
        return (end - start) / (end_s - start_s) if end_s > start_s else 0.0

    def text(self) -> str:
        """The three rates as RocketMQ's tools print them: `12.3 11.9 10.0`."""
        return " ".join(f"{self.per_second(window):.1f}" for window in WINDOWS_S)


class _Meters(IndexedDict[KeyT, Meter]):
    """Creates the meter of a subject at its first use."""

    def __missing__(self, key: KeyT) -> Meter:
        meter = self[key] = Meter(window_s=WINDOWS_S[0])
        return meter


@define(eq=False)
class Tally(Generic[KeyT]):
    """What passed of many subjects: meters of what is busy, histories of a day, and totals."""

    meters: _Meters[KeyT] = field(factory=_Meters)
    totals: Totals[KeyT] = field(factory=Totals)
    """Up to date after `add_up`."""
    _histories: TrafficHistories[KeyT] = field(factory=TrafficHistories)
    _now_s: int = 0

    def of(self, key: KeyT) -> Meter:
        """The meter of a subject."""
        return self.meters[key]

    def passed(self, key: KeyT) -> TrafficWindows | None:
        """The last minute, hour and day; None if nothing passed for a day."""
        return self._histories.passed(key, self._now_s)

    def add_up(self, keys: Iterable[KeyT]) -> None:
        """Put what passed of these subjects into the totals."""
        for key in keys:
            meter = self.meters.get(key)
            if meter is not None and meter.total != meter.totalled:
                self.totals.add(key, meter.total - meter.totalled)
                meter.totalled = meter.total

    def sampling(self, now_s: int) -> Iterator[None]:
        """Note the totals, and once in each slot of the histories what passed: see `Rates`."""
        new_slot = now_s // NOTED_EVERY_S != self._now_s // NOTED_EVERY_S
        self._now_s = now_s
        for key in tuple(self.meters):
            if (meter := self.meters.get(key)) is None:
                continue  # deleted between two steps
            if new_slot:
                _note(self._histories, key, meter, now_s)
                self.add_up((key,))
            meter.sample(now_s)
            if meter.idle:  # for a slot of the histories, so all of it is noted
                del self.meters[key]
            yield
        yield from self._histories.sweeping(now_s)

    def forget(self, position: int, name: str) -> None:
        """The subjects with this name at this position of their key were deleted."""
        self.meters.remove_with(position, name)
        self._histories.forget(position, name)
        self.totals.forget(position, name)


@define
class DailyBaselines:
    """What a total was when this day began, and the day before."""

    yesterday: int = 0
    today: int = 0


@define(eq=False)
class Rates:
    """The meters of one member."""

    names_max: int = 0
    """Subjects with totals of their own."""
    put: Meter = field(factory=Meter)  # messages stored for a client of this member
    put_bytes: Meter = field(factory=Meter)
    put_refused: Meter = field(factory=Meter)
    put_duplicates: Meter = field(factory=Meter)  # sent again, answered and not stored
    got: Meter = field(factory=Meter)  # messages handed out
    got_bytes: Meter = field(factory=Meter)
    logged_bytes: Meter = field(factory=Meter)  # by which this member's log has grown
    pulls_found: Meter = field(factory=Meter)
    pulls_missed: Meter = field(factory=Meter)
    transactions_committed: Meter = field(factory=Meter)  # by this member, while it led
    transactions_rolled_back: Meter = field(factory=Meter)
    transactions_expired: Meter = field(factory=Meter)
    transaction_checks: Meter = field(factory=Meter)
    put_by_topic: Tally[str] = field(factory=Tally)
    put_bytes_by_topic: Tally[str] = field(factory=Tally)
    got_by_group: Tally[tuple[str, str]] = field(factory=Tally)  # (topic, group)
    got_bytes_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    sent_back_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    dead_letters_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    committed_by_topic: Tally[str] = field(factory=Tally)
    rolled_back_by_topic: Tally[str] = field(factory=Tally)
    sizes: Histogram = field(factory=lambda: Histogram(SIZES_BYTES))
    """Of bodies; those of a topic that are stored together count with their mean."""
    put_mornings: DailyBaselines = field(factory=DailyBaselines)
    got_mornings: DailyBaselines = field(factory=DailyBaselines)
    expired_unread_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    """Messages that retention deleted before the group had consumed them."""
    longest_read_ms: int = 0
    """Of pulls that waited for the disk; the others take less than a millisecond."""
    _passed: TrafficHistories[str] = field(factory=TrafficHistories)
    _now_s: int = 0
    _day: tuple[int, ...] = ()

    def __attrs_post_init__(self) -> None:
        for tally in self._tallies():
            tally.totals.names_max = self.names_max

    def stored(self, topic: str, messages: int, size: int) -> None:
        """Messages were stored in a topic; `size` is that of their bodies."""
        self.put_by_topic.meters[topic].total += messages
        self.put_bytes_by_topic.meters[topic].total += size
        if messages and topic != HALF_TOPIC:  # a transaction counts when it is committed
            self.sizes.add(size / messages, messages)

    def handed_out(self, topic: str, group: str, messages: int, size: int) -> None:
        """A group got messages of a topic; `size` is that of the answer."""
        self.got.total += messages
        self.got_bytes.total += size
        self.got_by_group.of((topic, group)).total += messages
        self.got_bytes_by_group.of((topic, group)).total += size

    def sampling(self, now_s: int) -> Iterator[None]:
        """Note all totals, about once a second. Each step takes one topic or group, and other tasks
        may run between steps."""
        for meter in (
            self.put,
            self.put_bytes,
            self.put_refused,
            self.put_duplicates,
            self.got,
            self.got_bytes,
            self.logged_bytes,
            self.pulls_found,
            self.pulls_missed,
            self.transactions_committed,
            self.transactions_rolled_back,
            self.transactions_expired,
            self.transaction_checks,
        ):
            meter.sample(now_s)
        if now_s // NOTED_EVERY_S != self._now_s // NOTED_EVERY_S:
            for name, meter in (("put", self.put), ("got", self.got)):
                _note(self._passed, name, meter, now_s)
        self._now_s = now_s
        for tally in self._tallies():
            yield from tally.sampling(now_s)

    def day_is(self, day: tuple[int, ...]) -> None:
        """Tell which day it is where the broker runs. With a new one the totals of its morning are
        noted: tools show what passed today, and yesterday."""
        if self._day and day != self._day:
            for mornings, meter in ((self.put_mornings, self.put), (self.got_mornings, self.got)):
                mornings.yesterday, mornings.today = mornings.today, meter.total
        self._day = day

    def put_passed(self) -> TrafficWindows:
        """Messages stored for clients of this member, in the last minute, hour and day."""
        return self._passed.passed("put", self._now_s) or TrafficWindows()

    def got_passed(self) -> TrafficWindows:
        """Messages handed out."""
        return self._passed.passed("got", self._now_s) or TrafficWindows()

    def forget_topic(self, name: str) -> None:
        """The topic was deleted."""
        for tally in self._tallies():
            tally.forget(0, name)

    def forget_group(self, name: str) -> None:
        """The group was deleted."""
        for by_group in self._by_group():
            by_group.forget(1, name)

    def _by_topic(self) -> tuple[Tally[str], ...]:
        return (
            self.put_by_topic,
            self.put_bytes_by_topic,
            self.committed_by_topic,
            self.rolled_back_by_topic,
        )

    def _by_group(self) -> tuple[Tally[tuple[str, str]], ...]:
        return (
            self.got_by_group,
            self.got_bytes_by_group,
            self.sent_back_by_group,
            self.dead_letters_by_group,
            self.expired_unread_by_group,
        )

    def _tallies(self) -> tuple[Tally[Any], ...]:
        return *self._by_topic(), *self._by_group()


def _note(histories: TrafficHistories[KeyT], key: KeyT, meter: Meter, now_s: int) -> None:
    if meter.total != meter.noted:
        histories.add(key, meter.total - meter.noted, now_s)
        meter.noted = meter.total
