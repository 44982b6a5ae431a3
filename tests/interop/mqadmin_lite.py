"""The mqadmin steps for lite topics and group attributes, which need mqadmin 5.5.0."""

from mqadmin import Step, step
from security import Access

from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire.properties import encode


async def _send_and_subscribe(access: Access, leader: str) -> None:
    """Send three messages to `alice` and one to `bob`, and subscribe a client to both."""
    change = SubscriptionChange(
        action=SubscriptionAction.PARTIAL_ADD,
        client_id="phone",
        group="devices",
        topic="chats",
        lite_topic_set=("alice", "bob"),
    )
    async with access.open_connection(leader) as connection:
        for name in ("bob", "alice", "alice", "alice"):
            properties = encode({"__LITE_TOPIC": name})
            request = SendMessage(
                producer_group="interop-tool", topic="chats", queue_id=0, properties=properties
            )
            await connection.call(request, b"hello")
        body = encode_body(SubscriptionChanges(subscription_set=(change,)))
        await connection.call(ChangeLiteSubscriptions(), body)


UPDATE_GROUP = "updateSubGroup -c DefaultCluster -g devices --attributes"
UPDATED = r"^create subscription group to {routed} success"

LITE_STEPS = (
    step(
        "updateTopic -c DefaultCluster -t chats -a +message.type=LITE,+lite.topic.expiration=60",
        r"^create topic to {routed} success",
    ),
    step(f"{UPDATE_GROUP} +lite.bind.topic=chats,+lite.sub.model=Exclusive", UPDATED),
    step(f"{UPDATE_GROUP} +lite.sub.client.quota=5,-lite.sub.model", UPDATED),
    step(
        "getConsumerConfig -g devices",
        r"^attributes += (?!.*lite.sub.model)(?=.*lite.bind.topic=chats).*client.quota=5",
    ),
    step(f"{UPDATE_GROUP} +priority.factor=101", r"CODE: 1 .*expected 0 to 100"),
    step(f"{UPDATE_GROUP} +colour=red", r"CODE: 1 .*unknown attribute 'colour'"),
    Step(
        "getBrokerLiteInfo -c DefaultCluster -d",
        (
            r"^{routed} +\S+ +2000000 +2 +2 ",
            r'^Topic Meta: {{"chats":60}}$',
            r'^Group Meta: {{"chats":\["devices"\]}}$',
        ),
        prepare=_send_and_subscribe,
    ),
    step("getBrokerLiteInfo -b {follower}", r"^{follower} +\S+ +2000000 +2 +2 ", eventually=True),
    step("getParentTopicInfo -p chats", r"^broker-a +60 +2 +2 +\[devices\]", eventually=True),
    step(
        "getLiteTopicInfo -p chats -l alice -s",
        r"^broker-a +0 +3 +20\S+ \S+ +true +1 *$",
        r"^\[phone@devices\]$",
    ),
    step(
        "getLiteClientInfo -p chats -g devices -c phone -s",
        r"^broker-a +2 ",
        r"^Lite Topics: \[(?=.*alice).*bob",
    ),
    step(
        "getLiteGroupInfo -p chats -g devices",
        r"^Total Lag Count: 4$",
        r"^1 +alice +3 ",
        r"^2 +bob +1 ",
    ),
    step("getLiteGroupInfo -p chats -g devices -l alice", r"^Total Lag Count: 3$"),
    step("triggerLiteDispatch -p chats -g devices", r"^broker-a +dispatched"),
    step("getParentTopicInfo -p orders", r"^\[broker-a\] error"),
)
