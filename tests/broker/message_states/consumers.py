"""One consumer of each kind, with the same interface, and the requests for message states."""

from collections import Counter
from typing import Any, NamedTuple

from attrs import define, field

from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.remoting.commands.job_lists import GetJob, JobRow, JobRows, ListJobs
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.message_states import (
    GetMessageCounts,
    GetRecordStates,
    MessageCounts,
    RecordPlace,
    RecordPlaces,
    RecordState,
    RecordStates,
)
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.pop.ordering_harness import LITE_GROUP, PARENT, OrderingHarness
from tests.broker.pop.pop_harness import GROUP

LEASE_MS = 20_000
RETRY_MS, RETRY_LEVEL = 30_000, 4


class Delivery(NamedTuple):
    body: bytes
    handle: Any
    position: int | None

    @property
    def error(self) -> str | None:
        return f"{self.body.decode()} has failed" if self.body else None


@define
class PopConsumer:
    """Pops from `orders`. The first letter of a body is its message group."""

    harness: OrderingHarness
    options: dict[str, Any] = field(factory=dict)
    group: str = GROUP
    topic: str = "orders"
    key_property: str = props.SHARDING_KEY
    has_leases: bool = True

    def send(self, body: bytes, delay_ms: int = 0) -> None:
        delay = {"TIMER_DELAY_MS": str(delay_ms)} if delay_ms else {}
        frame = self.harness.send_with(self.topic, body, {self.key_property: chr(body[0])} | delay)
        assert 0 == frame.code, frame.remark

    def receive(self, most: int) -> list[Delivery]:
        got = self.harness.pop(
            max_msg_nums=most, invisible_time=LEASE_MS, init_mode=0, **self.options
        )
        positions = (record.physical_offset for record in got.records)
        return list(map(Delivery, got.bodies, got.handles, positions, strict=True))

    def ack(self, delivery: Delivery) -> None:
        assert 0 == self.harness.ack(delivery.handle)

    def fail(self, delivery: Delivery) -> None:
        how = {"retry": True, "reason": delivery.error}
        assert 0 == self.harness.change(delivery.handle, RETRY_MS, **how).code

    def reject(self, delivery: Delivery) -> None:
        self._send_back(delivery, level=-1)

    def wait(self, ms: int) -> None:
        """Advance the clocks in steps, as retries start at the step after their delay."""
        for step_ms in (*[1000] * (ms // 1000), 0):
            self.harness.advance(step_ms)
            advance_clock(self.harness)

    def _send_back(self, delivery: Delivery, level: int) -> None:
        request = SendBack(
            offset=delivery.position, group=self.group, delay_level=level, reason=delivery.error
        )
        assert 0 == self.harness.answer(request).code
        self.ack(delivery)


@define
class LiteConsumer(PopConsumer):
    """Pops from lite topics. The first letter of a body is its lite topic."""

    group: str = LITE_GROUP
    topic: str = PARENT
    key_property: str = props.LITE_TOPIC

    def __attrs_post_init__(self) -> None:
        self.harness.with_lite(sub_wildcard="true").subscribe("x", *"abcd")

    def receive(self, most: int) -> list[Delivery]:
        self.harness.subscribe("x", *"abcd")
        self.harness.run_paused()
        got = self.harness.pop_lite("x", max_msg_num=most, invisible_time=LEASE_MS)
        return [Delivery(delivery.body, delivery, None) for delivery in got]

    def ack(self, delivery: Delivery) -> None:
        self.harness.ack_lite(delivery.handle)

    def fail(self, delivery: Delivery) -> None:
        how = {"retry": True, "reason": delivery.error}
        assert 0 == self.harness.change_lite(delivery.handle, RETRY_MS, **how).code


@define
class PullConsumer(PopConsumer):
    """Pulls from `orders` and its retry topic, and commits after each message."""

    has_leases: bool = False
    _offsets: Counter[str] = field(factory=Counter)

    def receive(self, most: int) -> list[Delivery]:
        for topic in (names.retry_topic_name(GROUP), "orders"):
            pull = PullMessage(
                consumer_group=GROUP,
                topic=topic,
                queue_id=0,
                queue_offset=self._offsets[topic],
                max_msg_nums=most,
                sys_flag=CARRIES_SUBSCRIPTION,
                subscription="*",
            )
            if (frame := self.harness.answer(pull)).code == 0:
                records = decode_records(frame.body)
                self._offsets[topic] += len(records)
                return [
                    Delivery(r.body, (topic, r.queue_offset), r.physical_offset) for r in records
                ]
        return []

    def ack(self, delivery: Delivery) -> None:
        topic, offset = delivery.handle
        commit = UpdateConsumerOffset(
            consumer_group=GROUP, topic=topic, queue_id=0, commit_offset=offset + 1
        )
        assert 0 == self.harness.answer(commit).code

    def fail(self, delivery: Delivery) -> None:
        self._send_back(delivery, RETRY_LEVEL)


KINDS = {
    "pull": PullConsumer,
    "pop": PopConsumer,
    "fair": lambda harness: PopConsumer(harness, {"fair": True}),
    "ordered": lambda harness: PopConsumer(harness, {"order": True}),
    "keyed": lambda harness: PopConsumer(harness, {"order": True, "by_message_group": True}),
    "lite": LiteConsumer,
}


async def counts_of(harness: OrderingHarness, group: str | None = GROUP, **how) -> MessageCounts:
    response = await harness.ask_async(GetMessageCounts(consumer_group=group, **how))
    return decode_body(MessageCounts, response.body)


async def job_page(harness, state: str, group: str = GROUP, by=None, **how) -> JobRows:
    request = ListJobs(consumer_group=group, state=state, **({"limit": 100} | how))
    return decode_body(JobRows, (await harness.ask_async(request, by=by)).body)


async def all_jobs(harness, state: str, group: str = GROUP, **how) -> list[JobRow]:
    """Return the rows of all pages."""
    page = await job_page(harness, state, group, **how)
    rows = list(page.rows)
    while page.cursor is not None:
        page = await job_page(harness, state, group, **(how | {"cursor": page.cursor}))
        rows += page.rows
    return rows


async def get_job(harness, job_id: str, group: str = GROUP, by=None) -> JobRow | None:
    response = await harness.ask_async(GetJob(consumer_group=group, job_id=job_id), by=by)
    return response.header.row and decode_body(JobRow, response.header.row.encode())


async def record_state(
    consumer: PopConsumer, topic: str, queue_id: int, offset: int
) -> RecordState:
    request = GetRecordStates(consumer_group=consumer.group, topic=consumer.topic)
    body = encode_body(
        RecordPlaces(records=(RecordPlace(topic=topic, queue_id=queue_id, offset=offset),))
    )
    response = await consumer.harness.ask_async(request, body)
    return decode_body(RecordStates, response.body).states[0]


async def record_states(consumer: PopConsumer) -> Counter[str]:
    """Request the state of every record that may concern the consumer, and count the states."""
    group, queues = consumer.group, consumer.harness.machine.queues
    copies = names.retry_topic_name(group), names.pop_retry_topic_name(group, consumer.topic)
    states = Counter()
    for topic in (consumer.topic, *copies, names.dead_letter_topic_name(group), *DELAY_TOPICS):
        for queue_id, end in queues.ends(topic).items():
            for offset in range(end):
                states[(await record_state(consumer, topic, queue_id, offset)).state.key] += 1
    return states
