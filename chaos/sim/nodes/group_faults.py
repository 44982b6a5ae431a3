"""Keeps producers away from a broker group or a topic, by stopping, closing or pausing it."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import trio

from chaos.checkers.delivery_events import Closed, Published
from chaos.sim.nodes.members import FIRST_GROUP, SECOND_GROUP, Member
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.world import World
from dledger_py.admin.requests.requester import ask, preferred_address
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.peers import SetRetirement, Stage
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import PERM_WRITE, CreateTopic

RETRY_DELAY_S = 0.5
PROBE_TOPIC = "Probe"


async def outage(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Keep all members of a group down. In some outages, the name server restarts meanwhile."""
    async with AsyncExitStack() as stack:
        if fault.group == FIRST_GROUP:
            await stack.enter_async_context(world.recovering)
        await stack.enter_async_context(group_down(world, fault.group, fault.kind))
        await trio.sleep(fault.for_s * min(fault.size, 1.0))
        if fault.size < 1:
            restart_name_servers(world)
            await trio.sleep(fault.for_s * (1 - fault.size))


@asynccontextmanager
async def group_down(world: World, group: str, kind: str) -> AsyncIterator[None]:
    """End all processes of a broker group, and start none of them before the block exits."""
    members = world.members_of(group)
    world.event_log.add("!", f"{kind} of {group}")
    world.held_down += members
    # Nothing observes which writes the second group loses.
    may_lose_power = group == FIRST_GROUP or Feature.ASYNC_FLUSH not in world.mix
    try:
        for process in (member.process for member in members if member.process is not None):
            if kind == "group stop":
                process.scope.cancel()
            elif kind == "group power cut" and may_lose_power:
                process.lose_power()
            else:
                process.die()
        for member in members:
            await member.ended.wait()
        yield
    finally:
        world.event_log.add("!", f"{group} returns")
        for member in members:
            world.held_down.remove(member)
    for member in members:
        world.start(member)


def restart_name_servers(world: World) -> None:
    world.event_log.add("!", "the name servers restart")
    for name_server in world.name_servers.values():
        name_server.kill()
        name_server.start()


async def closure(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Close a group to producers, kill its leader, restart the name server, and reopen the group.

    A request without a response may take effect later, so a run closes each group at most once.
    """
    assert world.applications is not None
    group, requested_s = fault.group, trio.current_time()
    await world.applications.started.wait()
    if group in world.closed_groups:
        return
    world.closed_groups.append(group)
    await set_closed(world, group, closed=True)
    closed_s, was_offered = trio.current_time(), False
    try:
        await trio.sleep(fault.for_s / 3)
        leader = world.leader_of(group)
        if leader is not None and leader.process is not None:
            leader.process.die()
            await trio.sleep(fault.size)
            await world.restart(leader)
        await trio.sleep(fault.for_s / 3)
        restart_name_servers(world)
        await trio.sleep(fault.for_s / 3)
        was_offered = await _is_offered(world, group, world.applications.fixed_topics[-1].name)
    finally:
        closed = Closed(
            broker=group,
            began_s=requested_s,
            closed_s=closed_s,
            ended_s=trio.current_time(),
            was_offered=was_offered,
        )
        world.applications.context.record(closed)
    await set_closed(world, group, closed=False)


async def resize(world: World, fault: Fault, member: Member, other: Member) -> None:
    assert world.applications is not None
    await world.applications.started.wait()
    await world.applications.administrator.resize(fault.for_s)


async def retirement(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Seal a group, send to it regardless of the routes, and reopen it. It is never retired."""
    assert world.applications is not None
    context, administrator = world.applications.context, world.applications.administrator
    group = SECOND_GROUP if world.second_group and fault.size < 0.5 else FIRST_GROUP
    await world.applications.started.wait()
    if group in world.closed_groups:
        return
    world.closed_groups.append(group)
    names, began_s = tuple(peer.name for peer in world.members_of(group)), trio.current_time()
    random = random_source(world.seed, "probes")

    async def create(connection: Connection) -> None:
        await connection.call(
            CreateTopic(topic=PROBE_TOPIC, read_queue_nums=1, write_queue_nums=1, perm=6)
        )

    async def probe(connection: Connection) -> None:
        sent_s = trio.current_time()
        await connection.call(
            SendMessage(
                producer_group=PROBE_TOPIC, topic=PROBE_TOPIC, queue_id=0, default_topic=""
            ),
            b"probe",
        )
        context.record(
            Published(
                topic=PROBE_TOPIC,
                value="a probe",
                broker=group,
                began_s=sent_s,
                ended_s=trio.current_time(),
                is_stored=True,
            )
        )

    await world.clients[0].keep_trying(create, names, random)
    world.retiring_groups.add(group)
    if await administrator.seal(names):
        world.exercised.add(Feature.RETIREMENT)
        topics = (PROBE_TOPIC, *(topic.name for topic in administrator.topics))
        with context.rejecting((group,), topics, began_s), trio.move_on_after(fault.for_s):
            await world.clients[0].keep_trying(probe, names, random)
    await set_closed(world, group, closed=False)
    await administrator.define_all()


async def _is_offered(world: World, group: str, topic: str) -> bool:
    """Wait until a topic's route has the group's leader, and check whether it is writable."""
    while True:
        with suppress(ClientError):
            route = await world.site_operator.admin.topic_route(topic)
            if any(b.broker_name == group and 0 in b.broker_addrs for b in route.broker_datas):
                return any(
                    q.broker_name == group and q.perm & PERM_WRITE for q in route.queue_datas
                )
        await trio.sleep(RETRY_DELAY_S)


async def set_closed(world: World, group: str, *, closed: bool) -> None:
    """Repeat `wipeWritePerm` or `addWritePerm` until it has reached the broker group.

    A retiring group rejects `addWritePerm`, so its retirement is ended first.
    """
    admin, action = world.site_operator.admin, "close" if closed else "reopen"
    while True:
        try:
            # A name server that does not know the group reports success for no topics.
            if await (admin.wipe_write_perm if closed else admin.add_write_perm)(group):
                return world.event_log.add("op", f"{action} {group} succeeded")
        except ClientError as error:
            world.event_log.add("op", f"{action} {group} failed: {error}")
            if "is being retired" in str(error):
                with suppress(ClientError):
                    for found in await admin.broker_groups():
                        if found.broker_name == group:
                            request, body = (
                                SetRetirement(stage=Stage.OPEN),
                                encode_body(TopicList()),
                            )
                            await ask(admin, preferred_address(found), request, body)
        await trio.sleep(RETRY_DELAY_S)
