"""Simulated pop consumers that acknowledge, fail or suspend each message.

The consumers check invariant W13: a message's count of failed attempts never exceeds the number of
actual failures. If a pop's response is lost, the pop may count as a failed attempt. Each lost
response therefore raises the bound by one.
"""

from collections import Counter
from collections.abc import Callable
from random import Random

import trio
from attrs import define, field, frozen

from chaos.sim.nodes.clients import RETRY_DELAY_S, TOPIC, Clients
from chaos.sim.nodes.event_log import Violation
from dledger_py.client.transport.connection import Connection, Reply
from dledger_py.remoting.commands.pop import (
    ANY_QUEUE,
    AckMessage,
    ChangeInvisibleTime,
    Handle,
    PopMessage,
    PopReply,
    parse_popped,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import Record, decode_records

INVISIBLE_MS = 3_000
REDELIVERY_DELAY_MS = 1_000  # Long enough for snapshots and restarts to occur in the meantime.
ACCEPTED_CODES = (ResponseCode.SUCCESS, ResponseCode.POLLING_TIMEOUT)


@frozen(kw_only=True)
class Delivery:
    """A popped message, with its failed attempts and the deaths of its consumers."""

    name: str
    attempts: int
    deaths: int
    group: str = field(repr=False)
    handle: Handle = field(repr=Handle.encode)

    def acknowledgement(self) -> AckMessage:
        return AckMessage(
            consumer_group=self.group,
            topic=self.handle.real_topic(self.group, TOPIC),
            queue_id=self.handle.queue_id,
            extra_info=self.handle.encode(),
            offset=self.handle.offset,
        )

    def change(
        self, invisible_ms: int, *, suspend: bool = False, retry: bool | None = None
    ) -> ChangeInvisibleTime:
        ack = self.acknowledgement()
        return ChangeInvisibleTime(
            consumer_group=ack.consumer_group,
            topic=ack.topic,
            queue_id=ack.queue_id,
            extra_info=ack.extra_info,
            offset=ack.offset,
            invisible_time=invisible_ms,
            suspend=suspend,
            retry=retry,
            reason=f"offset {ack.offset} was returned" if ack.offset % 2 else None,
        )


@define(eq=False)
class PopClient:
    """The only consumer in its consumer group. It runs in the same process as `clients`."""

    clients: Clients
    members: tuple[str, ...]
    random: Random
    ordered: bool
    fail: Callable[[Violation], None]
    suspended: int = 0
    _lost_pops: int = 0
    _failures: Counter[str] = field(factory=Counter)
    """An upper bound on each message's failed attempts. Suspended and skipped deliveries are
    excluded.
    """

    @property
    def group(self) -> str:
        return "sim-pops-ordered" if self.ordered else "sim-pops"

    async def run(self) -> None:
        await self.clients.keep_trying(self._pop_until_stopped, self.members, self.random)

    async def _pop_until_stopped(self, connection: Connection) -> None:
        while not self.clients.stopped:
            await self._pop(connection)

    async def _pop(self, connection: Connection) -> None:
        """Pop once, check each message's attempt count, and acknowledge, fail or suspend it."""
        request = PopMessage(
            consumer_group=self.group,
            topic=TOPIC,
            queue_id=ANY_QUEUE,
            max_msg_nums=4,
            invisible_time=INVISIBLE_MS,
            poll_time=1_000,
            order=self.ordered,
        )
        self._lost_pops += 1
        reply = await connection.call(request, accept=ACCEPTED_CODES)
        self._lost_pops -= 1
        deliveries = deliveries_of(reply, self.group)
        for delivery in deliveries:
            name, attempts = delivery.name, delivery.attempts
            attempts_max = self._failures[name] + self._lost_pops
            if attempts > attempts_max:
                self.fail(
                    Violation(
                        f"W13: {name} has {attempts} failed attempts in {self.group} (expected "
                        f"at most {attempts_max})"
                    )
                )
            self._failures[name] += 1
        await self._complete(connection, deliveries)
        if not deliveries:
            await trio.sleep(RETRY_DELAY_S)

    async def _complete(self, connection: Connection, deliveries: list[Delivery]) -> None:
        stopped_queues: set[int] = set()
        for delivery in deliveries:
            name, handle = delivery.name, delivery.handle
            if self.ordered and handle.queue_id in stopped_queues:
                # Once a message fails, the consumer skips the remaining messages.
                self._failures[name] -= 1
                await connection.call(delivery.change(REDELIVERY_DELAY_MS))
                continue
            outcome = self.random.choice(("ack", "ack", "fail", "suspend"))
            if outcome == "ack":
                await connection.call(delivery.acknowledgement())
                continue
            stopped_queues.add(handle.queue_id)
            await connection.call(
                delivery.change(REDELIVERY_DELAY_MS, suspend=outcome == "suspend")
            )
            if outcome == "suspend":
                self._failures[name] -= 1
                self.suspended += 1


def deliveries_of(reply: Reply[PopReply], group: str) -> list[Delivery]:
    """Return the messages in the response to a pop."""
    header = reply.header
    locations = [
        (queue, offset, count)
        for queue in parse_popped(header).values()
        for offset, count in zip(queue.offsets, queue.counts, strict=True)
    ]
    return [
        Delivery(
            name=_name_of(record),
            attempts=count + record.reconsume_times,
            deaths=int(record.property(props.CONSUMER_DEATHS) or 0),
            group=group,
            handle=Handle(
                first_offset=queue.first_offset,
                pop_ms=header.pop_time,
                invisible_ms=header.invisible_time,
                revive_qid=header.revive_qid,
                origin=queue.origin,
                broker_name="sim",
                queue_id=queue.queue_id,
                offset=offset,
            ),
        )
        for record, (queue, offset, count) in zip(
            decode_records(reply.body), locations, strict=True
        )
    ]


def _name_of(record: Record) -> str:
    """Return the log position of the original message, which is the same on all members.

    The rest of the message id is a broker address, which differs between members.
    """
    return (record.property(props.ORIGIN_MESSAGE_ID) or record.offset_message_id)[-16:]
