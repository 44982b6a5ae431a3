"""Admits sends in the order of their calls, before they are encoded, so that bursts are bounded.

Sends wait in *lines*. A topic has one for the sends that must reach each of its broker groups, and
one for those that may go to any. The sends in flight of a line may use as many bytes as all sends
together leave free. A line that is stuck therefore leaves half of the room to the others.

Invariants:

* A line that has nothing in flight admits a send. Its own sends therefore always wake it.
* The sends of one message group are in the same line, and leave it in the order of their calls.
* The caller of `wait` encodes its send and calls `hold` without yielding to the event loop.

See also: docs/decisions/send-admission.md.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import nullcontext
from itertools import count, islice
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

import anyio
from attrs import define, field

from dledger_py.client.errors import SendRefused
from dledger_py.client.messages import checked_topic, timeout_or_default
from dledger_py.client.produce import queue_choice
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.key_order import TIMEOUT_SLACK
from dledger_py.client.queues import Queue
from dledger_py.client.transport import pending_call
from dledger_py.client.transport.route_tables import TopicRoute
from dledger_py.client.transport.routes import RouteCache

if TYPE_CHECKING:
    from dledger_py.client.telemetry.metrics import ClientMetrics

IN_FLIGHT_BYTES_MAX: Final = 16 * 1024 * 1024
"""The room for all sends. One line gets half, which is as much as a connection buffers."""

BUSY_BYTES: Final = IN_FLIGHT_BYTES_MAX // 8
"""While less than this is in flight, a send saves the work of finding its line."""

SEND_BYTES: Final = 4096
"""What a send counts in addition to its content. This limits a line to 2,048 sends in flight."""

WAKE_MAX: Final = 64
"""How many sends are woken together, so that they share a write to the socket."""

LineName = tuple[str, str | None]
"""A topic, and the broker group that its sends must reach, if there is one."""


class Destination(NamedTuple):
    """The arguments of a send that decide where it goes. They have not been validated yet."""

    topic: str
    group: str | None
    """The message group or the lite topic."""
    queue: int | Queue | None
    keys: Iterable[str] = ()
    idempotency_key: str | None = None

    def line_name(self, route: TopicRoute | None) -> LineName:
        """Return the send's line. A wrong guess costs only its isolation from other lines."""
        if isinstance(self.queue, Queue):
            return self.topic, self.queue.broker
        if route is None or not route.key_queues:
            return self.topic, None
        key, choose = self.group, queue_choice.by_key
        if key is None and route.is_compacted and isinstance(self.keys, str | list | tuple):
            key = " ".join(map(str, [self.keys] if isinstance(self.keys, str) else self.keys))
        if key is None:
            key, choose = self.idempotency_key, queue_choice.by_idempotency_key
        is_valid = isinstance(key, str) and key.isprintable()
        return self.topic, choose(route.key_queues, key).broker if key and is_valid else None


@define(eq=False)
class _Waiter:
    destination: Destination
    number: int
    line: _Line
    woken: pending_call.Event


@define(eq=False)
class _Line:
    name: LineName
    waiters: OrderedDict[_Waiter, None] = field(factory=OrderedDict)
    in_flight_bytes: int = 0
    latest_bytes: int = SEND_BYTES
    """The size of the latest send, which predicts that of the next ones."""
    progress_at: float = -inf
    """When a send of this line last succeeded."""


