"""Team A tries to escape its quotas or to reach team B's data, and team B continues to work."""

import pytest
import trio

from dledger_py.admin import groups
from dledger_py.admin.messages.dead_letters import dead_letters, resend_dead_letter, resent_copies
from dledger_py.client import AccessDenied
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.resets import CloneOffsets
from dledger_py.remoting.wire import properties as props
from tests.polling import wait_until
from tests.teams.connections import Refusal
from tests.teams.neighbour import check_b_works

QUOTA_BYTES_PER_S = 500
LARGE = "x" * 15_000
"""A message of this size uses up the quota for half a minute."""

FLOODING_TASKS = 20


async def flood_while_b_works(cluster, request):
    """Repeat a request in many tasks while team B works.

    Return the number of requests that succeeded, and the codes of the refusals.
    """
    successes, codes = [], set()

    async def flood():
        while True:
            try:
                successes.append(await request())
            except Refusal as refusal:
                if "quota exceeded" not in str(refusal):
                    raise
                codes.add(refusal.code)

    async with trio.open_nursery() as nursery:
        for _ in range(FLOODING_TASKS):
            nursery.start_soon(flood)
        await check_b_works(cluster)
        await wait_until(lambda: codes or len(successes) > 1, "a refusal")
        nursery.cancel_scope.cancel()

    throttled = {quota.name for quota in await cluster.admin.quotas() if quota.throttled_requests}
    assert {"a"} == throttled
    return len(successes), codes


@pytest.mark.parametrize(
    ("topic", "body", "properties"),
    [("a-orders", LARGE, {}), ("%RETRY%a-billing", LARGE, {}), ("a-orders", "x", {"p": LARGE})],
    ids=["bodies", "retry topic", "properties"],
)
async def test_a_flood_of_sends_is_throttled(cluster, a, protocol, topic, body, properties):
    """Team A can still return a message that it has received."""
    await a.send("a-idle", LARGE.encode())
    popped = await a.pop("a-billing", "a-idle")
    await cluster.admin.update_topic("%RETRY%a-billing", read_queues=1, write_queues=1)
    await cluster.wait_routed(topic)
    await cluster.admin.set_quota("user", "a", "send", bytes_per_second=QUOTA_BYTES_PER_S)

    outcome = await flood_while_b_works(cluster, lambda: a.send(topic, body.encode(), properties))

    assert (1, {{"remoting": "SYSTEM_BUSY", "grpc": "TOO_MANY_REQUESTS"}[protocol]}) == outcome
    assert 1 == await cluster.count(topic)
    await a.dead_letter("a-billing", "a-idle", popped)
    await cluster.wait_routed("%DLQ%a-billing")
    assert 1 == await cluster.count("%DLQ%a-billing")


async def test_a_flood_of_pulls_is_throttled(cluster, a, protocol):
    await a.send("a-orders", LARGE.encode())
    await cluster.admin.set_quota("user", "a", "receive", bytes_per_second=QUOTA_BYTES_PER_S)

    outcome = await flood_while_b_works(cluster, lambda: a.pull("a-billing", "a-orders"))

    assert (1, {{"remoting": "FLOW_CONTROL", "grpc": "TOO_MANY_REQUESTS"}[protocol]}) == outcome


async def test_an_update_cannot_remove_a_quota(cluster):
    """gRPC has no calls that change topics, consumer groups or quotas."""
    a, removal = cluster.admin_of("a"), "-quota.messages.per.second"
    await groups.update(a, "a-billing", {})
    await cluster.admin.set_quota("topic", "a-orders", messages_per_second=5)
    await cluster.admin.set_quota("group", "a-billing", messages_per_second=5)
    quotas = await cluster.admin.quotas()

    with pytest.raises(AccessDenied, match="quota"):
        await a.update_topic("a-orders", attributes=removal)
    with pytest.raises(AccessDenied, match="quota"):
        await groups.update(a, "a-billing", {}, attributes=removal)
    with pytest.raises(AccessDenied):
        await a.set_quota("user", "a", "send")

    assert quotas == await cluster.admin.quotas()
    await check_b_works(cluster)


