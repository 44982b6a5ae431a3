"""Keeps the concurrent sends of a message group in order, even if some of them are retried.

A message group has one request in flight. The sends that arrive meanwhile wait, and then share a
batch, so a burst needs only a few round trips.

Invariants:

* A batch that may have been stored is repeated only unchanged, so the broker can deduplicate it.
* No attempt starts after the timeout of any of its messages.
* A message that no batch can contain waits for its turn, but never starts a backlog. A burst of
  such messages is therefore pipelined, instead of taking one round trip for each.

See also: `merged_sends` builds the batches.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import anyio
from attrs import define, field

from dledger_py.client.errors import (
    ClientClosed,
    ClientError,
    QuotaExceeded,
    SendRefused,
    SendUncertain,
)
from dledger_py.client.produce import merged_sends
from dledger_py.client.produce.attempts import Attempts
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.queues import Queue
from dledger_py.client.transport import pending_call
from dledger_py.client.transport.pool import Pool
from dledger_py.remoting.wire.frame import Frame

BATCH_MESSAGES_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1024 * 1024
"""The limits on a merged batch. A quota admits a batch whole, and then makes other sends wait."""

TIMEOUT_SLACK: Final = 0.1
"""The share of its timeout that a send may lose by sharing the outcome of another request."""

Stored = tuple[Frame, Queue]


@define(eq=False)
class _Send:
    """A send whose caller waits for the backlog's task."""

    encoded: EncodedSend
    deadline: float
    earliest_deadline: float
    is_one_way: bool
    is_mergeable: bool
    messages: int
    finished: pending_call.Event
    outcome: Stored | Exception | None = None

    def finish(self, outcome: Stored | Exception | None) -> None:
        self.outcome = outcome
        self.finished.set()


@define(eq=False)
class _Backlog:
    """The unfinished sends of one message group. `waiting` may also contain abandoned ones."""

    latest_deadline: float
    """When all the sends so far will have ended."""
    waiting: deque[_Send] = field(factory=deque)
    in_flight: set[_Send] = field(factory=set)
    request_scope: anyio.CancelScope | None = None
    turn: pending_call.Event | None = None
    """Tells the backlog's task that the first send has ended. It is None until a send waits."""

    def take_batch(self) -> tuple[list[_Send], float]:
        """Remove the first sends that can share a request, and return them with its deadline."""
        first = self.waiting.popleft()
        batch, messages, size_bytes = [first], first.messages, _size_bytes(first)
        deadline, earliest, header = first.deadline, first.earliest_deadline, _header(first)
        while first.is_mergeable and (send := self.next_send()):
            messages, size_bytes = messages + send.messages, size_bytes + _size_bytes(send)
            earliest = max(earliest, send.earliest_deadline)
            if (
                not send.is_mergeable
                or _header(send) != header
                or messages > BATCH_MESSAGES_MAX
                or size_bytes > BATCH_BYTES_MAX
                or min(deadline, send.deadline) < earliest
            ):
                break
            deadline = min(deadline, send.deadline)
            batch.append(self.waiting.popleft())
        return batch, deadline

    def next_send(self) -> _Send | None:
        while self.waiting and self.waiting[0].finished.is_set():
            self.waiting.popleft()
        return self.waiting[0] if self.waiting else None

    def abandon(self, send: _Send) -> None:
        """Drop a send, and stop its request if no other caller waits for that."""
        send.finished.set()
        if send in self.in_flight:
            self.in_flight.remove(send)
            if not self.in_flight and self.request_scope is not None:
                self.request_scope.cancel()

    def give_up(self, attempts: Attempts, deadline: float) -> None:
        """Refuse the waiting sends that have no more time than a request that ran out of it."""
        reason = f"an earlier send of its message group failed: {attempts.reason}"
        for send in _unfinished(self.waiting):
            if send.earliest_deadline <= deadline:
                message = send.encoded.topic, send.encoded.unique_id, reason
                send.finish(
                    QuotaExceeded(*message)
                    if attempts.throttled
                    else SendRefused(*message, retryable=True)
                )

    def close(self) -> None:
        for send in _unfinished(self.in_flight):
            topic, unique_id = send.encoded.topic, send.encoded.unique_id
            send.finish(SendUncertain(topic, unique_id, "the client was closed"))
        for send in _unfinished(self.waiting):
            send.finish(ClientClosed())