class Admission:
    """Limits the sends that one client has in flight."""

    def __init__(
        self,
        routes: RouteCache,
        new_id: Callable[[], str],
        default_timeout_s: float,
        metrics: ClientMetrics | None,
    ) -> None:
        self._routes = routes
        self._new_id = new_id
        self._default_timeout_s = default_timeout_s
        self._metrics = metrics
        self._backend = pending_call.running_backend()
        self._now = self._backend.clock()
        self._lines: dict[LineName, _Line] = {}
        self._numbers = count()
        self._in_flight_bytes = 0
        self._waiting = 0
        routes.on_keys_moved = self._regroup

    def is_busy(self) -> bool:
        """Check whether a new send must call `wait`. This method is thread-safe."""
        return self._in_flight_bytes > BUSY_BYTES or self._waiting > 0

    async def wait(self, to: Destination, timeout_s: float | None) -> tuple[LineName, float]:
        """Wait for a send's turn, and return its line and the time that it has left.

        *timeout_s* counts from the call. If it is None, the default timeout counts from the last
        success in the line, so that a burst of any size succeeds while the brokers keep up.

        **Raises** SendRefused if the time runs out.
        """
        limit_s = timeout_or_default(timeout_s, self._default_timeout_s)
        line = self._line(to.line_name(self._routes.get_cached(checked_topic(to.topic))))
        waiter = _Waiter(to, next(self._numbers), line, self._backend.Event())
        started_at = self._now()
        line.waiters[waiter] = None
        self._waiting += 1
        try:
            while True:
                line = waiter.line
                if timeout_s is None:
                    started_at = max(started_at, line.progress_at)
                # A later start could be cut off, which would leave the outcome unknown.
                waited_s, waiting_s_max = self._now() - started_at, limit_s * (1 - TIMEOUT_SLACK)
                if not waited_s < waiting_s_max:
                    break
                if next(iter(line.waiters)) is waiter and self._room_bytes(line) > 0:
                    return line.name, limit_s - waited_s
                with anyio.move_on_after(waiting_s_max - waited_s):
                    await waiter.woken.wait()
                waiter.woken = self._backend.Event()
        finally:
            self._waiting -= 1
            del waiter.line.waiters[waiter]
            self._advance(waiter.line)
        with self._metrics.measure_send(to.topic) if self._metrics else nullcontext():
            reason = "the timeout expired while it waited behind earlier sends"
            raise SendRefused(to.topic, self._new_id(), reason, retryable=True)

    async def hold[T](
        self, name: LineName | None, encoded: EncodedSend, sending: Awaitable[T]
    ) -> T:
        """Count *encoded* as in flight during *sending*. *name* is None if it did not `wait`."""
        size_bytes = len(encoded.body) + len(encoded.properties) + SEND_BYTES
        self._in_flight_bytes += size_bytes
        if name is None:
            try:
                return await sending
            finally:
                self._in_flight_bytes -= size_bytes
        line = self._line(name)
        line.in_flight_bytes += size_bytes
        line.latest_bytes = size_bytes
        try:
            result = await sending
            line.progress_at = self._now()
            return result
        finally:
            self._in_flight_bytes -= size_bytes
            line.in_flight_bytes -= size_bytes
            self._advance(line)

    def _line(self, name: LineName) -> _Line:
        return self._lines.get(name) or self._lines.setdefault(name, _Line(name))

    def _room_bytes(self, line: _Line) -> int:
        free_bytes = IN_FLIGHT_BYTES_MAX - self._in_flight_bytes
        return free_bytes - line.in_flight_bytes if line.in_flight_bytes else max(1, free_bytes)

    def _advance(self, line: _Line) -> None:
        """Wake the sends that probably fit, unless the first is awake. Forget an unused line."""
        if not line.waiters:
            if not line.in_flight_bytes:
                del self._lines[line.name]
            return
        first = next(iter(line.waiters))
        if not first.woken.is_set() and (room := self._room_bytes(line)) > 0:
            for waiter in islice(line.waiters, min(1 + room // (2 * line.latest_bytes), WAKE_MAX)):
                waiter.woken.set()

    def _regroup(self, route: TopicRoute) -> None:
        """Move the waiting sends of a topic to the lines that its new queue list gives them."""
        old_lines = [line for line in self._lines.values() if line.name[0] == route.topic]
        waiters = sorted((w for line in old_lines for w in line.waiters), key=lambda w: w.number)
        for line in old_lines:
            line.waiters.clear()
        for waiter in waiters:
            line = self._line(waiter.destination.line_name(route))
            line.progress_at = max(line.progress_at, waiter.line.progress_at)
            line.waiters[waiter], waiter.line = None, line
        for line in [line for line in self._lines.values() if line.name[0] == route.topic]:
            self._advance(line)
