"""Heals a simulated cluster, and checks that it recovers and has delivered everything.

- W9: The cluster makes progress once it is healed, although permanent faults remain.
- W27: The log is trimmed while rules and topics keep changing.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import trio
from attrs import evolve

from chaos.checkers import deliveries, messages, sequences
from chaos.checkers.history import Acknowledged, GapLeft, History, Received, Sent, Stored
from chaos.sim.nodes.applications.run import Applications
from chaos.sim.nodes.clients import QUEUES, TOPIC
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.lost_chunks import give_up_all
from chaos.sim.nodes.members import describe
from chaos.sim.nodes.mix import SITUATIONS, Feature
from chaos.sim.nodes.scale import LAGGING_MEMBER_BYTES, TRIMMED_SEGMENT_BYTES
from chaos.sim.nodes.world import World
from chaos.verdict import Checker
from dledger_py.client import ClientError
from dledger_py.ledger.repair.fetch_client import RESPONSE_TIMEOUT_S
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN

RECOVERY_TIMEOUT_S = 10.0
"""A healed cluster must respond to a send within this time."""

REJOIN_TIMEOUT_S = 20.0 + RESPONSE_TIMEOUT_S
"""A removed or wiped member must be a voter again within this time."""

CONVERGENCE_TIMEOUT_S = 10.0 + RESPONSE_TIMEOUT_S
"""Once clients stop writing, all members must catch up with the leader within this time.

The time includes one response timeout, because a member that is repairing its log may first contact
a peer that is powered off.
"""

DELIVERY_TIMEOUT_S = 90.0
"""Every acknowledged message must be delivered within this time. Clients refresh their routes every
30 s.
"""

SEQUENCES_TIMEOUT_S = 30.0
"""Once clients stop writing, every message group and lite topic must be consumed within this
time.
"""

TRIM_TIMEOUT_S = 90.0
"""The log must shed all but the last segment that it had at healing within this time."""

HEALTHY_S = 3.0
"""How long the applications continue to send to the healed cluster, at least."""

COMPLETENESS_CHECKERS = (messages.lost, messages.undelivered, messages.holes, messages.idle)
"""The checkers of the plain clients that do not apply to a trimmed log."""

LOSS_CHECKERS = (messages.displaced, messages.phantom)
"""The checkers of the plain clients that still apply if acknowledged writes were lost."""


async def settle(world: World) -> None:
    """Heal the cluster and apply all final checks. **Raises** Violation."""
    _check_history(world, sequences.SAFETY_CHECKERS)
    world.event_log.add("-", "healed")
    world.heal()
    await world.disaster_ended.wait()
    await _within(world, RECOVERY_TIMEOUT_S, "acknowledged send", _new_send_condition(world))
    if world.applications is not None:
        await _finish_applications(world, world.applications)
    if world.archive is not None:
        await world.archive.wait_exercised()
    for clients in world.clients:
        clients.stopped = True
    await _within(
        world,
        RECOVERY_TIMEOUT_S,
        "response to all sends",
        lambda: not any(clients.sending for clients in world.clients),
    )
    world.operator.correct_clocks_for_move()
    await _within(world, REJOIN_TIMEOUT_S, "complete broker group", world.operator.has_all_voters)
    await _wait_for_sequences(world)
    if world.archive is not None:
        await _wait_for_agreement(world)
        await world.archive.check(world.checks.committed)
    await _wait_for_agreement(world)
    for member in world.living_members():
        world.checks.compare_state(member)
    world.checks.compare_queues(world.living_members())
    await _check_plain_clients(world)
    for name_server in world.name_servers.values() if world.standbys else ():
        await _check_routes(world, name_server.config.listen)
    _check_situations(world)


def _check_situations(world: World) -> None:
    """Check that the situations which the run has drawn were real."""
    offsets = [event.offset for event in world.recorder.history().of(Acknowledged)]
    if min(offsets) >= OFFSET_GAP_MIN:
        world.exercised |= world.mix.features & {Feature.INITIAL_GAP}
    if any(balancer.has_caused_forwarding for balancer in world.balancers):
        world.exercised.add(Feature.FOLLOWERS)
    for situation in SITUATIONS:
        if situation in world.mix and situation not in world.exercised:
            raise Violation(f"W36: the situation {situation} did not occur")


async def _check_routes(world: World, name_server: str) -> None:
    """Check that the routes contain the living members of the active site, and no others."""
    routed, admin = [], evolve(world.site_operator.admin, name_servers=name_server)
    with trio.move_on_after(CONVERGENCE_TIMEOUT_S):
        while True:
            with suppress(ClientError):
                groups = (await admin.cluster_routes()).broker_addr_table
                addresses = [at for group in groups.values() for at in group.members.values()]
                offered = {at for group in groups.values() for at in group.broker_addrs.values()}
                living, leader = world.living_members(), world.leader()
                routed = [member.name for member in living if member.config.advertised in addresses]
                active = [m for m in living if leader and m.site == leader.site]
                is_offered = all(member.config.routed_address in offered for member in active)
                if leader and routed == [member.name for member in active] and is_offered:
                    return
            await trio.sleep(1.0)
    raise Violation(f"W34: {name_server} routes {routed}: {_describe_members(world)}")


async def _finish_applications(world: World, applications: Applications) -> None:
    """Keep the load running until the log has been trimmed, and then let the consumers drain."""
    excess = len(world.checks.committed) - TRIMMED_SEGMENT_BYTES
    excess -= LAGGING_MEMBER_BYTES if world.dead is not None else 0
    _check_history(world, [deliveries.moved], applications.context.history())
    await applications.repair()
    await trio.sleep(HEALTHY_S)
    if Feature.TRIMMING in world.mix:

        def is_trimmed() -> bool:
            leader = world.leader()
            return bool(
                leader and leader.broker and leader.broker.context.ledger.first_position >= excess
            )

        await _within(world, TRIM_TIMEOUT_S, "trim of the log", is_trimmed, invariant="W27")
    await applications.stop_producing()
    if world.dead is not None:
        world.server_logs.interrupted(world.dead.name)
    await applications.drain()
    if world.ruined:
        await give_up_all(world, applications)
        await applications.drain()
    applications.stop()


async def _wait_for_sequences(world: World) -> None:
    """Wait until the consumers of message groups and lite topics have finished."""
    with trio.move_on_after(SEQUENCES_TIMEOUT_S):
        while sequences.sequences_lost(world.recorder.history()):  # noqa: ASYNC110 - a condition on the whole history
            await trio.sleep(1.0)
    _check_history(world, [*sequences.SAFETY_CHECKERS, sequences.sequences_lost])


async def _check_plain_clients(world: World) -> None:
    recorder = world.recorder
    is_complete = Feature.TRIMMING not in world.mix and not world.checks.losses
    if is_complete:
        await _within(
            world,
            DELIVERY_TIMEOUT_S,
            "delivery",
            lambda: recorder.acknowledged <= recorder.received,
        )
    with trio.move_on_after(DELIVERY_TIMEOUT_S) as timeout:
        await world.clients[0].inspect()
    if timeout.cancelled_caught:
        raise Violation(
            f"W9: the queues could not be read within {DELIVERY_TIMEOUT_S:g} s of healing"
        )
    skipped = () if is_complete else COMPLETENESS_CHECKERS
    _record_gaps(world)
    checkers = LOSS_CHECKERS if world.checks.losses else messages.CHECKERS
    history = recorder.history()
    for since_s, until_s in world.checks.losses:
        history = _without_revived(history, since_s * 1e9, until_s * 1e9)
    if world.checks.losses and Feature.TRIMMING not in world.mix:
        _check_history(world, [messages.lost], _without_lost(recorder.history(), world))
    _check_history(world, [checker for checker in checkers if checker not in skipped], history)
    _check_history(world, sequences.SAFETY_CHECKERS)


def _record_gaps(world: World) -> None:
    """Record where the plain clients' queues continue after each report of a loss."""
    ends = {world.first_offset}
    if world.has_gaps or world.mix.may_lose_writes:
        broker = world.living_members()[0].broker
        assert broker is not None
        queues = (broker.context.state.queues.gaps(TOPIC, queue) for queue in range(QUEUES))
        ends.update(end for gaps in queues for _start, end in gaps.ranges)
    for end in sorted(ends):
        world.recorder.add(GapLeft(next_offset=end))


