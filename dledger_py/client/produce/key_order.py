"""Keeps the concurrent sends of a message group in order, even if some of them are retried.

A message group has one request in flight. The sends that arrive meanwhile wait, and then share a
batch, so a burst needs only a few round trips. If the brokers cannot store lite messages in a
batch, these sends are pipelined instead, because one round trip each would be too slow.

Invariants:

* No send overtakes an earlier one that has the same message group and the same choice of queue,
  unless they are pipelined together.
* A batch that may have been stored is repeated only unchanged, so the broker can deduplicate it.
  No other attempt starts after the timeout of any of its messages.
* A thread that sends without the event loop has a `Claim`, and counts as the request in flight.
  It publishes the claim before it looks for a backlog, and the loop does the opposite, so at least
  one of them notices the other. Whichever removes the claim decides who passes on the turn.

See also: `merged_sends` builds the batches.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from math import inf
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
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame

BATCH_MESSAGES_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1024 * 1024
"""The limits on a batch. A quota admits a batch whole, and then makes other sends wait."""

TIMEOUT_SLACK: Final = 0.1
"""The share of its timeout that a send may lose by sharing the outcome of another request."""

PIPELINED_S: Final = 1.0
"""How long sends are pipelined after a refused batch. An upgrade may end at any time."""

_IDEMPOTENCY_HINT: Final = (
    "a message group or lite topic stores only one send with an idempotency key per round trip; "
    "send more slowly, use a longer timeout, or use more message groups"
)

Stored = tuple[Frame, Queue]

_Key = tuple[str, str | None, str | None, int | None]
"""A topic and a message group, and the broker group and queue id if the caller chose them."""


@define(eq=False)
class _Send:
    """A send whose caller waits for the backlog's task."""

    encoded: EncodedSend
    deadline: float
    earliest_deadline: float
    is_mergeable: bool
    messages: int
    finished: pending_call.Event
    outcome: Stored | Exception | None = None
    batch_sends_max: int = BATCH_MESSAGES_MAX
    request: _Request | None = None
    """The request in flight that contains this send."""

    def abandon(self) -> None:
        """Drop the send, and stop its request if no other caller waits for that."""
        self.finished.set()
        if self.request is not None and not _unfinished(self.request.sends):
            self.request.scope.cancel()

    def finish(self, outcome: Stored | Exception) -> None:
        self.outcome = outcome
        self.finished.set()


@define(eq=False)
class _Request:
    sends: list[_Send]
    scope: anyio.CancelScope


@define(eq=False)
class _Backlog:
    """The unfinished sends of one message group. `sends` may also contain finished ones."""

    latest_deadline: float
    """When all the sends so far will have ended."""
    sends: deque[_Send] = field(factory=deque)
    turn: pending_call.Event | None = None
    """Tells the backlog's task that the first send has ended. It is None until a send waits."""
    hint: str = ""
    """The advice for a send that times out while it waits."""
    pipelined_until: float = -inf
    """When to try a batch again, if the brokers have turned out not to support one."""
    claimed_until: float = inf
    """When the turn of a thread ends, even if a signal has kept it from releasing its claim."""

    async def lead(self, sending: Awaitable[Stored], attempts: Attempts, deadline: float) -> Stored:
        """Wait for the first send, whose timeout the waiting sends may share."""
        try:
            return await sending
        except (SendRefused, SendUncertain) as error:
            if error.retryable:
                self.give_up(attempts, deadline)
            raise

    def next_batch(self) -> list[_Send]:
        """Return the unfinished sends that share the next request."""
        while self.sends and self.sends[0].finished.is_set():
            self.sends.popleft()
        batch: list[_Send] = []
        messages = size_bytes = 0
        for send in self.sends:
            if send.finished.is_set():
                continue
            if not send.is_mergeable:
                return batch or [send]
            messages += send.messages
            size_bytes += len(send.encoded.body) + len(send.encoded.properties)
            is_full = messages > BATCH_MESSAGES_MAX or size_bytes > BATCH_BYTES_MAX
            if batch and (is_full or len(batch) == batch[0].batch_sends_max):
                break
            batch.append(send)
        return batch

    def give_up(self, attempts: Attempts, deadline: float) -> None:
        """Refuse the waiting sends that have no more time than a request that ran out of it."""
        reason = f"an earlier send of its message group failed: {attempts.reason}"
        self.sends = deque(_unfinished(self.sends))
        for send in self.sends:
            if send.request is None and send.earliest_deadline <= deadline:
                message = send.encoded.topic, send.encoded.unique_id, reason
                send.finish(
                    QuotaExceeded(*message)
                    if attempts.throttled
                    else SendRefused(*message, retryable=True, hint=self.hint)
                )

    def close(self) -> None:
        for send in _unfinished(self.sends):
            message = send.encoded.topic, send.encoded.unique_id, "the client was closed"
            send.finish(ClientClosed() if send.request is None else SendUncertain(*message))


