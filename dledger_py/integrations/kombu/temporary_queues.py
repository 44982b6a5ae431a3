"""Implements the queues for control commands, replies and events, which exist only in memory.

Each exchange has one topic. A temporary queue is a position in the topics of the exchanges that it
is bound to, and it reads them without joining a consumer group.

Invariants:

* A queue leaves no topic or consumer group in the broker, even if its process is killed.
* A queue receives every matching message that is stored after `bind` returns. In a broker group
  that did not respond to `bind`, this depends on the process's clock.
* A broker group that does not respond never stops a queue from reading the other groups.
* Messages are written to queue 0 of a broker group, so that one long poll per group is enough.
* A pull's result is used only if the position has not moved meanwhile, so concurrent readers never
  add a message twice.
"""

import logging
import time
from collections import deque
from datetime import UTC, datetime, timedelta
from threading import Event, Lock, Thread
from typing import Final

from attrs import define, field, frozen

from dledger_py.client import (
    AccessDenied,
    ClientClosed,
    ClientError,
    NoRoute,
    PullStatus,
    Receipt,
    UnsupportedCompression,
)
from dledger_py.client.deadlines import time_limit
from dledger_py.client.declared_topics import BROADCAST_PROPERTIES, current_queues
from dledger_py.client.sync import Client
from dledger_py.integrations.kombu import formats
from dledger_py.integrations.kombu.arguments import DeadLetterRule
from dledger_py.integrations.kombu.bindings import WILDCARDS, key_matches
from dledger_py.integrations.kombu.formats import Payload
from dledger_py.integrations.kombu.threads import sigterm_blocked

logger = logging.getLogger(__name__)

QUEUE_ID: Final = 0

BUFFERED_MAX: Final = 256
BUFFERED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Reading pauses at this many undelivered messages or bytes. The others wait in the broker."""

POLL_TIMEOUT_S: Final = 5.0
"""The duration of a long poll, and so the time for which a reader outlives its last consumer."""

PAUSE_S: Final = 0.05
"""How often to check for a new topic's route, or for space in a full buffer."""

RETRY_PAUSE_S: Final = 0.5

BIND_WAIT_S: Final = 1.0
"""How long `bind` waits for a broker group if another one responds."""

DECLARATION_TAG: Final = "topic created"
"""The tag of the empty message that creates a topic. No routing key maps to this tag."""


@frozen(kw_only=True)
class Binding:
    """Selects the messages of one exchange."""

    topic: str
    exchange_type: str
    key: str

    @property
    def tags(self) -> str:
        """A filter that lets the broker skip most of the messages that do not match."""
        has_wildcard = self.exchange_type == "topic" and self.key.partition(".")[0] in WILDCARDS
        if has_wildcard or self.exchange_type == "fanout":
            return "*"
        return formats.routing_tag(self.key)


@define(eq=False, kw_only=True)
class _Position:
    """The next offset to read for one binding in one broker group."""

    binding: Binding
    broker: str
    offset: int | None
    """None until the broker group has been asked for the first offset after `since`."""
    since: datetime
    """The messages that were stored before this time have been read, or are not wanted."""
    has_reader: bool = False


def publish(client: Client, topic: str, payload: Payload, due: datetime | None) -> Receipt:
    """Send a message to the temporary queues that are bound to the exchange with this topic."""
    tag = formats.routing_tag(payload["properties"]["delivery_info"]["routing_key"])
    return client.send(
        topic,
        formats.encode(payload),
        tag=tag,
        properties=BROADCAST_PROPERTIES,
        queue=QUEUE_ID,
        delay=due,
    )


