"""Limits the bytes that one consumer's queue readers have buffered or requested.

A pull from a queue that has a backlog is a *transfer*. It reserves the size of the queue's previous
response. A long poll reserves nothing, because it may wait for a long time.

Invariants:

* A transfer starts only while the buffered and reserved bytes are below the limit, and a response
  that finds the buffer full is dropped. The buffer therefore exceeds the limit by at most two
  responses, and a message of any size passes.
* The limit does not apply to a reader with an empty buffer while no message is ready for delivery.
  Messages that wait for a predecessor or a retry therefore never block another queue.
* Transfers start in the order in which they were requested.
* The transfers from one broker group amount to about `TRANSIT_S` of its recent throughput, because
  every other response on the connection waits behind them.

See also: docs/decisions/prefetch-limit.md.
"""

import math
from collections import defaultdict
from collections.abc import Sequence, Sized
from typing import Final

import anyio
from attrs import define, field

from dledger_py.client.messages import Message, checked_number

MESSAGE_OVERHEAD_BYTES: Final = 1024
"""The approximate size of a message's Python objects, without its body and property values."""

RESPONSE_BYTES: Final = 256 * 1024
"""The size of a full response. Brokers exceed it only for a single larger message."""

TRANSIT_BYTES_MIN: Final = 2 * RESPONSE_BYTES
"""The transfers that are allowed at any throughput. They take 0.5 s at 8 Mbit/s."""

TRANSIT_S: Final = 0.5


def checked_limit(prefetch_bytes_max: int) -> int:
    """Return the limit, or raise ValueError or TypeError if it is invalid."""
    if not checked_number("prefetch_bytes_max", prefetch_bytes_max) >= 1:
        raise ValueError(f"prefetch_bytes_max must be at least 1, got {prefetch_bytes_max}")
    return prefetch_bytes_max


def size_of(message: Message) -> int:
    """Return the memory that *message* uses. A compressed body stays compressed in a buffer."""
    properties_bytes = sum(map(len, message.properties.values()))
    return len(message.stored_body) + properties_bytes + MESSAGE_OVERHEAD_BYTES


@define(eq=False)
class _Link:
    """The transfers from one broker group."""

    reserved_bytes: int = 0
    response_bytes: int = RESPONSE_BYTES
    """The size of the latest response."""
    _received_bytes: float = 0.0
    _received_at: float = -math.inf

    def record(self, size_bytes: int) -> None:
        self._received_bytes = self._recent_bytes() + size_bytes
        self._received_at, self.response_bytes = anyio.current_time(), size_bytes

    def has_room(self) -> bool:
        if self.reserved_bytes < TRANSIT_BYTES_MIN:
            return True
        return self.reserved_bytes + self.response_bytes < self._recent_bytes()

    def _recent_bytes(self) -> float:
        """Return a moving average of the bytes that arrive in `TRANSIT_S`."""
        age_s = anyio.current_time() - self._received_at
        return self._received_bytes * math.exp(-age_s / TRANSIT_S)


@define(eq=False)
class PullBudget:
    """The limit that the readers of one consumer share."""

    bytes_max: int
    ready: Sized
    """The consumer's messages that wait only for the application."""
    readers: int = field(default=0, init=False)
    buffered_bytes: int = field(default=0, init=False)
    reserved_bytes: int = field(default=0, init=False)
    links: defaultdict[str, _Link] = field(factory=lambda: defaultdict(_Link), init=False)
    waiting: dict[ReaderBudget, anyio.Event] = field(factory=dict, init=False)

    def start_transfers(self) -> None:
        """Start the waiting transfers for which there is room."""
        for reader in tuple(self.waiting):
            is_full = self.buffered_bytes + self.reserved_bytes >= self.bytes_max
            if is_full and self.ready:
                return
            if is_full and (reader.buffered_bytes or reader.link.reserved_bytes):
                continue
            if reader.link.has_room():
                reader.reserve()
                self.waiting.pop(reader).set()


class ReaderBudget:
    """One reader's part of a `PullBudget`."""

    def __init__(self, budget: PullBudget, broker: str) -> None:
        self.link = budget.links[broker]
        self.buffered_bytes = 0
        self._budget = budget
        self._sizes: dict[int, int] = {}
        """The sizes of the buffered messages, keyed by offset."""
        self._reserved_bytes = 0
        self._response_bytes = 0
        budget.readers += 1

    @property
    def has_its_share(self) -> bool:
        """Whether this reader must leave the rest of the limit to the other queues."""
        return self.buffered_bytes * self._budget.readers >= self._budget.bytes_max

    async def start_transfer(self) -> None:
        """Wait for room. Call `end_transfer` afterwards, even if this method was cancelled."""
        started = self._budget.waiting[self] = anyio.Event()
        self._budget.start_transfers()
        if not started.is_set():
            await started.wait()

    def reserve(self) -> None:
        """Count the response that this reader expects."""
        self._set_reserved(self._response_bytes or self.link.response_bytes)

    def end_transfer(self) -> None:
        """Free the reservation, if there is one."""
        self._budget.waiting.pop(self, None)
        self._set_reserved(0)
        self._budget.start_transfers()

    def _set_reserved(self, size_bytes: int) -> None:
        self.link.reserved_bytes += size_bytes - self._reserved_bytes
        self._budget.reserved_bytes += size_bytes - self._reserved_bytes
        self._reserved_bytes = size_bytes

    def admit(self, messages: Sequence[Message]) -> bool:
        """Count the messages of a response, or return False if there is no room for them."""
        budget = self._budget
        sizes = {message.queue_offset: size_of(message) for message in messages}
        self._response_bytes = sum(sizes.values())
        self.link.record(self._response_bytes)
        # An earlier response may have been larger than expected, and pulling again is not free.
        is_full = budget.buffered_bytes >= budget.bytes_max + self._reserved_bytes
        if is_full and (budget.ready or self.buffered_bytes):
            return False
        self._add(sizes)
        return True

    def put_back(self, message: Message) -> None:
        """Count a message that waits for its redelivery."""
        self._add({message.queue_offset: size_of(message)})

    def _add(self, sizes: dict[int, int]) -> None:
        self._sizes |= sizes
        size_bytes = sum(sizes.values())
        self.buffered_bytes += size_bytes
        self._budget.buffered_bytes += size_bytes

    def remove(self, message: Message) -> None:
        """Stop counting a message that is being delivered."""
        self._free(self._sizes.pop(message.queue_offset, 0))

    def clear(self) -> None:
        """Stop counting all messages."""
        self._sizes.clear()
        self._free(self.buffered_bytes)

    def close(self) -> None:
        """Leave this reader's share to the others."""
        self._budget.readers -= 1
        self.clear()

    def _free(self, size_bytes: int) -> None:
        budget = self._budget
        was_full = budget.buffered_bytes + budget.reserved_bytes >= budget.bytes_max
        self.buffered_bytes -= size_bytes
        budget.buffered_bytes -= size_bytes
        if was_full:
            budget.start_transfers()
