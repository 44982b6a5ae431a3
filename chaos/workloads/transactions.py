"""A transactional producer that ends some transactions immediately, and others only on a check.

A message's value specifies how its transaction ends, so the producer can respond to a check even if
the half message was never acknowledged.
"""

from itertools import count

import trio
from attrs import define, field

from chaos.checkers.history import Checked, Ended, Outcome
from chaos.checkers.transactions import TOPIC
from chaos.workloads.attempts import SingleAttemptClient, now_ms
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.transactions import (
    COMMIT,
    ROLLBACK,
    CheckTransactionState,
    EndTransaction,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import (
    TRANSACTION_PREPARED,
    decode_record,
    parse_offset_message_id,
)
from dledger_py.remoting.wire.schema import decode

QUEUES = 2
SEND_INTERVAL_S = 0.05
GROUP = "chaos-transactions"

MESSAGE_KINDS = (
    *("commit", "commit", "commit-later", "commit-twice"),
    *("rollback", "rollback-twice"),
    *("checked-commit", "checked-rollback", "checked-late", "mute"),
)
"""The transaction kinds, which are used in rotation.

- `-twice`: the producer repeats its decision and then sends the opposite one. Neither request may
  have any effect.
- `-later`: the message is also delayed.
- `checked-late`: the producer responds only to the second check.
- `mute`: the producer never responds to checks.
"""


@define(eq=False, kw_only=True)
class TransactionWorkload:
    """The producer, which also responds to transaction checks."""

    attempts: SingleAttemptClient
    checks: trio.MemoryReceiveChannel[Frame]
    """The transaction check requests from brokers, queued by `enqueue_check`."""
    _check_counts: dict[str, int] = field(factory=dict)

    async def produce(self, stopped: trio.Event) -> None:
        """Send half messages and resolve each according to its kind, until `stopped` is set."""
        for number in count():
            if stopped.is_set():
                return
            await self._run_transaction(number)
            await trio.sleep(SEND_INTERVAL_S)

    async def respond_to_checks(self) -> None:
        """Respond to transaction checks until cancelled."""
        async with trio.open_nursery() as nursery:
            async for frame in self.checks:
                nursery.start_soon(self._respond_to_check, frame)

    async def _run_transaction(self, number: int) -> None:
        kind = MESSAGE_KINDS[number % len(MESSAGE_KINDS)]
        brokers = self.attempts.brokers
        broker = brokers[number % len(brokers)]
        value = f"{kind}-{number:06d}"
        properties = {props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: GROUP}
        if kind == "commit-later":
            properties[props.DELAY] = "1"
        attempt = await self.attempts.send(
            TOPIC,
            broker,
            number % QUEUES,
            value,
            sys_flag=TRANSACTION_PREPARED,
            producer_group=GROUP,
            properties=properties,
        )
        if attempt.reply is None or kind.startswith(("checked", "mute")):
            return
        half = attempt.reply.header
        commit = kind.startswith("commit")
        decisions = (commit, commit, not commit) if kind.endswith("twice") else (commit,)
        for decision in decisions:
            outcome = await self._end(
                value,
                broker,
                half.queue_offset,
                parse_offset_message_id(half.msg_id)[2],
                commit=decision,
                by_check=False,
            )
            if outcome is not Outcome.DONE:
                # Let a transaction check resolve the transaction. If the producer continued, the
                # opposite decision might take effect first.
                return

    async def _respond_to_check(self, frame: Frame) -> None:
        check = decode(CheckTransactionState, frame.fields)
        half = decode_record(frame.body)
        value = half.body.decode()
        number = int(half.property(props.TRANSACTION_CHECK_TIMES) or 0)
        age_ms = now_ms() - half.store_timestamp_ms
        self.attempts.recorder.add(Checked(value=value, number=number, age_ms=age_ms))
        self._check_counts[value] = check_count = self._check_counts.get(value, 0) + 1
        if value.startswith("mute") or (value.startswith("checked-late") and check_count == 1):
            return
        assert check.broker_name is not None
        await self._end(
            value,
            check.broker_name,
            check.tran_state_table_offset,
            check.commit_log_offset,
            commit="rollback" not in value,
            by_check=True,
        )

    async def _end(
        self,
        value: str,
        broker: str,
        queue_offset: int,
        position: int,
        *,
        commit: bool,
        by_check: bool,
    ) -> Outcome:
        request = EndTransaction(
            producer_group=GROUP,
            tran_state_table_offset=queue_offset,
            commit_log_offset=position,
            commit_or_rollback=COMMIT if commit else ROLLBACK,
            from_transaction_check=by_check,
            broker_name=broker,
        )
        attempt = await self.attempts.call(TOPIC, broker, request)
        self.attempts.recorder.add(
            Ended(value=value, commit=commit, by_check=by_check, outcome=attempt.outcome)
        )
        return attempt.outcome


def enqueue_check(
    checks: trio.MemorySendChannel[Frame], _connection: Connection, frame: Frame
) -> None:
    """Handle a request from a broker by queueing it if it is a transaction check."""
    if frame.code == CheckTransactionState.code:
        checks.send_nowait(frame)
