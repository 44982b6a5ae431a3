"""Pop consumers, which leave some messages unacknowledged on their first delivery."""

from itertools import count

import trio
from attrs import define

from chaos.checkers.history import Outcome, PopAcknowledged, Popped
from chaos.checkers.pops import GROUP, TOPIC
from chaos.workloads.attempts import SingleAttemptClient, now_ms
from dledger_py.remoting.commands.pop import (
    ANY_QUEUE,
    AckMessage,
    Handle,
    Origin,
    PopMessage,
    PopReply,
    decode_handle,
    parse_popped,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import Record, decode_records

QUEUES = 2
CONSUMERS = 3
SEND_INTERVAL_S = 0.05
RETRY_DELAY_S = 0.05
INVISIBLE_MS = 4_000
"""The invisible time is longer than an election, so that an acknowledgement can still succeed after
a failover.
"""

POLL_TIMEOUT_MS = 500
POP_BATCH_SIZE = 4

MESSAGE_KINDS = ("taken", "taken", "silent", "taken")
"""The message kinds, which are used in rotation. A `silent` message is not acknowledged on
its first delivery.
"""


@define(eq=False, kw_only=True)
class PopWorkload:
    """The producer and the consumers of the pop workload."""

    attempts: SingleAttemptClient

    async def produce(self, stopped: trio.Event) -> None:
        """Send messages until `stopped` is set. Each value specifies how to handle the message."""
        brokers = self.attempts.brokers
        for number in count():
            if stopped.is_set():
                return
            broker = brokers[number % len(brokers)]
            value = f"{MESSAGE_KINDS[number % len(MESSAGE_KINDS)]}-{number:06d}"
            await self.attempts.send(TOPIC, broker, number % QUEUES, value)
            await trio.sleep(SEND_INTERVAL_S)

    async def consume(self) -> None:
        """Run several consumers for each broker group until cancelled."""
        async with trio.open_nursery() as consumers:
            for broker in self.attempts.brokers:
                for _ in range(CONSUMERS):
                    consumers.start_soon(self._pop_forever, broker)

    async def _pop_forever(self, broker: str) -> None:
        while True:
            began_ms = now_ms()
            request = PopMessage(
                consumer_group=GROUP,
                topic=TOPIC,
                queue_id=ANY_QUEUE,
                max_msg_nums=POP_BATCH_SIZE,
                invisible_time=INVISIBLE_MS,
                poll_time=POLL_TIMEOUT_MS,
                born_time=began_ms,
            )
            attempt = await self.attempts.call(
                TOPIC, broker, request, accept=(0, ResponseCode.POLLING_TIMEOUT)
            )
            if attempt.reply is None or attempt.reply.code != ResponseCode.SUCCESS:
                await trio.sleep(0 if attempt.done else RETRY_DELAY_S)
                continue
            for record in decode_records(attempt.reply.body):
                handle = _handle_of(record, attempt.reply.header, broker)
                value = record.body.decode()
                self.attempts.recorder.add(
                    Popped(
                        value=value,
                        began_ms=began_ms,
                        popped_ms=handle.pop_ms,
                        until_ms=handle.pop_ms + handle.invisible_ms,
                        times=record.reconsume_times,
                    )
                )
                if not value.startswith("silent") or record.reconsume_times:
                    await self._acknowledge(value, handle)

    async def _acknowledge(self, value: str, handle: Handle) -> None:
        """Retry the acknowledgement until it succeeds or the invisible time expires."""
        until_ms = handle.pop_ms + handle.invisible_ms
        request = AckMessage(
            consumer_group=GROUP,
            topic=handle.real_topic(GROUP, TOPIC),
            queue_id=handle.queue_id,
            extra_info=handle.encode(),
            offset=handle.offset,
        )
        while now_ms() < until_ms:
            attempt = await self.attempts.call(TOPIC, handle.broker_name, request)
            self.attempts.recorder.add(
                PopAcknowledged(
                    value=value,
                    popped_ms=handle.pop_ms,
                    until_ms=until_ms,
                    at_ms=now_ms(),
                    outcome=attempt.outcome,
                )
            )
            if attempt.outcome is Outcome.DONE:
                return
            await trio.sleep(RETRY_DELAY_S)


def _handle_of(record: Record, reply: PopReply, broker: str) -> Handle:
    """Build the receipt handle in the same way as the clients do."""
    text = record.property(props.POP_CK)
    if text is not None:
        return decode_handle(text)
    queue = parse_popped(reply)[Origin.TOPIC, record.queue_id]
    return Handle(
        first_offset=queue.first_offset,
        pop_ms=reply.pop_time,
        invisible_ms=reply.invisible_time,
        revive_qid=reply.revive_qid,
        origin=queue.origin,
        broker_name=broker,
        queue_id=record.queue_id,
        offset=record.queue_offset,
    )
