"""Transactional messages, which are delivered if the application's own transaction commits.

    async with mq.transaction("Orders", body, tag="new"):
        async with db.transaction():
            await db.insert(order)

Invariants:

* The half message is stored before the block starts. Consumers see it only after the commit.
* The client reports only an outcome that it knows: a commit if the block succeeds, and a rollback
  if the block asks for one or never runs. It remembers these outcomes and repeats them when the
  broker checks. Checks that arrive while the block is running get no response.
* The `check` function determines every other outcome. That includes a block that raises or is
  cancelled, because the database may have committed before its response was lost. If the function
  fails, the outcome stays unknown and the broker checks again.

See docs/guide/features/transactions.md for the broker's guarantees.
"""

import inspect
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from enum import Enum
from functools import partial

import anyio
import anyio.lowlevel
from attrs import define, evolve, field, frozen

from dledger_py.client.errors import ClientError, CommitUncertain, ResponseError, SendUncertain
from dledger_py.client.messages import Message, Receipt, as_message, timeout_or_default
from dledger_py.client.produce.admission import Admission, Destination
from dledger_py.client.produce.encoded_send import EncodedSend, parse_receipt
from dledger_py.client.produce.producer import Sender
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.message_trace import Tracer
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.loop_thread import run_blocking
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.retry import RetryDecision
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.queries import QueryMessage
from dledger_py.remoting.commands.transactions import (
    COMMIT,
    NOT_PENDING,
    ROLLBACK,
    UNKNOWN,
    CheckTransactionState,
    EndTransaction,
)
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import (
    TRANSACTION_PREPARED,
    MalformedRecord,
    decode_record,
    parse_offset_message_id,
)

logger = logging.getLogger(__name__)

END_OF_TIME_MS = 2**63 - 1

ROLLBACK_TIMEOUT_S = 2.0
"""The timeout for a rollback. If it expires, the broker checks the transaction later."""

ENDED_MAX = 10_000
"""The number of transaction outcomes to remember, which take about 2 MB of memory.

For older transactions, the `check` function determines the outcome.
"""

CHECKS_MAX = 64
"""The maximum number of concurrent checks. Further checks wait in the order of their arrival."""

CHECK_TIMEOUT_S = 120.0
"""The limit for a call of the `check` function. By default, it spans 4 of a broker's 15 checks."""

WAITING_BYTES_MAX = 64 * 1024 * 1024
"""The memory limit for waiting checks. A broker counts a check even if the client drops it."""

WAITING_CHECK_BYTES = 2_000  # The memory that a waiting check uses, excluding the message's body.

RESPONSE_TIMEOUT_S = 3.0

REPEAT_INTERVAL_S = 5.0
"""The time between attempts to send the commits that were not confirmed."""

REJECTIONS_MAX = 3
"""How many SYSTEM_ERROR responses to tolerate before giving up.

This response code is ambiguous. Either the broker has just lost leadership, which is temporary, or
the half message is not pending, which is permanent.
"""


class TransactionState(Enum):
    """The outcome of a transaction, as returned by a `check` function.

    `COMMIT` delivers the message to consumers, and `ROLLBACK` discards it.
    """

    COMMIT = COMMIT
    ROLLBACK = ROLLBACK
    UNKNOWN = UNKNOWN
    """The outcome is not known yet, so the broker will check again."""


TRACE_STATE_NAMES = {
    TransactionState.COMMIT: "COMMIT_MESSAGE",
    TransactionState.ROLLBACK: "ROLLBACK_MESSAGE",
    TransactionState.UNKNOWN: "UNKNOW",
}
"""The names of the outcomes in trace records, spelt as in the protocol."""

Check = Callable[[Message], Awaitable[TransactionState] | TransactionState]
"""A function that determines the outcome of a transaction. A plain one is called in a thread."""


@define(eq=False)
class Transaction:
    """An open transaction with a stored half message, created by `Client.transaction`.

    `rolled_back` is true once `roll_back` has been called.

    :meta private-constructor:
    """

    receipt: Receipt
    """The half message's receipt. The committed message has the same `message_id` but a different
    offset.
    """

    rolled_back: bool = field(default=False, init=False)
    _has_ended: bool = field(default=False, init=False)

    @property
    def message_id(self) -> str:
        """The unique id that the half message and the committed message share."""
        return self.receipt.message_id

    def roll_back(self) -> None:
        """Discard the message when the block exits, whether or not it raises an exception.

        Call this only if the local work has certainly not been committed.

        **Raises** RuntimeError if the block has already exited.
        """
        if self._has_ended and not self.rolled_back:
            raise RuntimeError("the transaction's block has exited; call roll_back() inside it")
        self.rolled_back = True


