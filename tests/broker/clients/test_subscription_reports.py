"""Tests that the leader records the subscriptions that only a follower has seen."""

import pytest

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.broker.clients import subscription_reports
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import Unsubscribe
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup
from dledger_py.broker.state.readers import readers_of
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, DeleteAcl, UserInfo
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.shared_clients import (
    ReportedSubscription,
    ReportSubscriptions,
    SubscriptionReport,
)
from tests.access.acls import acl
from tests.broker.archive.archive_harness import ArchiveHarness
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import PATIENCE_S

TOPIC = "orders"


@pytest.fixture
def only_after_elections(monkeypatch):
    monkeypatch.setattr(subscription_reports, "INTERVAL_MAX_S", 10 * PATIENCE_S)


async def visit(group, member, name, **how):
    """Start and stop a consumer that only this member sees."""
    data = ConsumerData(group_name=name, subscription_data_set=(SubscriptionData(topic=TOPIC),))
    heartbeat = encode_heartbeat(HeartbeatData(client_id="c1", consumer_data_set=(data,)))
    async with dial(member, **how) as consumer:
        await consumer.call(Heartbeat(), heartbeat, timeout_s=PATIENCE_S)
    await group.wait_until(lambda: not member.broker.context.client_table.consumer_group(name))


async def start(group, **how):
    """Start the members, create the topic, and return the leader and the followers."""
    await group.start()
    await group.wait_initialised()
    leader = await group.wait_leader()
    async with dial(leader, **how) as producer:
        await send(producer, TOPIC)
    return leader, *await group.wait_followers()


def remembered(member):
    return [name for name, _topic in member.broker.context.new_subscriptions.unrecorded]


def readers(member):
    return sorted(readers_of(member.broker.context.state, TOPIC))


async def test_a_stopped_consumer_subscribes_if_another_member_is_elected(
    tmp_path, only_after_elections
):
    async with brokers(tmp_path, 3, drain_ms=0) as group:
        leader, follower, successor = await start(group)
        await visit(group, follower, "brief")
        await leader.broker.context.ledger.transfer_leadership(successor.node)
        await group.wait_until(lambda: not remembered(follower))

        assert ["brief"] == readers(follower)


@pytest.mark.parametrize("is_visited_member_elected", [False, True])
async def test_the_leader_checks_the_current_permissions_of_the_user(
    tmp_path, monkeypatch, is_visited_member_elected
):
    server = Credentials(SERVER_USER, ClusterKeys.create(tmp_path / "key").server_secrets[0])
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    monkeypatch.setattr(subscription_reports, "INTERVAL_MAX_S", 0.05)
    async with brokers(tmp_path, 3, access=access, drain_ms=0) as group:
        leader, follower, other = await start(group, credentials=server)
        async with dial(leader, credentials=server) as admin:
            for user in ("alice", "eve"):
                password = encode_body(UserInfo(password=f"secret-{user}"))
                await admin.call(CreateUser(username=user), password)
                policy = acl(f"Allow Sub Topic:{TOPIC} 127.0.0.1", f"Allow Sub Group:{user}")
                await admin.call(CreateAcl(subject=f"User:{user}"), encode_body(policy))
            await group.wait_all_applied()
            with monkeypatch.context() as partition:
                partition.setattr(follower.broker.context, "client_address_of", lambda _node: None)
                for user in ("alice", "eve"):
                    credentials = Credentials(user, f"secret-{user}")
                    await visit(group, follower, user, credentials=credentials)
                await admin.call(DeleteAcl(subject="User:eve", resource=f"Topic:{TOPIC}"))
                successor = follower if is_visited_member_elected else other
                await leader.broker.context.ledger.transfer_leadership(successor.node)
        await group.wait_until(lambda: not remembered(follower))

        assert ["alice"] == readers(follower)
        assert "eve" not in follower.broker.context.state.groups
        async with dial(successor, credentials=server) as admin:
            await admin.call(CreateAcl(subject="User:eve"), encode_body(acl("Allow All *")))
        async with dial(successor, credentials=Credentials("eve", "secret-eve")) as eve:
            with pytest.raises(ResponseError, match="only brokers"):
                await eve.call(ReportSubscriptions(), encode_body(SubscriptionReport()))


@pytest.fixture
def harness(tmp_path):
    harness = ArchiveHarness(tmp_path)
    harness.create_topic(TOPIC, "")
    return harness


async def report(harness, age_ms) -> bool:
    """Report a subscription of the group `brief`, and return whether the leader accepts it."""
    subscription = ReportedSubscription(group="brief", topic=TOPIC, age_ms=age_ms)
    body = encode_body(SubscriptionReport(subscriptions=(subscription,)))
    frame = await harness.ask_async(ReportSubscriptions(), body)
    harness.end_iteration()
    return not decode_body(SubscriptionReport, frame.body).subscriptions


@pytest.mark.parametrize("ending", ["unsubscribed", "deleted"])
async def test_only_a_heartbeat_after_an_operator_has_ended_a_subscription_counts(harness, ending):
    command = {
        "unsubscribed": Unsubscribe(stamped_ms=harness.now_ms, group="brief", topic=TOPIC),
        "deleted": DeleteGroup(stamped_ms=harness.now_ms, name="brief"),
    }[ending]
    harness.ledger.apply(encode_command(command))
    harness.now_ms += 3_600_000

    assert not await report(harness, age_ms=3_601_000)
    assert "brief" not in harness.machine.groups
    assert await report(harness, age_ms=3_599_000)
    assert "brief" in readers_of(harness.machine, TOPIC)


async def test_the_history_ends_at_the_time_of_the_heartbeat(harness):
    harness.beat("earlier", TOPIC)  # A topic's first reader has no history to skip.
    for _ in range(5):
        harness.send_with(TOPIC, b"x", {})
        harness.now_ms += 1_000
    harness.archive(range(2), log_offset=2, topic=TOPIC)

    assert await report(harness, age_ms=2_500)
    assert {0: 3} == harness.machine.subscribers.by_pair["brief", TOPIC].history_ends