@define(eq=False)
class Claim:
    """A thread's request for the turn of a message group."""

    key: _Key
    timeout_s: float
    _backlog: _Backlog | None = None

    def backlog(self) -> _Backlog:
        """Return the sends that wait for this one. Only the event loop may call this."""
        self._backlog = self._backlog or _Backlog(inf)
        return self._backlog


class KeyOrder:
    """Decides when each send of a message group starts. *send_now* does the sending."""

    def __init__(
        self,
        pool: Pool,
        send_now: Callable[[EncodedSend, float, Attempts], Awaitable[Stored]],
    ) -> None:
        self._pool = pool
        self._send_now = send_now
        self._backend = pending_call.running_backend()
        self._now = self._backend.clock()
        self._backlogs: dict[_Key, _Backlog] = {}
        """The backlog of each key that has a request in flight."""
        self._claims: dict[_Key, Claim] = {}
        """The claim that no send in the event loop has met yet, if there is one."""

    async def send(self, encoded: EncodedSend, timeout_s: float) -> Stored:
        """Send a message after the earlier ones of its message group."""
        if (key := _key_of(encoded)) is None:
            return await self._send_now(encoded, timeout_s, Attempts())
        if key in self._backlogs:
            return await self._wait(key, encoded, timeout_s)
        attempts = Attempts()
        deadline = self._now() + timeout_s
        backlog = self._backlogs[key] = _Backlog(deadline)
        if (claim := self._claims.pop(key, None)) is not None:
            backlog = self._backlogs[key] = claim.backlog()
            backlog.latest_deadline = backlog.claimed_until = self._now() + claim.timeout_s
            return await self._wait(key, encoded, timeout_s)
        try:
            sending = self._send_now(encoded, timeout_s, attempts)
            return await backlog.lead(sending, attempts, deadline)
        finally:
            self._pass_turn(key, backlog)

    def claim_for(self, encoded: EncodedSend, timeout_s: float) -> Claim | None:
        """Return a new claim for a thread's send, or None if the send does not take turns."""
        key = _key_of(encoded)
        return None if key is None else Claim(key, timeout_s)

    def try_acquire(self, claim: Claim) -> bool:
        """Check whether the thread may send. Either way, it must `release` the claim.

        One thread at a time may have a claim.
        """
        self._claims[claim.key] = claim
        return claim.key not in self._backlogs

    def release(self, claim: Claim, call_in_loop: Callable[[Callable[[], None]], None]) -> None:
        """End a thread's turn. This involves the event loop only if a send is waiting there."""
        if self._claims.pop(claim.key, None) is None:
            call_in_loop(lambda: self._pass_turn(claim.key, claim.backlog()))

    def _pass_turn(self, key: _Key, backlog: _Backlog) -> None:
        if backlog.turn is None or self._pool.is_closing:
            self._end(key, backlog)
        else:
            backlog.turn.set()

    async def _wait(self, key: _Key, encoded: EncodedSend, timeout_s: float) -> Stored:
        backlog, now = self._backlogs[key], self._now()
        if backlog.turn is None:
            backlog.turn = self._backend.Event()
            self._pool.tasks.start_soon(self._drain, key, backlog, name="ordered sends")
        send = _Send(
            encoded,
            deadline=now + timeout_s,
            earliest_deadline=now + timeout_s * (1 - TIMEOUT_SLACK),
            is_mergeable=merged_sends.is_mergeable(encoded),
            messages=merged_sends.count_messages(encoded),
            finished=self._backend.Event(),
        )
        backlog.sends.append(send)
        if encoded.code == RequestCode.SEND_ONCE:
            backlog.hint = _IDEMPOTENCY_HINT
        try:
            if send.deadline < backlog.latest_deadline:
                with anyio.CancelScope(deadline=send.deadline):
                    await send.finished.wait()
                if not send.finished.is_set() and send.request is None:
                    reason = "the timeout expired behind an earlier send of its message group"
                    raise SendRefused(
                        encoded.topic, encoded.unique_id, reason, retryable=True, hint=backlog.hint
                    )
            else:  # Every earlier request ends in time, so no timer is needed.
                backlog.latest_deadline = send.deadline
            await send.finished.wait()
        except BaseException:
            send.abandon()
            raise
        if isinstance(send.outcome, Exception):
            raise send.outcome
        assert send.outcome is not None
        return send.outcome

    async def _drain(self, key: _Key, backlog: _Backlog) -> None:
        assert backlog.turn is not None
        try:
            with anyio.CancelScope(deadline=backlog.claimed_until):
                await backlog.turn.wait()
            while batch := backlog.next_batch():
                if self._now() < backlog.pipelined_until:
                    await self._pipeline(backlog, deque(batch))
                else:
                    await self._request_for_callers(backlog, batch)
        finally:
            self._end(key, backlog)

    def _end(self, key: _Key, backlog: _Backlog) -> None:
        if self._backlogs.get(key) is backlog:  # A closing client may end it twice.
            del self._backlogs[key]
        if backlog.turn is not None:
            backlog.close()

    async def _pipeline(self, backlog: _Backlog, sends: deque[_Send]) -> None:
        async def send_next() -> None:  # Tasks start in any order, so each takes its send only now.
            await self._request_for_callers(backlog, [sends.popleft()])

        async with anyio.create_task_group() as tasks:
            for _ in range(len(sends)):
                tasks.start_soon(send_next)

    async def _request_for_callers(self, backlog: _Backlog, batch: list[_Send]) -> None:
        """Send a batch unless all its callers are cancelled, and pass any error on to them."""
        request = _Request(batch, anyio.CancelScope())
        for send in batch:
            send.request = request
        with request.scope:
            try:
                await self._request(backlog, batch)
            except (ClientError, ValueError, TypeError) as error:  # The callers raise it.
                for send in _unfinished(batch):
                    send.finish(error)
        for send in batch:
            send.request = None

    async def _request(self, backlog: _Backlog, batch: list[_Send]) -> None:
        """Send a batch. A send that remains unfinished was not stored, and joins the next batch."""
        merged, attempts = merged_sends.merge([send.encoded for send in batch]), Attempts()
        while sends := _unfinished(batch):
            deadline = min(send.deadline for send in sends)
            try:
                frame, queue = await self._send_now(merged, deadline - self._now(), attempts)
            except (SendRefused, SendUncertain) as error:
                if len(batch) > 1 and attempts.unsuitable_brokers:
                    backlog.pipelined_until = self._now() + PIPELINED_S
                    return  # No earlier attempt can have been stored either.
                for send in sends:
                    if len(batch) == 1:
                        send.finish(error)
                    elif not error.retryable:  # Perhaps only one message is invalid.
                        send.batch_sends_max = len(batch) // 2
                    elif send.earliest_deadline <= deadline:
                        send.finish(
                            attempts.final_error(send.encoded, retryable=True, hint=error.hint)
                        )
                if error.retryable and attempts.failures:
                    backlog.give_up(attempts, deadline)
                if not attempts.uncertain:
                    return
            else:
                responses = merged_sends.split_response(frame, [send.messages for send in batch])
                for send, response in zip(batch, responses, strict=True):
                    send.finish((response, queue))


def _key_of(encoded: EncodedSend) -> _Key | None:
    if not encoded.has_group or merged_sends.is_deferred(encoded):
        return None
    return encoded.topic, encoded.key, encoded.broker, encoded.queue_id


def _unfinished(sends: Iterable[_Send]) -> list[_Send]:
    return [send for send in sends if not send.finished.is_set()]
