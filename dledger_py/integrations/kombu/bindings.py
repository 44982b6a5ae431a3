"""Stores the bindings of a namespace in a topic, so that every process can route a message.

Each record in the topic adds or removes one binding, and the latest record for a binding applies.

Invariants:

* A process knows the bindings that it has declared, even if it cannot use the topic.
* A process stores such a binding again if its record has been trimmed or lost, or has become old.
* Each record is copied to every writable broker group, so a new process needs only one of them. A
  group that has missed a change receives it from the next process that notices. Such a repair
  keeps the original's time, so it cannot undo a newer change.
* A failure to read or write the topic is reported, and the known bindings stay in use.
* A broker group that does not respond does not prevent reading and writing in the other groups.
* Each operation ends within the client's timeout, which includes waiting for other threads.
* `catch_up` never waits for a thread that is waiting for another broker group.

When Celery retries a task, it publishes to the original exchange but declares only the default
queue, so a publisher needs the bindings of other processes. A topic needs no broker feature and no
further permission. With one topic for all exchanges, a worker polls once, and an operator has only
one topic to create.

The default exchange has a binding only for a queue whose name is misleading: a work queue that is
named with a UUID, or an exclusive queue that is not. Most queues therefore need no record.

A binding is stored only if it has no recent record, so the topic stays small however many processes
start.
"""

import json
import logging
import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import chain
from threading import Lock, RLock, Thread
from typing import Final

from attrs import asdict, field, frozen
from attrs.validators import instance_of, optional

from dledger_py.client import (
    CallTimedOut,
    ClientClosed,
    ClientError,
    Message,
    NoRoute,
    PullResult,
    Queue,
    ResponseError,
    UnsupportedCompression,
)
from dledger_py.client.deadlines import as_lock_timeout, one_timeout, remaining_s, time_limit
from dledger_py.client.declared_topics import BROADCAST_PROPERTIES, writable_groups
from dledger_py.client.gaps import may_include_gap
from dledger_py.client.sync import Client
from dledger_py.integrations.kombu.threads import sigterm_blocked

logger = logging.getLogger(__name__)

QUEUE_ID: Final = 0

CACHE_S: Final = 1.0
"""How long a publisher may overlook a change, as long as its messages match another binding."""

CACHE_TIMEOUT_FRACTION: Final = 0.5
"""The part of the timeout in which a publisher renews the cache. It needs the rest for sending."""

COPY_TIMEOUT_FRACTION: Final = 0.25
"""The part of the remaining time that a copy of a record may take. Other copies may follow it."""

CHECK_INTERVAL_S: Final = 10.0
"""How often a consuming process looks for trimmed records, and retries after a failure."""

RECORD_AGE_MAX: Final = timedelta(hours=24)
"""A third of the default retention time. A shorter time would give new processes more to read."""

KNOWN_NAMES_MAX: Final = 4096
"""How many names `default_binding` remembers. A forgotten name costs one more read of the topic."""

WILDCARDS: Final = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_BOUND: Final = "bound"
_UNBOUND: Final = "unbound"
_ORIGINAL_MS: Final = (
    "ORIGINAL_MS"  # The property with the time of the record that a repair copies.
)
_TOPIC_NOT_EXIST: Final = 17


def key_matches(exchange_type: str, binding_key: str, routing_key: str) -> bool:
    """Check whether a binding selects a routing key, according to AMQP's rules."""
    if exchange_type != "topic":
        return exchange_type == "fanout" or routing_key == binding_key
    words = (WILDCARDS.get(word) or re.escape(f".{word}") for word in binding_key.split("."))
    return re.fullmatch("".join(words), f".{routing_key}") is not None


@frozen(kw_only=True)
class StoredBinding:
    """A binding of a work queue. Without a queue, it stands for all temporary queues.

    The names of the fields are the keys of the record's JSON body.
    """

    exchange: str = field(validator=instance_of(str))
    key: str = field(default="", validator=instance_of(str))
    queue: str | None = field(default=None, validator=optional(instance_of(str)))
    exchange_type: str = field(eq=False, validator=instance_of(str))
    max_priority: int | None = field(default=None, eq=False, validator=optional(instance_of(int)))

    def matches(self, routing_key: str) -> bool:
        """Check whether a message belongs in the queue. Temporary queues check for themselves."""
        return self.queue is None or key_matches(self.exchange_type, self.key, routing_key)


@frozen(kw_only=True)
class _Record:
    binding: StoredBinding
    is_bound: bool
    broker: str
    offset: int
    stored_at: datetime


