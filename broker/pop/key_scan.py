"""Reads the message groups of consecutive messages, for one step of a keyed selection."""

from collections.abc import Generator, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.store.message_reader import COUNT_BYTES_MAX, MessageReader
from dledger_py.broker.store.units import Units
from dledger_py.remoting.wire.properties import SHARDING_KEY

LOOK_AHEAD_STEP: Final = 512
"""The maximum number of messages that one selection examines. Examining them takes about 3 ms."""

SKIP_AFTER: Final = 16
"""After passing this many messages in a row, a selection skips the rest of the run in bulk.

It can skip only the groups that it has seen, so it tries again when the run is four times as long.
"""

SKIP_STEP: Final = 32_768
"""The maximum number of messages that one selection skips in bulk, which takes about 8 ms."""

KeyedMessage = tuple[int, int, Mapping[str, str]]
"""(offset, key, properties)."""


def key_of(properties: Mapping[str, str]) -> int:
    """Return the 63-bit hash of a message's group. All messages without a group share one key.

    If two groups have the same hash, their messages wait for each other, but remain in order.
    """
    digest = blake2b(properties.get(SHARDING_KEY, "").encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


@define(eq=False)
class KeyScan:
    """An iterator over the offset, key and properties of the messages before `end`.

    Iteration **raises** `BlockingIOError` if the first records must be read from disk, and
    `ArchiveUnavailable` if they cannot be read. It ends early if that happens to later records.
    """

    broker: BrokerContext
    queue: GroupQueue
    reader: MessageReader
    next_offset: int
    """The first offset that has not been examined. The caller's current message is not."""
    end: float
    expected: int = field(kw_only=True)
    """How many messages the caller is likely to need."""
    examined_count: int = field(default=0, init=False)
    _skipped_count: int = field(default=0, init=False)
    _skipped_bytes: int = field(default=0, init=False)
    _passed_groups: set[bytes] = field(factory=set, init=False)
    _passed_count: int = field(default=0, init=False)

    def __iter__(self) -> Iterator[KeyedMessage]:
        first = self.next_offset
        try:
            while (yield from self._examine_window()) and self._may_continue():
                pass
        except BlockingIOError, ArchiveUnavailable:
            if self.next_offset == first:
                raise

    def _examine_window(self) -> Generator[KeyedMessage, None, bool]:
        """Yield the next messages. Return True if they have ended with a skip."""
        units, count_max = self.window(), LOOK_AHEAD_STEP - self.examined_count
        if not units:
            self.next_offset = int(min(units.next_offset, self.end))
        messages = self.reader.read_properties(units, expected=self.expected, nowait=True)
        run_length, skip_after = 0, SKIP_AFTER
        for offset, properties in zip(units.offsets[:count_max], messages, strict=False):
            if offset >= self.end:
                self.next_offset = int(self.end)
                break
            self.next_offset, passed_before = offset, self._passed_count
            self.examined_count += 1
            yield offset, key_of(properties), properties
            self.next_offset = offset + 1
            run_length = run_length + 1 if self._passed_count > passed_before else 0
            if run_length == skip_after:
                if self._skip_run():
                    return True
                skip_after *= 4
        return False

    def _may_continue(self) -> bool:
        return (
            self.examined_count < LOOK_AHEAD_STEP
            and self._skipped_count < SKIP_STEP
            and self._skipped_bytes < COUNT_BYTES_MAX // 2
        )

    def pass_over(self, properties: Mapping[str, str]) -> None:
        """Report that neither the current message nor the rest of its group is of interest."""
        self._passed_groups.add(properties.get(SHARDING_KEY, "").encode())
        self._passed_count += 1

    def window(self, count: int | None = None) -> Units:
        """Return the units of the next messages, by default for one step of the look-ahead."""
        queues, (_group, topic, queue_id) = self.broker.queues, self.queue
        first = max(self.next_offset, queues.min_offset(topic, queue_id))
        return queues.range(topic, queue_id, first, count or LOOK_AHEAD_STEP)

    def _skip_run(self) -> bool:
        """Skip the following messages of the passed groups, if there are many of them."""
        count = 0
        with suppress(ArchiveUnavailable):
            units = self.window(
                int(max(1, min(SKIP_STEP - self._skipped_count, self.end - self.next_offset)))
            )
            count = self.broker.reader.count_leading(units, SHARDING_KEY, self._passed_groups)
        if count < SKIP_AFTER:
            return False
        self._skipped_count += count
        self._skipped_bytes += (SKIP_AFTER + count) * units.location(0)[1]  # An estimate suffices.
        self.next_offset = int(min(units.offsets[count - 1] + 1, self.end))
        return True
