"""Each request about lite topics or message groups needs exactly the documented permissions."""

import pytest

from dledger_py.remoting.commands import lite_admin
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.commands.message_groups import BlockedGroups, GetBlockedGroups
from dledger_py.remoting.commands.pop import FROM_FIRST
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from tests.access import payroll
from tests.access.users import user
from tests.broker.pop.ordering_harness import lite_pop
from tests.broker.pop.pop_harness import pop

SUBSCRIPTION = SubscriptionChange(
    action=SubscriptionAction.PARTIAL_ADD, client_id="c", group="g", topic="P"
)
CONSUMES = ("Sub Topic:P", "Sub Group:g")
READS = ("Get Topic:P", "Get Group:g")

CASES = [
    (lite_pop("c", consumer_group="g", topic="P"), CONSUMES),
    (ChangeLiteSubscriptions(), CONSUMES),
    (lite_admin.GetBrokerLiteInfo(), ("Get Cluster:DefaultCluster",)),
    (lite_admin.GetParentTopicInfo(topic="P"), ("Get Topic:P",)),
    (lite_admin.GetLiteTopicInfo(parent_topic="P", lite_topic="a"), ("Get Topic:P",)),
    (lite_admin.GetLiteClientInfo(parent_topic="P", group="g", client_id="c"), READS),
    (lite_admin.GetLiteGroupInfo(group="g", top_k=1), READS),
    (lite_admin.TriggerLiteDispatch(group="g"), ("Update Group:g",)),
    (GetBlockedGroups(consumer_group="g", topic="P"), READS),
    (ResetOffsets(group="g", topic="P", timestamp=0), ("Update Topic:P", "Update Group:g")),
]


@pytest.fixture
def broker(tmp_path):
    broker = payroll.guarded_broker(tmp_path)
    queues = {"read_queue_nums": 1, "write_queue_nums": 1, "perm": 6}
    broker.ask(CreateTopic(topic="P", attributes="+message.type=LITE", **queues))
    config = GroupConfig(group_name="g", attributes={"+lite.bind.topic": "P"})
    broker.ask(CreateGroup(), encode_body(config))
    return broker


async def is_denied(broker, request, by):
    is_subscription = isinstance(request, ChangeLiteSubscriptions)
    body = encode_body(SubscriptionChanges(subscription_set=(SUBSCRIPTION,)))
    try:
        if (waiting := broker.put(request, body if is_subscription else b"", by=by)) is not None:
            code = (await waiting).code
        else:
            broker.end_iteration()
            code = by.answers[-1].code
    except Refused as error:
        code = error.code
    assert code in (0, ResponseCode.POLLING_TIMEOUT, ResponseCode.NO_PERMISSION)
    return code == ResponseCode.NO_PERMISSION


@pytest.mark.parametrize("request_, needed", CASES, ids=[type(case[0]).__name__ for case in CASES])
async def test_the_permissions_are_necessary_and_sufficient(broker, request_, needed):
    assert not await is_denied(
        broker, request_, user(broker, *(f"Allow {line}" for line in needed))
    )
    for number, missing in enumerate(needed):
        lines = [f"Allow {line}" for line in needed if line != missing]
        assert await is_denied(broker, request_, user(broker, *lines, name=f"user{number}"))


async def test_denying_sub_hides_the_names_of_message_groups(broker):
    by = user(broker, "Allow All *", "Deny Sub Topic:P")

    assert await is_denied(broker, GetBlockedGroups(consumer_group="g", topic="P"), by)


async def test_a_message_group_in_a_dead_letter_topic_needs_its_original_topic(broker):
    position = payroll.send(broker, "Payroll", **{props.SHARDING_KEY: "alice"})
    broker.ask(SendBack(offset=position, group="hr", delay_level=-1))
    source = {"consumer_group": "hr", "topic": "%DLQ%hr"}
    broker.ask(pop(**source, order=True, by_message_group=True, init_mode=FROM_FIRST))

    for by, name in ((broker.client, "alice"), (payroll.eve(broker), None)):
        response = await broker.ask_async(GetBlockedGroups(**source), by=by)
        assert [name] == [
            row.message_group for row in decode_body(BlockedGroups, response.body).groups
        ]
