"""Tests that every request that changes a quota needs Update on the cluster."""

from functools import partial

import pytest

from dledger_py.remoting.commands.groups import (
    CreateGroup,
    CreateGroups,
    DeleteGroup,
    GroupConfig,
    GroupConfigs,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.commands.topics import (
    CreateTopic,
    CreateTopics,
    DeleteTopic,
    TopicConfig,
    TopicConfigs,
)
from dledger_py.remoting.wire.codes import ResponseCode as Code
from tests.access.users import user
from tests.broker.pop.pop_harness import GROUP
from tests.broker.quotas.quota_requests import limit

RATE = "quota.messages.per.second"
TEAM = ("Allow Create,Update,Delete Topic:*", "Allow Create,Update,Delete Group:*")


def update_topic(attributes):
    text = ",".join(f"{key}={value}" if value else key for key, value in attributes.items())
    return CreateTopic(
        topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6, attributes=text
    ), b""


def update_topics(attributes, field="topic_config_list"):
    config = TopicConfig(topic_name="orders", attributes=attributes)
    return CreateTopics(), encode_body(TopicConfigs(**{field: (config,)}))


def update_group(attributes):
    return CreateGroup(), encode_body(GroupConfig(group_name=GROUP, attributes=attributes))


def update_groups(attributes, field="group_config_list"):
    config = GroupConfig(group_name=GROUP, attributes=attributes)
    return CreateGroups(), encode_body(GroupConfigs(**{field: (config,)}))


UPDATES = {
    "topic": update_topic,
    "topics": update_topics,
    "dry run of topics": partial(update_topics, field="check_only"),
    "group": update_group,
    "groups": update_groups,
    "dry run of groups": partial(update_groups, field="check_only"),
}
CHANGES = {
    "remove": {f"-{RATE}": ""},
    "raise": {f"+{RATE}": "6"},
    "add": {"+quota.bytes.per.second": "9"},
}
REQUESTS = {
    f"{change} with {update}": UPDATES[update](CHANGES[change])
    for update in UPDATES
    for change in CHANGES
} | {
    "delete the topic": (DeleteTopic(topic="orders"), b""),
    "delete the group": (DeleteGroup(group_name=GROUP), b""),
    "delete the group and its offsets": (DeleteGroup(group_name=GROUP, clean_offset=True), b""),
}


def quotas(broker):
    return {key.name: tuple(quota) for key, quota in broker.context.quotas.budgets.quotas()}


@pytest.fixture
def team(broker):
    limit(broker, "topic", "orders", messages=5)
    limit(broker, "group", GROUP, messages=5)
    return user(broker, *TEAM)


@pytest.mark.parametrize("name", REQUESTS)
def test_changing_a_quota_needs_update_on_the_cluster(broker, team, name):
    answer = broker.ask(*REQUESTS[name], by=team)
    assert Code.NO_PERMISSION == answer.code
    assert "cannot change or remove the quota of" in answer.remark
    assert {"orders": (5, 0), GROUP: (5, 0)} == quotas(broker)
    operator = user(broker, *TEAM, "Allow Update Cluster:*", name="operator")
    assert 0 == broker.ask(*REQUESTS[name], by=operator).code


@pytest.mark.parametrize("update", UPDATES)
@pytest.mark.parametrize("attributes", [{}, {f"+{RATE}": "5"}], ids=["omitted", "repeated"])
def test_an_update_that_leaves_the_quota_alone_keeps_it(broker, team, update, attributes):
    assert 0 == broker.ask(*UPDATES[update](attributes), by=team).code
    assert {"orders": (5, 0), GROUP: (5, 0)} == quotas(broker)


def test_a_topic_without_a_quota_can_be_deleted(broker, team):
    assert 0 == broker.ask(DeleteTopic(topic="free"), by=team).code


def test_an_update_cannot_undo_a_change_that_is_in_flight(broker, team):
    broker.put(SetQuota(kind="group", name=GROUP, direction="receive", messages_per_second=1))
    assert Code.NO_PERMISSION == broker.ask(*update_group({}), by=team).code
    assert 0 == broker.ask(*update_group({}), by=team).code
    assert (1, 0) == quotas(broker)[GROUP]