async def dead_letter_of_b(cluster):
    """Create a dead letter, and read it with the permissions of team B."""
    b = await cluster.dial("b", "remoting")
    await b.send("b-failing")
    await b.dead_letter("b-billing", "b-failing", await b.pop("b-billing", "b-failing"))
    await cluster.wait_routed("%DLQ%b-billing", "%RETRY%b-billing")
    async with cluster.client_of("b") as client:
        (letter,) = [letter async for letter in dead_letters(client, "b-billing")]
    return letter


async def test_the_default_consumer_group_is_protected_and_not_needed(cluster):
    """gRPC has no call that changes a consumer group."""
    disabled = {"consume_enable": False}
    await cluster.admin.allow("a", ["Group:DEFAULT_CONSUMER"], ["All"])

    with pytest.raises(AccessDenied, match="Cluster"):
        await groups.update(cluster.admin_of("a"), "DEFAULT_CONSUMER", disabled)

    await groups.update(cluster.admin, "DEFAULT_CONSUMER", disabled)
    assert b"x" == (await dead_letter_of_b(cluster)).body
    await check_b_works(cluster)


async def test_a_group_cannot_be_bound_to_the_lite_parent_of_another_team(cluster):
    """gRPC has no call that binds a group, so team A tries to subscribe without a binding."""
    a = cluster.admin_of("a")
    for parent in ("a-chats", "b-chats"):
        await cluster.admin.update_topic(parent, attributes="+message.type=LITE")
    await groups.update(a, "a-chatting", {}, attributes="+lite.bind.topic=a-chats")
    subscription = rpc.SyncLiteSubscriptionRequest(
        action=pb.PARTIAL_ADD,
        topic={"name": "b-chats"},
        group={"name": "a-chatting"},
        lite_topic_set=["room"],
    )

    with pytest.raises(AccessDenied, match="b-chats"):
        await groups.update(a, "a-counting", {}, attributes="+lite.bind.topic=b-chats")
    with pytest.raises(Refusal, match=r"UNAUTHORIZED.*b-chats"):
        await (await cluster.dial("a", "grpc")).call(subscription)

    await check_b_works(cluster)


async def test_forged_resend_keys_do_not_mark_a_dead_letter_as_resent(cluster, a):
    letter = await dead_letter_of_b(cluster)
    async with cluster.client_of("b") as client:
        copy = await resend_dead_letter(client, letter, "b-billing", None)

    async def copies():
        """Search as an operator, who also sees the topics of team A."""
        return (await resent_copies(cluster.admin, letter.queue, [0])).by_offset[0]

    keys = (await copies())[0].properties[props.RESEND_KEYS]
    await a.send("a-orders", letter.body, {props.RESEND_KEYS: keys})
    await a.send("a-orders", letter.body, {props.RESEND_KEYS: keys, props.RESEND_PROOF: "a guess"})

    assert [copy.message_id] == [found.message_id for found in await copies()]
    await check_b_works(cluster)


async def test_the_offsets_of_another_team_cannot_be_cloned(cluster):
    """gRPC has no call that clones offsets."""
    for group in ("a-billing", "b-billing"):
        await groups.update(cluster.admin, group, {})
    async with cluster.client_of("b") as client:
        await client.send("b-jobs", b"x", queue=0)
        await cluster.wait_routed("b-jobs")
        await client.commit_offset("b-billing", "b-jobs", 0, 1)
    a = await cluster.dial("a", "remoting")

    for topic in ("", "b-jobs"):
        clone = CloneOffsets(
            src_group="b-billing", dest_group="a-billing", topic=topic, offline=True
        )
        with pytest.raises(Refusal, match="access denied"):
            await a.call(clone)

    offsets = cluster.context.state.offsets
    assert [1, None] == [offsets.get(group, "b-jobs", 0) for group in ("b-billing", "a-billing")]
    await check_b_works(cluster)


async def test_a_team_can_delete_only_its_own_topic(cluster):
    """gRPC has no call that deletes a topic."""
    a = cluster.admin_of("a")

    assert await a.delete_topic("a-orders")
    with pytest.raises(AccessDenied):
        await a.delete_topic("b-remoting")

    assert {"b-remoting"} == {"a-orders", "b-remoting"} & set(await cluster.admin.topic_list())
    await check_b_works(cluster)
