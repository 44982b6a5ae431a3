"""Tests that a team's requests neither depend on a shared group nor reach another team's data."""

import pytest

from dledger_py.access.guard import AccessDenied
from dledger_py.remoting.commands.assignments import RequestMode, SetRequestMode
from dledger_py.remoting.commands.groups import (
    CreateGroup,
    CreateGroups,
    GetGroup,
    GroupConfig,
    GroupConfigs,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pop import PollingInfo
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, COMMITS_OFFSET
from dledger_py.remoting.commands.resets import CloneOffsets
from dledger_py.remoting.commands.topics import GetTopic
from tests.access import payroll
from tests.access.payroll import DEAD, bodies, send
from tests.access.users import user
from tests.broker.harness import header
from tests.broker.pop.pop_harness import pop

SHARED = "DEFAULT_CONSUMER"
OWN = ("Allow All Topic:orders", "Allow All Group:shop*")


@pytest.fixture
def broker(tmp_path):
    return payroll.guarded_broker(tmp_path)


def is_denied(answer):
    return answer.code == AccessDenied.code and "access denied" in answer.remark


def put_group(broker, name, by=None, **settings):
    return broker.ask(CreateGroup(), encode_body(GroupConfig(group_name=name, **settings)), by=by)


def read(broker, by, topic, **fields):
    return payroll.pull(broker, by, topic, group=SHARED, without_group="true", **fields)


def commit(broker, group, topic):
    request = UpdateConsumerOffset(consumer_group=group, topic=topic, queue_id=0, commit_offset=1)
    assert 0 == broker.ask(request).code


@pytest.mark.parametrize("action", ["Sub", "Get"])
def test_a_pull_without_a_group_ignores_the_shared_group_and_commits_nothing(broker, action):
    send(broker, "orders")
    assert 0 == put_group(broker, SHARED, consume_enable=False).code
    shop, groups = user(broker, f"Allow {action} Topic:orders"), set(broker.machine.groups.names())

    flags = CARRIES_SUBSCRIPTION | COMMITS_OFFSET
    assert ["order"] == bodies(read(broker, shop, "orders", sys_flag=flags, commit_offset=1))
    assert not broker.context.offset_commits.pending
    broker.advance(10_000)
    assert not list(broker.machine.offsets.groups_of("orders"))
    assert groups == set(broker.machine.groups.names())
    assert is_denied(read(broker, shop, "Payroll"))
    assert is_denied(payroll.pull(broker, shop, "orders", group=SHARED))


def test_a_pull_without_a_group_returns_only_the_messages_that_a_lookup_would(broker):
    for topic in ("Payroll", "orders"):
        payroll.send_back(broker, send(broker, topic), -1)
    monitor = user(broker, "Allow Get *", "Deny Sub Topic:Payroll")

    assert ["order"] == bodies(read(broker, monitor, DEAD))
    assert is_denied(read(broker, monitor, "Payroll"))


@pytest.mark.parametrize("name", [SHARED, "TOOLS_CONSUMER", "CID_RMQ_SYS_TRANS"])
def test_changing_a_system_group_needs_update_on_the_cluster(broker, name):
    disabled = GroupConfig(group_name=name, consume_enable=False)
    changes = [
        (CreateGroup(), disabled),
        (CreateGroups(), GroupConfigs(group_config_list=(disabled,))),
        (SetRequestMode(), RequestMode(topic="Payroll", consumer_group=name, mode="POP")),
    ]
    shop = user(broker, "Allow All Group:*")
    operator = user(broker, "Allow All Group:*", "Allow Update Cluster:*", name="operator")

    for request, body in changes:
        assert is_denied(broker.ask(request, encode_body(body), by=shop))
    assert broker.machine.groups.get(name).consume_enable
    for request, body in changes:
        assert 0 == broker.ask(request, encode_body(body), by=operator).code


def test_a_group_can_be_bound_only_to_a_parent_that_the_user_may_read(broker):
    shop = user(broker, *OWN)

    def bind(parent, by):
        return put_group(broker, "shop", by, attributes={"+lite.bind.topic": parent})

    assert is_denied(bind("Payroll", shop))
    assert 0 == bind("orders", shop).code
    assert is_denied(bind("Payroll", shop))
    assert 0 == bind("Payroll", broker.client).code
    assert 0 == put_group(broker, "shop", shop, retry_max_times=3).code  # The binding is kept.


def test_copying_offsets_needs_permissions_on_the_source_and_on_every_topic(broker):
    shop = user(broker, *OWN)
    for group in ("shop-old", "shop-new"):
        broker.beat(group, "orders")
    for group, topic in [("hr", "orders"), ("shop-old", "orders"), ("shop-old", "Payroll")]:
        commit(broker, group, topic)

    def clone(source, topic):
        request = CloneOffsets(src_group=source, dest_group="shop-new", topic=topic, offline=True)
        return broker.ask(request, by=shop)

    for source, topic in [("hr", ""), ("hr", "orders"), ("shop-old", ""), ("shop-old", "Payroll")]:
        assert is_denied(clone(source, topic))
    assert not list(broker.machine.offsets.topics_of("shop-new"))
    assert 0 == clone("shop-old", "orders").code
    assert 1 == broker.machine.offsets.get("shop-new", "orders", 0)


def test_copying_all_offsets_needs_only_get_for_the_retry_topic_of_the_source(broker):
    broker.beat("shop", "orders")
    for topic in ("orders", payroll.RETRY):
        commit(broker, "hr", topic)
    request = CloneOffsets(src_group="hr", dest_group="shop", topic="", offline=True)

    assert 0 == broker.ask(request, by=user(broker, *OWN, "Allow Get Group:hr")).code
    assert {"orders", payroll.RETRY} == set(broker.machine.offsets.topics_of("shop"))


def test_sub_reveals_the_settings_and_waiting_pops_of_no_other_team(broker):
    broker.beat("shop", "orders")
    shop = user(broker, "Allow Sub Topic:orders", "Allow Sub Group:shop")
    broker.ask(pop(consumer_group="hr", topic="orders", queue_id=0, poll_time=10_000))

    def polling(group, topic):
        return PollingInfo(consumer_group=group, topic=topic, queue_id=0)

    for request in (
        *(GetTopic(topic=topic) for topic in ("Payroll", payroll.RETRY, "%RETRY%hr+orders", DEAD)),
        GetGroup(group="hr"),
        polling("hr", "orders"),
        polling("shop", "Payroll"),
    ):
        assert is_denied(broker.ask(request, by=shop)), request
    assert 0 == broker.ask(GetTopic(topic="orders"), by=shop).code
    assert 0 == broker.ask(GetGroup(group="shop"), by=shop).code
    assert 1 == header(PollingInfo, broker.ask(polling("hr", "orders"))).polling_num
    assert 0 == header(PollingInfo, broker.ask(polling("shop", "orders"), by=shop)).polling_num
