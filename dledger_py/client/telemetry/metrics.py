"""A client's Prometheus metrics, named as in RocketMQ's 5.x clients.

Invariants: prometheus_client is imported only for `connect(metrics=...)`. When a client closes, its
time series are removed, because client ids are never reused.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, Literal
from weakref import WeakKeyDictionary, ref

from attrs import define, field, frozen

from dledger_py.client.messages import Received
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.producer import Sender
from dledger_py.client.queues import Queue
from dledger_py.remoting.wire.frame import Frame

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

type Metrics = "bool | CollectorRegistry"

type Status = Literal["success", "failure", "released"]
"""How a delivery has ended."""

TOPICS_MAX: Final = 1000
"""The maximum number of topic labels per client. Any additional topics share the label `(other)`.
"""

NETWORK_BUCKETS_MS: Final = (1, 5, 10, 20, 50, 200, 500)
AWAIT_BUCKETS_MS: Final = (1, 5, 20, 100, 1000, 5000, 10_000)
PROCESS_BUCKETS_MS: Final = (1, 5, 10, 100, 1000, 10_000, 60_000)


class _Instruments:
    """The metrics that all clients of one registry share."""

    def __init__(self, registry: CollectorRegistry) -> None:
        from prometheus_client import Gauge, Histogram

        send_labels = ("client_id", "topic", "invocation_status")
        receive_labels = ("client_id", "topic", "consumer_group")
        process_labels = (*receive_labels, "invocation_status")
        histogram, gauge = partial(Histogram, registry=registry), partial(Gauge, registry=registry)
        self.send = histogram(
            "rocketmq_send_cost_time",
            "Send time including retries, in ms.",
            send_labels,
            buckets=NETWORK_BUCKETS_MS,
        )
        self.delivery = histogram(
            "rocketmq_delivery_latency",
            "Time from storage to receipt, in ms.",
            receive_labels,
            buckets=NETWORK_BUCKETS_MS,
        )
        self.waiting = histogram(
            "rocketmq_await_time",
            "Time buffered in the client, in ms.",
            receive_labels,
            buckets=AWAIT_BUCKETS_MS,
        )
        self.process = histogram(
            "rocketmq_process_time",
            "Handler time, in ms.",
            process_labels,
            buckets=PROCESS_BUCKETS_MS,
        )
        cached = "Messages received from the broker but not yet delivered to the application."
        self.cached_messages = gauge("rocketmq_consumer_cached_messages", cached, receive_labels)
        self.cached_bytes = gauge("rocketmq_consumer_cached_bytes", cached, receive_labels)
        histograms = (self.send, self.delivery, self.waiting, self.process)
        self.all = (*histograms, self.cached_messages, self.cached_bytes)


_instruments: WeakKeyDictionary[CollectorRegistry, _Instruments] = WeakKeyDictionary()
_registration_lock = threading.Lock()


@contextmanager
def open_metrics(
    metrics: Metrics, client_id: str, now_s: Callable[[], float]
) -> Iterator[ClientMetrics]:
    """Yield a client's metrics recorder.

    **Raises** TypeError if *metrics* is neither True nor a registry.
    """
    from prometheus_client import REGISTRY, CollectorRegistry

    registry = REGISTRY if metrics is True else metrics
    if not isinstance(registry, CollectorRegistry):
        raise TypeError(f"metrics must be True, False or a CollectorRegistry, not {metrics!r}")
    with _registration_lock:
        if registry not in _instruments:
            _instruments[registry] = _Instruments(registry)
        instruments = _instruments[registry]
    try:
        yield ClientMetrics(instruments, client_id, now_s)
    finally:
        for instrument in instruments.all:
            instrument.remove_by_labels({"client_id": client_id})


@define(eq=False)
class _MessageTimers:
    """Measures how long each message spends in one stage, such as the buffer or the handler.

    An entry is removed automatically when its message is garbage-collected.
    """

    _entries: dict[int, tuple[float, int, ref[Received]]] = field(factory=dict)

    def add(self, message: Received) -> None:
        key, entries = id(message), self._entries
        weak_reference = ref(message, lambda _: entries.pop(key, None))
        entries[key] = time.monotonic(), len(message.stored_body), weak_reference

    def pop_elapsed_ms(self, message: Received) -> float | None:
        entry = self._entries.pop(id(message), None)
        return None if entry is None else (time.monotonic() - entry[0]) * 1000

    def count(self) -> int:
        return len(self._entries)

    def size_bytes(self) -> int:
        """Return the total size of the bodies. This method is thread-safe."""
        return sum(size for _, size, _ in self._entries.copy().values())


@define(eq=False)
class ClientMetrics:
    """Records the send and consume metrics of one client."""

    _instruments: _Instruments
    _client_id: str
    _now_s: Callable[[], float]
    _topics: set[str] = field(factory=set)
    _buffer_timers: dict[tuple[str, ...], _MessageTimers] = field(factory=dict)
    _in_progress: _MessageTimers = field(factory=_MessageTimers)

    @contextmanager
    def measure_send(self, topic: str) -> Iterator[None]:
        started_s, status = time.monotonic(), "failure"
        try:
            yield
            status = "success"
        finally:
            elapsed_ms = (time.monotonic() - started_s) * 1000
            self._instruments.send.labels(*self._labels(topic, status)).observe(elapsed_ms)

    def record_received(self, messages: Iterable[Received], group: str) -> None:
        for message in messages:
            labels = self._labels(message.topic, group)
            age_ms = max(0, self._now_s() - message.stored_at.timestamp()) * 1000
            self._instruments.delivery.labels(*labels).observe(age_ms)
            self._cache(labels).add(message)

    def record_delivery(self, message: Received, group: str) -> None:
        labels = self._labels(message.topic, group)
        if (waited_ms := self._cache(labels).pop_elapsed_ms(message)) is not None:
            self._instruments.waiting.labels(*labels).observe(waited_ms)
        self._in_progress.add(message)

    def completed(self, message: Received, group: str, status: Status) -> None:
        """Record the outcome of a delivery. Later calls for the same message are ignored."""
        if (elapsed_ms := self._in_progress.pop_elapsed_ms(message)) is not None:
            labels = self._labels(message.topic, group, status)
            self._instruments.process.labels(*labels).observe(elapsed_ms)

    def _cache(self, labels: tuple[str, ...]) -> _MessageTimers:
        if labels not in self._buffer_timers:
            cache = self._buffer_timers[labels] = _MessageTimers()
            self._instruments.cached_messages.labels(*labels).set_function(cache.count)
            self._instruments.cached_bytes.labels(*labels).set_function(cache.size_bytes)
        return self._buffer_timers[labels]

    def _labels(self, topic: str, *others: str) -> tuple[str, ...]:
        if len(self._topics) < TOPICS_MAX:
            self._topics.add(topic)
        return self._client_id, topic if topic in self._topics else "(other)", *others


@frozen
class MeasuredSender:
    """Wraps a producer to measure the duration of its sends."""

    producer: Sender
    metrics: ClientMetrics

    async def send(self, encoded: EncodedSend, timeout_s: float) -> tuple[Frame, Queue]:
        with self.metrics.measure_send(encoded.topic):
            return await self.producer.send(encoded, timeout_s)

    async def send_oneway(self, encoded: EncodedSend, timeout_s: float) -> None:
        with self.metrics.measure_send(encoded.topic):
            await self.producer.send_oneway(encoded, timeout_s)