@frozen
class _HalfMessage:
    """A stored half message, and the request that ends its transaction."""

    queue: Queue
    receipt: Receipt
    end: EndTransaction


@frozen
class _ReceivedCheck:
    """A broker's check, and the connection on which to respond."""

    connection: Connection
    request: CheckTransactionState
    message: Message

    @property
    def size_bytes(self) -> int:
        return WAITING_CHECK_BYTES + len(self.message.stored_body)


@define(eq=False)
class TransactionProducer:
    """Runs a client's transactions and responds to transaction checks from brokers."""

    _tasks: Starter
    _producer: Sender
    _admission: Admission
    _timeout_s: float
    _requester: QueueRequester
    _group: str
    _check: Check | None
    _tracer: Tracer | None
    _open: set[str] = field(factory=set, init=False)
    _ended: OrderedDict[str, TransactionState] = field(factory=OrderedDict, init=False)
    _unconfirmed: list[_HalfMessage] = field(factory=list, init=False)
    _ids_being_checked: set[str] = field(factory=set, init=False)
    _waiting: OrderedDict[str, _ReceivedCheck] = field(factory=OrderedDict, init=False)
    """The checks that have not started, by unique id, oldest first."""
    _waiting_bytes: int = field(default=0, init=False)
    _responders: int = field(default=0, init=False)

    def properties(self) -> dict[str, str]:
        """Return the properties that mark a message as a half message."""
        return {
            property_text.TRANSACTION_PREPARED: "true",
            property_text.PRODUCER_GROUP: self._group,
        }

    # --- transactions of this client -------------------------------------------------------------

    @asynccontextmanager
    async def open(
        self, to: Destination, encode: Callable[[], EncodedSend], timeout_s: float | None
    ) -> AsyncIterator[Transaction]:
        """See `Client.transaction`. *encode* is called when the half message has been admitted."""
        if self._check is None:
            raise ValueError(
                "a transaction needs a client with a check= function, which decides whether to "
                "deliver the message after an exception or a crash; pass producer_group= and "
                "check= to connect(), and in a worker, open that client in a lifespan hook"
            )
        half = await self._admit_and_prepare(to, encode, timeout_s)
        transaction = Transaction(half.receipt)
        try:
            yield transaction
        finally:
            # After an exception, the broker's check comes some seconds later. Asking `check` right
            # here could overtake a commit that is still on its way to the database.
            self._open.discard(transaction.message_id)
            transaction._has_ended = True
            if transaction.rolled_back:
                await self._roll_back(half)
        if not transaction.rolled_back:
            await self._commit(half, timeout_or_default(timeout_s, self._timeout_s))

    async def _admit_and_prepare(
        self, to: Destination, encode: Callable[[], EncodedSend], timeout_s: float | None
    ) -> _HalfMessage:
        line = None
        if self._admission.is_busy():
            line, timeout_s = await self._admission.wait(to, timeout_s)
        timeout_s = timeout_or_default(timeout_s, self._timeout_s)
        encoded = encode()
        encoded.sys_flag |= TRANSACTION_PREPARED
        self._open.add(encoded.unique_id)
        try:
            return await self._admission.hold(line, encoded, self._prepare(encoded, timeout_s))
        except BaseException:  # The half message may have been stored, but the block will not run.
            self._record_outcome(encoded.unique_id, TransactionState.ROLLBACK)
            raise

    async def _prepare(self, encoded: EncodedSend, timeout_s: float) -> _HalfMessage:
        frame, queue = await self._producer.send(encoded, timeout_s)
        receipt = parse_receipt(encoded, frame, queue)
        try:
            position = parse_offset_message_id(receipt.offset_message_id)[2]
        except MalformedRecord as error:
            raise SendUncertain(encoded.topic, encoded.unique_id, str(error)) from error
        end = EndTransaction(
            producer_group=self._group,
            tran_state_table_offset=receipt.queue_offset,
            commit_log_offset=position,
            commit_or_rollback=UNKNOWN,
            msg_id=encoded.unique_id,
            transaction_id=encoded.unique_id,
            topic=encoded.topic,
            broker_name=queue.broker,
        )
        half = _HalfMessage(queue, receipt, end)
        if receipt.status:
            # The half message may be lost, so skip the block, as the Java and Go clients do.
            await self._roll_back(half)
            reason = (
                "the broker stored the half message with less durability than required (status "
                f"{receipt.status})"
            )
            raise SendUncertain(encoded.topic, encoded.unique_id, reason)
        return half

    async def _commit(self, half: _HalfMessage, timeout_s: float) -> None:
        deadline = anyio.current_time() + timeout_s
        try:
            await self._end(half, TransactionState.COMMIT, timeout_s)
        except ClientError as error:
            was_rejected = isinstance(error, ResponseError)
            if was_rejected and await self._is_committed(half, deadline - anyio.current_time()):
                self._trace(half, TransactionState.COMMIT)
                return
            is_gone = was_rejected and NOT_PENDING in str(error)
            if not is_gone and len(self._unconfirmed) < ENDED_MAX:
                if not self._unconfirmed:
                    self._tasks.start_soon(self._repeat_commits, name="repeat commits")
                self._unconfirmed.append(half)
            raise CommitUncertain(
                half.queue.topic, half.receipt.message_id, str(error), is_pending=not is_gone
            ) from error

    async def _repeat_commits(self) -> None:
        """Send the unconfirmed commits again until their transactions have ended.

        A broker's check would commit them too, but it may come minutes later.
        """
        while self._unconfirmed:
            await anyio.sleep(REPEAT_INTERVAL_S)
            for half in list(self._unconfirmed):
                try:
                    await self._end(half, TransactionState.COMMIT, RESPONSE_TIMEOUT_S)
                except ClientError as error:
                    if NOT_PENDING not in str(error):
                        continue
                self._unconfirmed.remove(half)

    async def _is_committed(self, half: _HalfMessage, timeout_s: float) -> bool:
        """Check whether the committed message is in its topic.

        If the response to a commit is lost and the leader changes, the retry is rejected because
        the transaction has already ended. The new leader does not know whether the transaction was
        committed or rolled back.
        """
        request = QueryMessage(
            topic=half.queue.topic,
            key=half.receipt.message_id,
            max_num=1,
            begin_timestamp=0,
            end_timestamp=END_OF_TIME_MS,
            by_unique_key=True,
        )
        try:
            reply = await self._requester.request(
                half.queue, request, min(timeout_s, RESPONSE_TIMEOUT_S)
            )
        except ClientError:
            return False
        return bool(reply.body)

    async def _roll_back(self, half: _HalfMessage) -> None:
        with anyio.move_on_after(ROLLBACK_TIMEOUT_S, shield=True):
            try:
                await self._end(half, TransactionState.ROLLBACK, ROLLBACK_TIMEOUT_S)
            except ClientError as error:
                logger.warning(
                    "the rollback of transaction %s was not confirmed, so the broker will check "
                    "the transaction later: %s",
                    half.receipt.message_id,
                    error,
                )

    async def _end(self, half: _HalfMessage, state: TransactionState, timeout_s: float) -> None:
        self._record_outcome(half.receipt.message_id, state)
        rejections = 0

        def classify(code: int) -> RetryDecision:
            nonlocal rejections
            rejections += code == ResponseCode.SYSTEM_ERROR
            return (
                RetryDecision.GIVE_UP if rejections >= REJECTIONS_MAX else retry.classify_read(code)
            )

        request = evolve(half.end, commit_or_rollback=state.value)
        await self._requester.request(half.queue, request, timeout_s, classify=classify)
        self._trace(half, state)

    def _trace(self, half: _HalfMessage, state: TransactionState) -> None:
        if self._tracer is not None:
            self._tracer.record_transaction_end(
                half.receipt, TRACE_STATE_NAMES[state], from_check=False
            )

    def _record_outcome(self, unique_id: str, state: TransactionState) -> None:
        self._open.discard(unique_id)
        self._ended[unique_id] = state
        while len(self._ended) > ENDED_MAX:
            self._ended.popitem(last=False)

    # --- responding to checks --------------------------------------------------------------------

    def handle_check(self, connection: Connection, frame: Frame) -> None:
        """Handle a broker's request for the outcome of a transaction."""
        if self._check is None:  # Apache's brokers also ask clients that ignore checks.
            return
        try:
            request = schema.decode(CheckTransactionState, frame.fields)
            record = decode_record(frame.body)
        except (schema.MalformedHeader, MalformedRecord) as error:
            logger.warning(
                "received a malformed transaction check from %s: %s", connection.address, error
            )
            return
        broker = request.broker_name or connection.address
        message = as_message(record, Queue(record.topic, broker, record.queue_id))
        unique_id = message.message_id
        group = message.properties.get(property_text.PRODUCER_GROUP)
        if group != self._group or unique_id in self._ids_being_checked:
            return
        check = _ReceivedCheck(connection, request, message)
        if (earlier_check := self._waiting.get(unique_id)) is not None:
            self._waiting_bytes -= earlier_check.size_bytes
        elif self._waiting_bytes >= WAITING_BYTES_MAX:
            logger.warning(
                "ignoring the check of transaction %s, because %d checks are waiting for the "
                "check= function",
                unique_id,
                len(self._waiting),
            )
            return
        # A repeated check keeps the earlier one's place, but may come from a new leader.
        self._waiting[unique_id] = check
        self._waiting_bytes += check.size_bytes
        if self._responders < CHECKS_MAX:
            self._responders += 1
            self._tasks.start_soon(self._respond_to_waiting, name="check transactions")

    async def _respond_to_waiting(self) -> None:
        try:
            while self._waiting:
                _unique_id, check = self._waiting.popitem(last=False)
                self._waiting_bytes -= check.size_bytes
                await self._respond(check.connection, check.request, check.message)
                await anyio.lowlevel.checkpoint()  # The check function may never have blocked.
        finally:
            self._responders -= 1

    async def _respond(
        self, connection: Connection, request: CheckTransactionState, message: Message
    ) -> None:
        unique_id = message.message_id
        self._ids_being_checked.add(unique_id)
        try:
            state = await self._state(message)
            if state is TransactionState.UNKNOWN:
                return
            end = EndTransaction(
                producer_group=self._group,
                tran_state_table_offset=request.tran_state_table_offset,
                commit_log_offset=request.commit_log_offset,
                commit_or_rollback=state.value,
                from_transaction_check=True,
                msg_id=unique_id,
                transaction_id=request.transaction_id or unique_id,
                topic=message.topic,
                broker_name=request.broker_name,
            )
            await connection.call(end, timeout_s=RESPONSE_TIMEOUT_S)
            if self._tracer is not None:
                self._tracer.record_transaction_end(
                    message, TRACE_STATE_NAMES[state], from_check=True
                )
        except ClientError as error:
            logger.info("could not report the outcome of transaction %s: %s", unique_id, error)
        finally:
            self._ids_being_checked.discard(unique_id)
            if (watch := self._requester.watch) is not None:
                number = message.properties.get(property_text.TRANSACTION_CHECK_TIMES, "")
                watch.checks[request.commit_log_offset] = int(number) if number.isdecimal() else 0

    async def _state(self, message: Message) -> TransactionState:
        unique_id = message.message_id
        if unique_id in self._open:
            return TransactionState.UNKNOWN
        if (recorded_state := self._ended.get(unique_id)) is not None:
            return recorded_state
        assert self._check is not None
        try:
            with anyio.move_on_after(CHECK_TIMEOUT_S) as limit:
                state: object = await _call(self._check, message)
        except Exception:  # An error in the application's code must not stop the client.
            logger.exception("the check of transaction %s failed", unique_id)
            return TransactionState.UNKNOWN
        if limit.cancelled_caught:
            logger.error(
                "the check of transaction %s did not return within %g s", unique_id, CHECK_TIMEOUT_S
            )
            return TransactionState.UNKNOWN
        if not isinstance(state, TransactionState):
            logger.error(
                "the check of transaction %s returned %r instead of a TransactionState",
                unique_id,
                state,
            )
            return TransactionState.UNKNOWN
        return state


async def _call(check: Check, message: Message) -> object:
    """Call a `check` function without blocking the event loop."""
    call = partial(check, message)
    result = call() if inspect.iscoroutinefunction(check) else await run_blocking(call)
    return await result if inspect.isawaitable(result) else result