def _in_flight(history: History, since_ns: float, until_ns: float) -> set[str]:
    values = {event.value for event in history.of(Sent) if event.at_ns <= until_ns}
    return values - {event.value for event in history.of(Acknowledged) if event.at_ns < since_ns}


def _without_lost(history: History, world: World) -> History:
    """Omit the acknowledgements of the messages that were in flight during a loss."""
    losses = world.checks.losses
    excused = set().union(
        *(_in_flight(history, since * 1e9, until * 1e9) for since, until in losses)
    )
    return History(
        [e for e in history.events if not isinstance(e, Acknowledged) or e.value not in excused]
    )


def _without_revived(history: History, since_ns: float, until_ns: float) -> History:
    """Omit where messages that were in flight during a loss were found afterwards.

    The surviving log may have such a message in an entry that had not been committed. It precedes
    the gap, so a lost message may have had the same offset.
    """
    in_flight = _in_flight(history, since_ns, until_ns)
    return History(
        [
            event
            for event in history.events
            if not isinstance(event, Acknowledged | Received | Stored)
            or event.value not in in_flight
            or (not isinstance(event, Stored) and event.at_ns < until_ns)
        ]
    )


def _check_history(
    world: World, checkers: Sequence[Checker], history: History | None = None
) -> None:
    history = history or world.recorder.history()
    for checker in checkers:
        for finding in checker(history):
            raise Violation(f"{checker.__name__}: {finding}")


async def _within(
    world: World,
    limit_s: float,
    description: str,
    condition: Callable[[], bool],
    invariant: str = "W9",
) -> None:
    start_s = trio.current_time()
    while not condition():
        if trio.current_time() - start_s > limit_s:
            raise Violation(
                f"{invariant}: no {description} within {limit_s:g} s of healing: "
                f"{_describe_members(world)}"
            )
        await trio.sleep(0.05)


def _new_send_condition(world: World) -> Callable[[], bool]:
    before = [clients.acknowledged for clients in world.clients]
    return lambda: all(
        clients.acknowledged > count for clients, count in zip(world.clients, before, strict=True)
    )


async def _wait_for_agreement(world: World) -> None:
    def has_converged() -> bool:
        brokers = (member.broker for member in world.living_members())
        statistics = [broker.context.ledger.statistics() for broker in brokers if broker]
        indices = [
            status and (status.applied_index, status.raft.last_index) for status in statistics
        ]
        return all(pair and pair == indices[0] and pair[0] == pair[1] for pair in indices)

    await _within(world, CONVERGENCE_TIMEOUT_S, "agreement", has_converged)


def _describe_members(world: World) -> str:
    return describe(world.members.values())
