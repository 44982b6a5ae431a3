"""A broker harness with a topic to pop from, and builders for pop consumers' requests."""

from collections.abc import Callable, Sequence
from typing import Any

from attrs import define

from dledger_py.broker.state.topics import Topics
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.assignments import QueryAssignment
from dledger_py.remoting.commands.pop import (
    AckMessage,
    ChangeInvisibleTime,
    Handle,
    Origin,
    PopMessage,
    PopReply,
    decode_handle,
    parse_popped,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import Record, decode_records
from dledger_py.remoting.wire.properties import POP_CK
from dledger_py.remoting.wire.schema import decode
from tests.broker.harness import BROKER, BrokerHarness

GROUP = "shop"
RETRIES = "%RETRY%shop+orders"
INVISIBLE_MS = 60_000


@define(eq=False)
class TwoBrokerGroups:
    """A queue source that pretends a second broker group has one queue of each local topic."""

    topics: Topics

    async def of(self, topic: str) -> Sequence[Queue] | None:
        config = self.topics.get(topic)
        if config is None:
            return None
        local = [Queue(topic, BROKER, queue_id) for queue_id in range(config.read_queues)]
        return [*local, Queue(topic, "broker-b", 0)]


@define(eq=False, slots=False)
class PopHarness(BrokerHarness):
    """A harness for pop tests. `populate` creates the topic `orders` with two queues."""

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self.topic_queues: Any = TwoBrokerGroups(self.machine.topics)
        self.handler_of(QueryAssignment).topic_queues = self.topic_queues

    def end_iteration(self) -> None:
        self.batch.propose()
        self.pop_batch.propose()
        # Applying an entry can wake held pops, which then propose more entries.
        while self.ledger.proposed:
            super().end_iteration()
            self.pop_batch.propose()
        super().end_iteration()

    def advance(self, ms: int) -> None:
        """Advance both clocks by `ms` and run the work that becomes due."""
        self.now_ms += ms
        self.ticks_ms += ms
        self.held_pops.polls.expire(self.ticks_ms)
        self.broker.parts.held_leases.current.start_due()
        self.redelivery.start_due()
        self.end_iteration()

    def populate(self) -> PopHarness:
        self.ask(CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6))
        self.beat(GROUP, "orders")
        return self

    def send(self, *bodies: bytes, queue_id: int = 0, tag: str = "", **fields: Any) -> None:
        text = f"TAGS\x01{tag}\x02" if tag else ""
        for body in bodies:
            self.ask(
                SendMessage(
                    producer_group="p",
                    topic="orders",
                    queue_id=queue_id,
                    properties=fields.get("properties", text),
                ),
                body,
            )

    def pop(self, **how: Any) -> PopResult:
        """Send a pop request, which by default does not wait for messages."""
        by = {name: how.pop(name) for name in ("by", "fields") if name in how}
        frame = self.ask(pop(**how), **by)
        assert frame is not None
        return PopResult(frame, how.get("topic", "orders"))

    def ack(self, handle: Handle, **how: Any) -> int:
        frame = self.ask(ack(handle, **how))
        assert frame is not None
        return frame.code

    def change(self, handle: Handle, ms: int, **how: Any) -> Frame:
        request = ChangeInvisibleTime(
            consumer_group=GROUP,
            topic=handle.real_topic(GROUP, "orders"),
            queue_id=handle.queue_id,
            extra_info=handle.encode(),
            offset=handle.offset,
            invisible_time=ms,
            **how,
        )
        frame = self.ask(request)
        assert frame is not None
        return frame


class PopResult:
    """A pop response, decoded the way clients decode it."""

    def __init__(self, frame: Frame, topic: str = "orders") -> None:
        self.remark = frame.remark
        self._read(frame.code, decode(PopReply, frame.fields), frame.body, topic)

    @classmethod
    def of(cls, code: int, reply: PopReply, body: bytes) -> PopResult:
        """Decode a response that was received over a real connection."""
        got = cls.__new__(cls)
        got.remark = None
        got._read(code, reply, body, "orders")
        return got

    def _read(self, code: int, reply: PopReply, body: bytes, topic: str) -> None:
        self.code, self.reply = code, reply
        self.records: list[Record] = decode_records(body)
        queues = parse_popped(reply)
        assert code != 0 or self.records, "code 0 comes with messages"
        self.handles: list[Handle] = []
        self.counts: list[int] = []
        for record in self.records:
            text = record.property(POP_CK)
            assert topic == record.topic
            if text is not None:
                self.handles.append(decode_handle(text))
                self.counts.append(0)
                continue
            queue = queues[Origin.TOPIC, record.queue_id]
            number = list(queue.offsets).index(record.queue_offset)
            self.counts.append(queue.counts[number] if queue.counts else 0)
            self.handles.append(
                Handle(
                    first_offset=queue.first_offset,
                    pop_ms=self.reply.pop_time,
                    invisible_ms=self.reply.invisible_time,
                    revive_qid=self.reply.revive_qid,
                    origin=queue.origin,
                    broker_name=BROKER,
                    queue_id=record.queue_id,
                    offset=record.queue_offset,
                )
            )

    @property
    def bodies(self) -> list[bytes]:
        return [record.body for record in self.records]

    @property
    def times(self) -> list[int]:
        """The number of times that each message has been redelivered."""
        return [record.reconsume_times for record in self.records]


def pop(**how: Any) -> PopMessage:
    defaults: dict[str, Any] = {
        "consumer_group": GROUP,
        "topic": "orders",
        "queue_id": -1,
        "max_msg_nums": 32,
        "invisible_time": INVISIBLE_MS,
        "poll_time": 0,
    }
    return PopMessage(**(defaults | how))


def ack(handle: Handle, topic: str = "orders", **how: Any) -> AckMessage:
    defaults: dict[str, Any] = {
        "consumer_group": GROUP,
        "topic": handle.real_topic(GROUP, topic),
        "queue_id": handle.queue_id,
        "extra_info": handle.encode(),
        "offset": handle.offset,
    }
    return AckMessage(**(defaults | how))


Wait = Callable[[], Frame | None]


def waiting(harness: PopHarness, **how: Any) -> Wait:
    """Start a long-polling pop on a new connection.

    Return a function that returns the response, or None while the pop is still waiting.
    """
    client = harness.connect()
    assert harness.ask(pop(**({"poll_time": 15_000} | how)), by=client) is None
    return lambda: client.answers[0] if client.answers else None