class KeyOrder:
    """Decides when each send of a message group starts. The two functions do the sending."""

    def __init__(
        self,
        pool: Pool,
        send_now: Callable[[EncodedSend, float, Attempts], Awaitable[Stored]],
        send_oneway_now: Callable[[EncodedSend, float], Awaitable[None]],
    ) -> None:
        self._pool = pool
        self._send_now, self._send_oneway_now = send_now, send_oneway_now
        self._backend = pending_call.running_backend()
        self._now = self._backend.clock()
        self._backlogs: dict[tuple[str, str | None], _Backlog] = {}
        """The backlog of each topic and key that has a request in flight."""

    async def send(self, encoded: EncodedSend, timeout_s: float) -> Stored:
        """Send a message after the earlier ones of its message group."""
        key = encoded.topic, encoded.key
        if key in self._backlogs and not merged_sends.is_deferred(encoded):
            stored = await self._wait(encoded, timeout_s, is_one_way=False)
            assert stored is not None
            return stored
        attempts = Attempts()
        if not merged_sends.fits_in_batch(encoded):
            return await self._send_now(encoded, timeout_s, attempts)
        deadline = self._now() + timeout_s
        backlog = self._backlogs[key] = _Backlog(deadline)
        try:
            return await self._send_now(encoded, timeout_s, attempts)
        except (SendRefused, SendUncertain) as error:
            if error.retryable:
                backlog.give_up(attempts, deadline)
            raise
        finally:
            if backlog.turn is None or self._pool.is_closing:
                self._end(key, backlog)
            else:
                backlog.turn.set()

    async def send_oneway(self, encoded: EncodedSend, timeout_s: float) -> None:
        """Write a one-way message after the earlier ones of its message group."""
        if (encoded.topic, encoded.key) in self._backlogs:
            await self._wait(encoded, timeout_s, is_one_way=True)
        else:
            await self._send_oneway_now(encoded, timeout_s)

    async def _wait(
        self, encoded: EncodedSend, timeout_s: float, *, is_one_way: bool
    ) -> Stored | None:
        key, now = (encoded.topic, encoded.key), self._now()
        backlog = self._backlogs[key]
        if backlog.turn is None:
            backlog.turn = self._backend.Event()
            self._pool.tasks.start_soon(self._drain, key, backlog, name="ordered sends")
        send = _Send(
            encoded,
            deadline=now + timeout_s,
            earliest_deadline=now + timeout_s * (1 - TIMEOUT_SLACK),
            is_one_way=is_one_way,
            is_mergeable=not is_one_way and merged_sends.is_mergeable(encoded),
            messages=merged_sends.count_messages(encoded),
            finished=self._backend.Event(),
        )
        backlog.waiting.append(send)
        try:
            if send.deadline < backlog.latest_deadline:
                with anyio.CancelScope(deadline=send.deadline):
                    await send.finished.wait()
                if not send.finished.is_set() and send not in backlog.in_flight:
                    reason = "the timeout expired behind an earlier send of its message group"
                    raise SendRefused(encoded.topic, encoded.unique_id, reason, retryable=True)
            else:  # Every earlier request ends in time, so no timer is needed.
                backlog.latest_deadline = send.deadline
            await send.finished.wait()
        except BaseException:
            backlog.abandon(send)
            raise
        if isinstance(send.outcome, Exception):
            raise send.outcome
        return send.outcome

    async def _drain(self, key: tuple[str, str | None], backlog: _Backlog) -> None:
        assert backlog.turn is not None
        try:
            await backlog.turn.wait()
            while backlog.next_send():
                batch, deadline = backlog.take_batch()
                backlog.in_flight = set(batch)
                with anyio.CancelScope() as backlog.request_scope:
                    await self._request(backlog, batch, deadline)
        finally:
            self._end(key, backlog)

    def _end(self, key: tuple[str, str | None], backlog: _Backlog) -> None:
        if self._backlogs.get(key) is backlog:  # A closing client may end it twice.
            del self._backlogs[key]
        if backlog.turn is not None:
            backlog.close()

    async def _request(self, backlog: _Backlog, batch: list[_Send], deadline: float) -> None:
        first, attempts, timeout_s = batch[0], Attempts(), deadline - self._now()
        try:
            if first.is_one_way:
                await self._send_oneway_now(first.encoded, timeout_s)
                first.finish(None)
            elif len(batch) == 1:
                first.finish(await self._send_now(first.encoded, timeout_s, attempts))
            else:
                merged = merged_sends.merge([send.encoded for send in batch])
                frame, queue = await self._send_now(merged, timeout_s, attempts)
                responses = merged_sends.split_response(frame, [send.messages for send in batch])
                for send, response in zip(batch, responses, strict=True):
                    send.finish((response, queue))
        except (SendRefused, SendUncertain) as error:
            if not error.retryable and len(batch) > 1:  # Perhaps only one message is invalid.
                for send in batch:
                    send.is_mergeable = False
                backlog.waiting.extendleft(reversed(batch))
                return
            first.finish(error)
            for send in batch[1:]:
                send.finish(attempts.final_error(send.encoded, retryable=True, hint=error.hint))
            if error.retryable and attempts.failures:
                backlog.give_up(attempts, deadline)
        except (ClientError, ValueError, TypeError) as error:  # The callers raise it.
            for send in batch:
                send.finish(error)


def _unfinished(sends: Iterable[_Send]) -> list[_Send]:
    return [send for send in sends if not send.finished.is_set()]


def _size_bytes(send: _Send) -> int:
    return len(send.encoded.body) + len(send.encoded.properties)


def _header(send: _Send) -> tuple[object, ...]:
    return send.encoded.broker, send.encoded.queue_id, send.encoded.sys_flag