@define(eq=False, kw_only=True)
class TemporaryQueue:
    """A queue that all connections of one process share. Any thread may use it."""

    client: Client
    expires_s: float
    timeout_s: float
    dead_letter_rule: DeadLetterRule | None = None
    ttl_ms: int | None = None
    _used_at: float = field(factory=time.monotonic, init=False)
    _bound_at: dict[Binding, datetime] = field(factory=dict, init=False)
    _positions: dict[tuple[Binding, str], _Position] = field(factory=dict, init=False)
    _buffer: deque[Payload] = field(factory=deque, init=False)
    _listeners: list[Event] = field(factory=list, init=False)
    _failure: ClientError | None = field(default=None, init=False)
    _lock: Lock = field(factory=Lock, init=False)

    @property
    def is_idle(self) -> bool:
        """Whether the queue has no consumer."""
        return not self._listeners

    @property
    def is_expired(self) -> bool:
        """Whether the queue has been unused for longer than its expiry time."""
        return self.is_idle and time.monotonic() - self._used_at > self.expires_s

    def touch(self) -> None:
        """Restart the expiry time."""
        self._used_at = time.monotonic()

    def bind(self, binding: Binding) -> None:
        """Receive the matching messages from now on. This creates the topic if necessary."""
        if binding in self._bound_at:
            return
        bound_at = datetime.now(UTC)
        brokers = self._brokers_or_create(binding.topic)
        offsets = self._end_offsets(binding.topic, brokers)
        with self._lock:
            self._bound_at.setdefault(binding, bound_at)
        for broker in brokers:
            self._add_position(
                _Position(
                    binding=binding, broker=broker, offset=offsets.get(broker), since=bound_at
                )
            )

    def unbind(self, binding: Binding) -> None:
        """Stop receiving the messages of a binding."""
        with self._lock:
            self._bound_at.pop(binding, None)
            for key in [key for key in self._positions if key[0] == binding]:
                del self._positions[key]

    def listen(self, arrived: Event) -> None:
        """Read in the background, and set *arrived* whenever there are new messages."""
        self._listeners.append(arrived)
        self._start_readers()

    def stop_listening(self, arrived: Event) -> None:
        """Undo `listen`. The queue keeps its position until it expires."""
        self.touch()
        self._listeners.remove(arrived)

    def take(self) -> Payload | None:
        """Return the next buffered message. **Raises** ClientError if a reader has failed."""
        try:
            return self._buffer.popleft()
        except IndexError:
            failure, self._failure = self._failure, None
        if failure is not None:
            raise failure
        return None

    def add(self, payload: Payload) -> None:
        """Add a message that was published in this process."""
        self._buffer.append(formats.with_queue_ttl(payload, self.ttl_ms, None))
        self._notify()

    def put_back(self, payload: Payload) -> None:
        """Deliver a message again, before all others."""
        self._buffer.appendleft(payload)
        self._notify()

    def fetch(self) -> int:
        """Fill the buffer with the messages that are already stored, and return its size."""
        self.touch()
        for binding in list(self._bound_at):
            self._add_new_brokers(binding)
        positions, failures = list(self._positions.values()), 0
        for position in positions:
            try:
                while not self._is_full() and self._pull(position, wait_s=0):
                    pass
            except ClientError as error:
                failures += 1
                if failures == len(positions) or isinstance(error, AccessDenied):
                    raise
        return len(self._buffer)

    def purge(self) -> int:
        """Discard all messages, and return their number."""
        count = 0
        while size := self.fetch():
            count += size
            self._buffer.clear()
        return count

    def _is_full(self) -> bool:
        sizes = [len(payload["body"]) for payload in self._buffer.copy()]
        return len(sizes) >= BUFFERED_MAX or sum(sizes) >= BUFFERED_BYTES_MAX

    def _brokers(self, topic: str) -> set[str]:
        return {queue.broker for queue in self.client.queues(topic)}

    def _brokers_or_create(self, topic: str) -> set[str]:
        try:
            return {queue.broker for queue in current_queues(self.client, topic)}
        except NoRoute:
            self.client.send(
                topic, b"-", tag=DECLARATION_TAG, properties=BROADCAST_PROPERTIES, queue=QUEUE_ID
            )
        deadline = time.monotonic() + self.timeout_s
        while True:
            try:
                return self._brokers(topic)
            except NoRoute:
                if time.monotonic() > deadline:
                    raise
            time.sleep(PAUSE_S)

    def _end_offsets(self, topic: str, brokers: set[str]) -> dict[str, int]:
        """Return the offsets of the groups that respond. **Raises** ClientError if none does."""
        offsets, failures = {}, []
        for wait_s in (BIND_WAIT_S, self.timeout_s):
            for broker in brokers:
                try:
                    with time_limit(wait_s):
                        offsets[broker] = self.client.max_offset(topic, QUEUE_ID, broker=broker)
                except AccessDenied:
                    raise
                except ClientError as error:
                    failures.append(error)
            if offsets or not failures:
                return offsets
        raise failures[-1]

    def _add_new_brokers(self, binding: Binding) -> None:
        """Read from broker groups that have joined the route, but skip their old messages."""
        for broker in self._brokers(binding.topic):
            if (binding, broker) not in self._positions and (at := self._bound_at.get(binding)):
                self._add_position(_Position(binding=binding, broker=broker, offset=None, since=at))

    def _add_position(self, position: _Position) -> None:
        with self._lock:
            if position.binding in self._bound_at:
                self._positions.setdefault((position.binding, position.broker), position)
        self._start_readers()

    def _start_readers(self) -> None:
        with self._lock:
            for position in self._positions.values():
                if self._listeners and not position.has_reader:
                    position.has_reader = True
                    name = f"dledger {position.binding.topic}"
                    with sigterm_blocked():
                        Thread(target=self._read, args=(position,), name=name, daemon=True).start()

    def _keeps_reader(self, position: _Position) -> bool:
        with self._lock:
            is_bound = self._positions.get((position.binding, position.broker)) is position
            position.has_reader = is_bound and not self.is_idle
            return position.has_reader

    def _read(self, position: _Position) -> None:
        is_failing = False
        while self._keeps_reader(position):
            if self._is_full():
                time.sleep(PAUSE_S)
                continue
            try:
                self._add_new_brokers(position.binding)
                self._pull(position, wait_s=POLL_TIMEOUT_S)
                is_failing = False
            except ClientClosed:
                return
            except ClientError as error:
                if isinstance(error, AccessDenied):
                    self._failure = error
                    self._notify()
                elif not is_failing:
                    logger.warning(
                        "cannot read topic %r and will retry: %s", position.binding.topic, error
                    )
                is_failing = True
                time.sleep(RETRY_PAUSE_S)

    def _pull(self, position: _Position, *, wait_s: float) -> bool:
        """Pull once into the buffer, and return whether the topic has more messages."""
        binding, offset = position.binding, position.offset
        if offset is None:
            self._seek(position, offset)
            return True
        result = self.client.pull(
            binding.topic,
            QUEUE_ID,
            offset,
            broker=position.broker,
            tags=binding.tags,
            wait_s=wait_s,
        )
        if result.status is PullStatus.OFFSET_MOVED and result.next_offset < offset:
            return self._rewind(position, offset)
        payloads = []
        for message in result.messages:
            if message.tag == DECLARATION_TAG:
                continue
            try:
                payload = formats.decode(message.body)
            except (ValueError, UnsupportedCompression) as error:
                logger.warning(
                    "skipping message %s in topic %r: %s", message.message_id, message.topic, error
                )
                continue
            routing_key = payload["properties"]["delivery_info"]["routing_key"]
            if key_matches(binding.exchange_type, binding.key, routing_key):
                payloads.append(formats.with_queue_ttl(payload, self.ttl_ms, message.stored_at))
        with self._lock:
            if position.offset == offset:
                position.offset = result.next_offset
                if result.messages:
                    position.since = result.messages[-1].stored_at + timedelta(milliseconds=1)
                self._buffer.extend(payloads)
        if payloads:
            self._notify()
        return offset < result.next_offset < result.max_offset

    def _rewind(self, position: _Position, offset: int) -> bool:
        """Go back from *offset* if the broker has restarted empty, and return whether it has."""
        topic, broker = position.binding.topic, position.broker
        if self.client.max_offset(topic, QUEUE_ID, broker=broker) >= offset:
            # A member lags behind the leader. Going back would repeat old commands.
            time.sleep(PAUSE_S)
            return False
        self._seek(position, offset)
        return True

    def _seek(self, position: _Position, offset: int | None) -> None:
        """Move from *offset* to the first message after the position's time."""
        topic, broker = position.binding.topic, position.broker
        first = self.client.search_offset(topic, QUEUE_ID, position.since, broker=broker)
        with self._lock:
            if position.offset == offset:
                position.offset = first

    def _notify(self) -> None:
        for arrived in list(self._listeners):
            arrived.set()
