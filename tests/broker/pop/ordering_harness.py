"""A pop harness with helpers for message groups, priorities and lite topics."""

from typing import Any, NamedTuple

from attrs import define

from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.rule_changes import RuleChanges
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    OffsetOption,
    PopLiteMessage,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
    parse_lite_order_counts,
    split_lite_queue_name,
)
from dledger_py.remoting.commands.pop import IN_ORDER, AckMessage, ChangeInvisibleTime, PopReply
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import decode_records
from dledger_py.remoting.wire.schema import decode
from tests.broker.harness import BROKER
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopHarness, PopResult
from tests.broker.state.contents import state_digest

PARENT = "sessions"
LITE_GROUP = "agents"


class LiteDelivery(NamedTuple):
    name: str
    offset: int
    body: bytes
    failures: int
    handle: str


@define(eq=False, slots=False)
class OrderingHarness(PopHarness):
    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()

        async def commit(payload: bytes) -> None:
            self.ledger.apply(payload)

        self.ledger.commit = commit

    def answer(self, request: Any, body: bytes = b"", **how: Any) -> Frame:
        frame = self.ask(request, body, **how)
        assert frame is not None
        return frame

    def set_attributes(self, attributes: dict[str, str], group: str = GROUP) -> Frame:
        config = GroupConfig(group_name=group, attributes=attributes)
        return self.answer(CreateGroup(), encode_body(config))

    def create_topic(self, name: str, attributes: str, queues: int = 2) -> Frame:
        request = CreateTopic(
            topic=name,
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=6,
            attributes=attributes,
        )
        return self.answer(request)

    def send_with(self, topic: str, body: bytes, properties: dict[str, str]) -> Frame:
        text = props.encode(properties)
        request = SendMessage(producer_group="p", topic=topic, queue_id=0, properties=text)
        return self.answer(request, body)

    def apply(self, command: Any) -> Any:
        reply = self.ledger.apply(encode_command(command))
        self.end_iteration()
        return reply

    def trim(self, topic: str, first_offset: int) -> None:
        """Trim queue 0 of a topic, or the lite index."""
        starts = ((topic, 0, first_offset),)
        # TrimLog needs no plan, but is declined once a reset has counted as a change of the rules.
        self.machine.archive.rules_version, self.machine.archive.rule_changes = 0, RuleChanges()
        self.apply(TrimLog(stamped_ms=self.now_ms, index=0, position=0, queues=starts))

    def restore_own_snapshot(self) -> None:
        """Replace the state with its snapshot, which must not change anything."""
        point = AppliedPoint(index=1, term=1, position=1)
        restored, _point = restore_snapshot(encode_snapshot(self.machine, point))
        assert state_digest(restored) == state_digest(self.machine)
        assert restored.pops == self.machine.pops
        self.machine.replace_with(restored)

    def run_paused(self) -> None:
        """Finish the paused searches and the scans of wildcard groups."""
        while self.held_pops.resume_one():
            self.end_iteration()

    # --- message groups --------------------------------------------------------------------------

    def send_keyed(self, text: str) -> None:
        """Send one message for each word, such as `a1`. The first letter is the message group."""
        for word in text.split():
            group = {} if word[0] == "-" else {props.SHARDING_KEY: word[0]}
            assert self.send_with("orders", word.encode(), group).code == 0

    def pop_keyed(self, count: int = 32, **how: Any) -> PopResult:
        return self.pop(order=True, by_message_group=True, max_msg_nums=count, **how)

    # --- lite topics -----------------------------------------------------------------------------

    def with_lite(self, **attributes: str) -> OrderingHarness:
        """Create the parent and a bound group. `sub_model` stands for `lite.sub.model`."""
        assert self.create_topic(PARENT, "+message.type=LITE").code == 0
        changes = {f"+lite.{key.replace('_', '.')}": value for key, value in attributes.items()}
        assert self.set_attributes({"+lite.bind.topic": PARENT} | changes, LITE_GROUP).code == 0
        return self

    def send_lite(self, text: str) -> None:
        """Send one message for each word, such as `a1`. The first letter is the lite topic."""
        for word in text.split():
            frame = self.send_with(PARENT, word.encode(), {props.LITE_TOPIC: word[0]})
            assert frame.code == 0, frame.remark

    def subscribe(
        self,
        client: str,
        *names: str,
        action: SubscriptionAction = SubscriptionAction.PARTIAL_ADD,
        option: OffsetOption | None = None,
        group: str = LITE_GROUP,
        **how: Any,
    ) -> Frame:
        body = lite_change(client, *names, action=action, offset_option=option, group=group)
        return self.answer(ChangeLiteSubscriptions(), body, **how)

    def pop_lite(self, client: str, **how: Any) -> list[LiteDelivery]:
        return lite_deliveries(self.answer(lite_pop(client, **how)))

    def ack_lite(self, *deliveries: LiteDelivery) -> None:
        for delivery in deliveries:
            assert self.answer(lite_ack(delivery)).code == 0

    def change_lite(self, delivery: LiteDelivery, ms: int, **how: Any) -> Frame:
        return self.answer(ChangeInvisibleTime(**_location(delivery), invisible_time=ms, **how))

    def consume_lite(self, client: str, **how: Any) -> list[bytes]:
        """Pop and acknowledge until nothing is left."""
        bodies = []
        while deliveries := self.pop_lite(client, **how):
            self.ack_lite(*deliveries)
            bodies += [delivery.body for delivery in deliveries]
        return bodies


def lite_change(client: str, *names: str, **how: Any) -> bytes:
    defaults: dict[str, Any] = {"action": SubscriptionAction.PARTIAL_ADD, "group": LITE_GROUP}
    change = SubscriptionChange(
        client_id=client, topic=PARENT, lite_topic_set=names, **(defaults | how)
    )
    return encode_body(SubscriptionChanges(subscription_set=(change,)))


def lite_pop(client: str, **how: Any) -> PopLiteMessage:
    defaults: dict[str, Any] = {
        "client_id": client,
        "consumer_group": LITE_GROUP,
        "topic": PARENT,
        "max_msg_num": 32,
        "invisible_time": INVISIBLE_MS,
        "poll_time": 0,
    }
    return PopLiteMessage(**(defaults | how))


def lite_ack(delivery: LiteDelivery) -> AckMessage:
    return AckMessage(**_location(delivery))


def lite_deliveries(frame: Frame) -> list[LiteDelivery]:
    """Decode the response to a lite pop in the same way as Apache's Java client."""
    assert frame.code in (0, 210), frame.remark
    reply, records = decode(PopReply, frame.fields), decode_records(frame.body)
    counts = parse_lite_order_counts(reply.order_count_info, len(records))
    deliveries = []
    for record, failures in zip(records, counts, strict=True):
        _parent, name = split_lite_queue_name(record.property(props.MULTI_DISPATCH))
        offset = int(record.property(props.MULTI_QUEUE_OFFSET))
        handle = f"0 {reply.pop_time} {reply.invisible_time} {IN_ORDER} 0 {BROKER} 0 {offset}"
        deliveries.append(LiteDelivery(name, offset, record.body, failures, handle))
    return deliveries


def _location(delivery: LiteDelivery) -> dict[str, Any]:
    return {
        "consumer_group": LITE_GROUP,
        "topic": PARENT,
        "queue_id": 0,
        "extra_info": delivery.handle,
        "offset": delivery.offset,
        "lite_topic": delivery.name,
    }
