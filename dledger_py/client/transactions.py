"""Transactional messages: stored as half messages first, then committed or rolled back by how a
block ends.

    async with mq.transaction("Orders", body, tag="new"):
        await db.insert(order)

Invariants:

* The half message is stored before the block begins; consumers see it only after the commit.
* The outcome is remembered before the broker is told. When the broker asks about a transaction of
  this client, the answer comes from that memory; while the block runs, there is no answer. So a
  lost commit or roll-back is repaired for as long as this client is connected, with or without a
  `check`.
* The client does not guess. About other transactions of the producer group, such as those of an
  earlier process, `check` decides. If there is none, or it fails, the answer is "unknown", and the
  broker asks again.
* A block that fails or is cancelled is rolled back, also while everything around it is being
  cancelled.

The guarantees of the broker are in docs/features/transactions.md.
"""

import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from enum import Enum

import anyio
from attrs import define, evolve, field, frozen

from dledger_py.client.errors import ClientError, CommitUncertain, ResponseError, SendUncertain
from dledger_py.client.messages import Message, Receipt, as_message
from dledger_py.client.produce.producer import EncodedSend, Sender, receipt_of
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.message_trace import Tracer
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.retry import RetryDecision
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.queries import QueryMessage
from dledger_py.remoting.commands.transactions import (
    COMMIT,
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

ROLL_BACK_S = 2.0
"""How long the roll-back of a failed block may take. If the broker has not answered by then, it
asks later."""

ENDED_MAX = 10_000
"""Outcomes remembered: some 2 MB. The oldest are dropped first; `check` decides about them."""

CHECKS_MAX = 64
"""Requests of brokers that are answered at the same time; a broker that gets no answer asks again
in 30 s."""

ANSWER_TIMEOUT_S = 3.0

REFUSALS_MAX = 3
"""How often result code 1 is accepted before giving up. It means either that leadership was just
lost, which passes, or that no such half message is pending, which does not."""


class TransactionState(Enum):
    """The outcome of a transaction; a `check` returns it."""

    COMMIT = COMMIT
    ROLLBACK = ROLLBACK
    UNKNOWN = UNKNOWN
    """Not known yet: the broker asks again."""


TRACED = {
    TransactionState.COMMIT: "COMMIT_MESSAGE",
    TransactionState.ROLLBACK: "ROLLBACK_MESSAGE",
    TransactionState.UNKNOWN: "UNKNOW",
}
"""The outcome in a trace, in the protocol's spelling."""

Check = Callable[[Message], Awaitable[TransactionState]]
"""Finds out the outcome of the transaction to which a half message belongs."""


@define(eq=False)
class Transaction:
    """A transaction whose half message is stored; it lasts as long as its block."""

    receipt: Receipt
    """The receipt of the half message. The committed message has the same `message_id` and another
    offset."""

    rolled_back: bool = field(default=False, init=False)

    @property
    def message_id(self) -> str:
        """The unique id of the half message, and of the committed one."""
        return self.receipt.message_id

    def roll_back(self) -> None:
        """Roll back at the end of the block, even if the block succeeds."""
        self.rolled_back = True


@frozen
class _Half:
    """A stored half message, and the request that ends it."""

    queue: Queue
    unique_id: str
    offset_message_id: str
    end: EndTransaction


class TransactionProducer:
    """The transactions of one client, and the answers to brokers that ask about them."""

    def __init__(
        self,
        tasks: Starter,
        producer: Sender,
        asker: QueueRequester,
        membership: Heartbeats,
        group: str,
        check: Check | None,
        tracer: Tracer | None,
    ) -> None:
        self._tasks = tasks
        self._producer = producer
        self._asker = asker
        self._membership = membership
        self._group = group
        self._check = check
        self._tracer = tracer
        self._open: set[str] = set()
        self._ended: OrderedDict[str, TransactionState] = OrderedDict()
        self._checking: set[str] = set()
        self._warned = False

    def properties(self) -> dict[str, str]:
        """The properties that make a message a half message."""
        return {
            property_text.TRANSACTION_PREPARED: "true",
            property_text.PRODUCER_GROUP: self._group,
        }

    # --- transactions of this client -------------------------------------------------------------

    @asynccontextmanager
    async def open(self, encoded: EncodedSend, timeout_s: float) -> AsyncIterator[Transaction]:
        """See `Client.transaction`."""
        if self._check is None and not self._warned:
            self._warned = True
            logger.warning(
                "transactions of %s have no check=: one whose process dies before its end is "
                "neither committed nor rolled back",
                self._group,
            )
        self._membership.heartbeat_everywhere()
        encoded = evolve(encoded, sys_flag=TRANSACTION_PREPARED)
        unique_id = encoded.unique_id
        self._open.add(unique_id)
        try:
            half = await self._prepare(encoded, timeout_s)
        except BaseException:  # the half message may be stored, but the block never begins
            self._verdict(unique_id, TransactionState.ROLLBACK)
            raise
        receipt, where = half
        transaction = Transaction(receipt)
        try:
            yield transaction
        except BaseException:
            await self._roll_back(where)
            raise
        if transaction.rolled_back:
            await self._roll_back(where)
        else:
            await self._commit(where, timeout_s)

    async def _prepare(self, encoded: EncodedSend, timeout_s: float) -> tuple[Receipt, _Half]:
        frame, queue = await self._producer.send(encoded, timeout_s)
        receipt = receipt_of(encoded, frame, queue)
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
        half = _Half(queue, encoded.unique_id, receipt.offset_message_id, end)
        if receipt.status:  # it may be lost, so the block must not begin; Java and Go do the same
            await self._roll_back(half)
            why = f"it is stored, but not as safely as asked for (status {receipt.status})"
            raise SendUncertain(encoded.topic, encoded.unique_id, why)
        return receipt, half

    async def _commit(self, half: _Half, timeout_s: float) -> None:
        due = anyio.current_time() + timeout_s
        try:
            await self._end(half, TransactionState.COMMIT, timeout_s)
        except ClientError as error:
            refused = isinstance(error, ResponseError)
            if refused and await self._is_committed(half, due - anyio.current_time()):
                self._trace(half, TransactionState.COMMIT)
                return
            raise CommitUncertain(half.queue.topic, half.unique_id, str(error)) from error

    async def _is_committed(self, half: _Half, timeout_s: float) -> bool:
        """Whether the committed message is in its topic.

        If the answer to a commit is lost and leadership changes, the next attempt is refused: the
        half message is not pending any more, and the new leader does not know how it ended.
        """
        request = QueryMessage(
            topic=half.queue.topic,
            key=half.unique_id,
            max_num=1,
            begin_timestamp=0,
            end_timestamp=END_OF_TIME_MS,
            by_unique_key=True,
        )
        try:
            reply = await self._asker.ask(half.queue, request, min(timeout_s, ANSWER_TIMEOUT_S))
        except ClientError:
            return False
        return bool(reply.body)

    async def _roll_back(self, half: _Half) -> None:
        with anyio.move_on_after(ROLL_BACK_S, shield=True):
            try:
                await self._end(half, TransactionState.ROLLBACK, ROLL_BACK_S)
            except ClientError as error:
                logger.warning(
                    "transaction %s: the roll-back was not confirmed; the broker will ask: %s",
                    half.unique_id,
                    error,
                )

    async def _end(self, half: _Half, state: TransactionState, timeout_s: float) -> None:
        self._verdict(half.unique_id, state)
        refusals = 0

        def judge(code: int) -> RetryDecision:
            nonlocal refusals
            refusals += code == ResponseCode.SYSTEM_ERROR
            return RetryDecision.GIVE_UP if refusals >= REFUSALS_MAX else retry.judge_read(code)

        request = evolve(half.end, commit_or_rollback=state.value)
        await self._asker.ask(half.queue, request, timeout_s, judge=judge)
        self._trace(half, state)

    def _trace(self, half: _Half, state: TransactionState) -> None:
        if self._tracer is not None:
            where = (half.queue.topic, half.unique_id)
            self._tracer.ended(*where, TRACED[state], half.offset_message_id, asked=False)

    def _verdict(self, unique_id: str, state: TransactionState) -> None:
        self._open.discard(unique_id)
        self._ended[unique_id] = state
        while len(self._ended) > ENDED_MAX:
            self._ended.popitem(last=False)

    # --- answering brokers -----------------------------------------------------------------------

    def asked(self, connection: Connection, frame: Frame) -> None:
        """Answer a broker that asks for the outcome of a transaction."""
        if len(self._checking) >= CHECKS_MAX:
            logger.warning("brokers ask about too many transactions at once; one is not answered")
            return
        try:
            question = schema.decode(CheckTransactionState, frame.fields)
            record = decode_record(frame.body)
        except (schema.MalformedHeader, MalformedRecord) as error:
            logger.warning("%s asked what cannot be read: %s", connection.address, error)
            return
        broker = question.broker_name or connection.address
        message = as_message(record, Queue(record.topic, broker, record.queue_id))
        unique_id = message.message_id
        group = message.properties.get(property_text.PRODUCER_GROUP)
        if group != self._group or unique_id in self._checking:
            return
        self._checking.add(unique_id)
        self._tasks.start_soon(
            self._answer, connection, question, message, name=f"what became of {unique_id}"
        )

    async def _answer(
        self, connection: Connection, question: CheckTransactionState, message: Message
    ) -> None:
        unique_id = message.message_id
        try:
            state = await self._state(message)
            if state is TransactionState.UNKNOWN:
                return
            end = EndTransaction(
                producer_group=self._group,
                tran_state_table_offset=question.tran_state_table_offset,
                commit_log_offset=question.commit_log_offset,
                commit_or_rollback=state.value,
                from_transaction_check=True,
                msg_id=unique_id,
                transaction_id=question.transaction_id or unique_id,
                topic=message.topic,
                broker_name=question.broker_name,
            )
            await connection.call(end, timeout_s=ANSWER_TIMEOUT_S)
            if self._tracer is not None:
                where = (message.topic, unique_id)
                offset_id = message.offset_message_id
                self._tracer.ended(*where, TRACED[state], offset_id, asked=True)
        except ClientError as error:
            logger.info("transaction %s: the answer was not taken: %s", unique_id, error)
        finally:
            self._checking.discard(unique_id)
            if (watch := self._asker.watch) is not None:
                number = message.properties.get(property_text.TRANSACTION_CHECK_TIMES, "")
                watch.checks[question.commit_log_offset] = int(number) if number.isdecimal() else 0

    async def _state(self, message: Message) -> TransactionState:
        unique_id = message.message_id
        if unique_id in self._open:
            return TransactionState.UNKNOWN
        if (known := self._ended.get(unique_id)) is not None:
            return known
        if self._check is None:
            logger.warning("the outcome of transaction %s is not known: no check=", unique_id)
            return TransactionState.UNKNOWN
        try:
            state: object = await self._check(message)
        except Exception:  # the user's own code; what it raises must not end the client
            logger.exception("the check of transaction %s failed", unique_id)
            return TransactionState.UNKNOWN
        if not isinstance(state, TransactionState):
            logger.error(
                "the check of transaction %s returned %r: a TransactionState is expected",
                unique_id,
                state,
            )
            return TransactionState.UNKNOWN
        return state