class BindingTable:
    """One process's view of the bindings. Any thread may use it."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._declared: dict[StoredBinding, StoredBinding] = {}
        self._records: dict[str, dict[StoredBinding, _Record]] = defaultdict(dict)
        """The last record of each binding in each broker group."""
        self._by_exchange: dict[str, list[StoredBinding]] = {}
        self._is_indexed = True
        """Whether `_by_exchange` includes all the records that have been read."""
        self._offsets: dict[str, range] = {}
        """The offsets in each broker group that have been read, and have not been trimmed."""
        self._fresh_until = -math.inf
        self._next_repair_at = -math.inf
        self._known_names: set[str] = set()
        self._failure: ClientError | None = None
        self._unread: dict[str, ClientError] = {}
        """The broker groups whose last read, or a copy since then, has failed."""
        self._keeper: Thread | None = None
        self._keeper_lock = Lock()
        self._lock = RLock()
        """Lets one thread at a time read all broker groups and write to them."""
        self._state_lock = RLock()
        """Protects the records and the declared bindings. It is never held during a request."""

    @property
    def problem(self) -> str:
        """A sentence to append to an error if the table may be incomplete, or an empty string."""
        failure = self._failure
        return (
            f". The bindings in topic {self._topic!r} are unavailable: {failure}" if failure else ""
        )

    def last_read(self, exchange: str) -> list[StoredBinding]:
        """Return an exchange's bindings without waiting. `keep_stored` refreshes them."""
        return self._by_exchange.get(exchange, [])

    def cached(self, exchange: str) -> list[StoredBinding]:
        """Return an exchange's bindings, which may be `CACHE_S` old."""
        if time.monotonic() >= self._fresh_until:
            self._renew_cache()
        return self._by_exchange.get(exchange, [])

    def current(self, exchange: str) -> list[StoredBinding]:
        """Return an exchange's bindings, including all that were stored before this call."""
        with self._locked():
            self._refresh()
        return self._by_exchange.get(exchange, [])

    def default_binding(self, name: str) -> StoredBinding | None:
        """Return a queue's binding to the default exchange. A new name bypasses the cache."""
        if name not in self._known_names:
            if len(self._known_names) >= KNOWN_NAMES_MAX:
                self._known_names.clear()
            self._renew_cache(even_if_fresh=True)
            self._known_names.add(name)
        return next((binding for binding in self.cached("") if binding.key == name), None)

    def brokers(self) -> set[str]:
        """Return the broker groups that have the topic. **Raises** ClientError."""
        try:
            return {queue.broker for queue in self._client.queues(self._topic)}
        except NoRoute:
            return set()

    def catch_up(self, broker: str) -> None:
        """Read one broker group. **Raises** ClientError."""
        with one_timeout(self._client):
            self._read_broker(broker)
        with self._state_lock:
            if not self._is_indexed:
                self._index()

    def _renew_cache(self, *, even_if_fresh: bool = False) -> None:
        try:
            with one_timeout(self._client, CACHE_TIMEOUT_FRACTION), self._locked():
                if time.monotonic() >= self._fresh_until:
                    self._refresh()
                elif even_if_fresh:
                    # Failed broker groups are neither waited for, nor tried any later than planned.
                    retry_at = self._fresh_until if self._unread else math.inf
                    self._refresh(skips_unread=True)
                    self._fresh_until = min(self._fresh_until, retry_at)
        except CallTimedOut as error:
            self._report(error)

    def bind(self, binding: StoredBinding) -> None:
        """Add a binding, and store it unless the topic already has it."""
        with self._locked():
            self.cached(binding.exchange)
            if (declared := self._declared.get(binding)) and asdict(declared) == asdict(binding):
                return
            # The cache has just been renewed, so do not wait for the same broker group again.
            self._refresh(adding=binding, skips_unread=True)

    def unbind(self, is_selected: Callable[[StoredBinding], bool]) -> None:
        """Remove bindings. **Raises** ClientError if other processes may continue to use one."""
        with self._locked():
            self._refresh()
            for binding in filter(is_selected, self._known()):
                if self._latest(binding) or self._failure is None:
                    self._write(binding, is_bound=False)
                    self._copy([binding], is_bound=False)
                with self._state_lock:
                    self._declared.pop(binding, None)
            self._index()

    def keep_stored(self) -> None:
        """Refresh the table in the background, for a process that consumes and may not publish."""
        with self._keeper_lock:
            if self._declared and self._keeper is None:
                self._keeper = Thread(target=self._keep, name="dledger bindings", daemon=True)
                with sigterm_blocked():
                    self._keeper.start()

    def _keep(self) -> None:
        while not isinstance(self._failure, ClientClosed):
            time.sleep(CHECK_INTERVAL_S)
            with suppress(CallTimedOut), self._locked():
                self._refresh()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the lock, within one timeout. **Raises** CallTimedOut if it stays in use."""
        with one_timeout(self._client):
            if not self._lock.acquire(timeout=as_lock_timeout(remaining_s())):
                raise CallTimedOut(f"another thread is still waiting for topic {self._topic!r}")
            try:
                yield
            finally:
                self._lock.release()

    def _refresh(self, adding: StoredBinding | None = None, *, skips_unread: bool = False) -> None:
        try:
            try:
                self._read(skipping=dict(self._unread) if skips_unread else {})
            finally:
                with self._state_lock:
                    if adding is not None:
                        self._declared[adding] = adding
                    declared = list(self._declared.values())
            for binding in declared:
                if self._needs_record(binding, self._latest(binding), is_new=binding is adding):
                    self._write(binding, is_bound=True)
            self._copy(declared, is_bound=True, adding=adding)
            self._repair()
            if self._unread:
                self._report(next(iter(self._unread.values())))
            else:
                self._failure = None
        except ClientError as error:
            self._report(error)
        self._index()
        self._fresh_until = time.monotonic() + (CHECK_INTERVAL_S if self._failure else CACHE_S)

    def _report(self, error: ClientError) -> None:
        if self._failure is None and not isinstance(error, ClientClosed):
            logger.warning(
                "cannot share bindings through topic %r, so a task that is sent to an"
                " exchange may be refused, or may miss some of its queues: %s",
                self._topic,
                error,
            )
        self._failure = error

    def _needs_record(
        self, binding: StoredBinding, record: _Record | None, *, is_new: bool, is_bound: bool = True
    ) -> bool:
        if record is None or record.is_bound != is_bound:
            return True
        if is_new and asdict(record.binding) != asdict(binding):
            return True  # Only a declaration replaces a record, or two processes would take turns.
        is_trimmed = record.offset < self._offsets.get(record.broker, range(0)).start
        return is_trimmed or datetime.now(UTC) - record.stored_at > RECORD_AGE_MAX

    def _latest(self, binding: StoredBinding) -> _Record | None:
        with self._state_lock:
            copies = [records[binding] for records in self._records.values() if binding in records]
        return max(copies, key=lambda record: (record.stored_at, record.is_bound), default=None)

    def _all_latest(self) -> list[_Record]:
        with self._state_lock:
            bindings = dict.fromkeys(chain(*self._records.values()))
            return list(filter(None, map(self._latest, bindings)))

    def _records_of(self, broker: str) -> dict[StoredBinding, _Record]:
        with self._state_lock:
            return self._records[broker]

    def _known(self) -> list[StoredBinding]:
        with self._state_lock:
            stored = [record.binding for record in self._all_latest() if record.is_bound]
            return list(({binding: binding for binding in stored} | self._declared).values())

    def _index(self) -> None:
        by_exchange = defaultdict(list)
        with self._state_lock:
            for binding in self._known():
                by_exchange[binding.exchange].append(binding)
            self._by_exchange, self._is_indexed = by_exchange, True

    def _copy(
        self,
        bindings: Collection[StoredBinding],
        *,
        is_bound: bool,
        adding: StoredBinding | None = None,
    ) -> None:
        """Store records in the broker groups that lack them. A failed copy is only reported."""
        if not bindings:
            return
        for broker in sorted(writable_groups(self._client, self._topic) - self._unread.keys()):
            queue = Queue(self._topic, broker, QUEUE_ID)
            try:
                for binding in bindings:
                    record, is_new = self._records_of(broker).get(binding), binding is adding
                    if self._needs_record(binding, record, is_new=is_new, is_bound=is_bound):
                        with time_limit(remaining_s() * COPY_TIMEOUT_FRACTION):
                            self._write(binding, queue, is_bound=is_bound)
            except ClientError as error:
                self._unread[broker] = error
                self._report(error)

    def _repair(self) -> None:
        """Copy other processes' changes to the broker groups that have missed them."""
        if len(self._offsets) < 2 or time.monotonic() < self._next_repair_at:
            return
        self._next_repair_at = time.monotonic() + CHECK_INTERVAL_S
        for broker in sorted(writable_groups(self._client, self._topic) - self._unread.keys()):
            missed = [record for record in self._all_latest() if self._has_missed(broker, record)]
            # A failure does not affect this process, which may be allowed only to read the topic.
            with suppress(ClientError), time_limit(remaining_s() * COPY_TIMEOUT_FRACTION):
                for record in missed:
                    original_ms = str(round(record.stored_at.timestamp() * 1000))
                    self._client.send(
                        self._topic,
                        json=asdict(record.binding),
                        tag=_BOUND if record.is_bound else _UNBOUND,
                        properties={**BROADCAST_PROPERTIES, _ORIGINAL_MS: original_ms},
                        queue=Queue(self._topic, broker, QUEUE_ID),
                    )

    def _has_missed(self, broker: str, latest: _Record) -> bool:
        if (record := self._records_of(broker).get(latest.binding)) is not None:
            return record.is_bound != latest.is_bound
        # If old bindings were copied, the groups would keep an abandoned one from ever expiring.
        return latest.is_bound and datetime.now(UTC) - latest.stored_at <= RECORD_AGE_MAX

    def _write(
        self, binding: StoredBinding, queue: int | Queue = QUEUE_ID, *, is_bound: bool
    ) -> None:
        """Store one record, by default in the first broker group that is available."""
        tag = _BOUND if is_bound else _UNBOUND
        receipt = self._client.send(
            self._topic, json=asdict(binding), tag=tag, properties=BROADCAST_PROPERTIES, queue=queue
        )
        record = _Record(
            binding=binding,
            is_bound=is_bound,
            broker=receipt.broker,
            offset=receipt.queue_offset,
            stored_at=datetime.now(UTC),
        )
        with self._state_lock:
            self._records[receipt.broker][binding] = record

    def _read(self, skipping: dict[str, ClientError]) -> None:
        """Read the broker groups that respond. **Raises** ClientError if none does."""
        self._unread = {}
        brokers = self.brokers()  # If there are none, the first record will create the topic.
        if brokers - skipping.keys():
            self._unread = {name: error for name, error in skipping.items() if name in brokers}
        for broker in sorted(brokers - self._unread.keys()):
            try:
                self.catch_up(broker)
            except ClientError as error:
                if isinstance(error, ResponseError) and error.code == _TOPIC_NOT_EXIST:
                    self._forget(broker)
                    continue
                self._unread[broker] = error
                if self._unread.keys() == brokers:
                    raise

    def _read_broker(self, broker: str) -> None:
        offset = self._next_offset(broker)
        # A pull from a deleted topic retries until its timeout, and the records need time too.
        with time_limit(remaining_s() / 2):
            result = self._client.pull(self._topic, QUEUE_ID, offset, broker=broker)
        if self._may_have_lost_records(broker, offset, result):
            self._forget(broker)
            offset, result = 0, self._client.pull(self._topic, QUEUE_ID, 0, broker=broker)
        while True:
            with self._state_lock:
                if offset == self._next_offset(broker):  # Otherwise, another thread was faster.
                    for message in result.messages:
                        self._apply(message)
                    self._offsets[broker] = range(result.min_offset, result.next_offset)
                    if not offset < result.next_offset < result.max_offset:
                        return
                offset = self._next_offset(broker)
            result = self._client.pull(self._topic, QUEUE_ID, offset, broker=broker)

    def _next_offset(self, broker: str) -> int:
        return self._offsets.get(broker, range(0)).stop

    def _may_have_lost_records(self, broker: str, offset: int, result: PullResult) -> bool:
        """Check whether a loss has happened since the queue was read up to *offset*.

        A loss leaves a gap, but only with the broker group's next write, and not in a queue that
        has lost all of its messages. Apache's brokers never leave one.
        """
        if may_include_gap(offset, result.max_offset):
            return True
        with self._state_lock:
            end = max([offset, *(known.offset + 1 for known in self._records[broker].values())])
        # The pull may come from a follower that lags, so only the leader can confirm the end.
        return (
            result.max_offset < end
            and self._client.max_offset(self._topic, QUEUE_ID, broker=broker) < end
        )

    def _forget(self, broker: str) -> None:
        with self._state_lock:
            self._offsets.pop(broker, None)
            self._records.pop(broker, None)
            self._is_indexed = False

    def _apply(self, message: Message) -> None:
        try:
            if message.tag not in (_BOUND, _UNBOUND):
                raise ValueError(f"its tag is {message.tag!r}")
            binding = StoredBinding(**json.loads(message.body))
            stored_at, is_repair = message.stored_at, _ORIGINAL_MS in message.properties
            if is_repair:
                stored_at = _EPOCH + timedelta(milliseconds=int(message.properties[_ORIGINAL_MS]))
        except (
            OverflowError,
            RecursionError,
            TypeError,
            UnsupportedCompression,
            ValueError,
        ) as error:
            logger.warning(
                "skipping message %s in topic %r, which is not a binding: %r",
                *(message.message_id, self._topic, error),
            )
            return
        record = _Record(
            binding=binding,
            is_bound=message.tag == _BOUND,
            broker=message.queue.broker,
            offset=message.queue_offset,
            stored_at=stored_at,
        )
        records, previous = self._records[record.broker], self._latest(binding)
        known = records.get(binding, record)
        if record.offset >= known.offset and not (is_repair and stored_at < known.stored_at):
            records[binding], self._is_indexed = record, False
        latest = self._latest(binding)
        if latest and latest is not previous and not latest.is_bound:
            self._declared.pop(binding, None)
