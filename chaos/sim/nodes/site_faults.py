"""Switches sites, and takes the active site away so that the operator must promote the other.

The clients keep running, and can still reach a site that is cut off. All other faults continue,
except that no member is damaged or removed until the old site has rejoined.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import trio

from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.network import Link
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.world import World
from dledger_py.terms import epoch_of

POLL_INTERVAL_S = 0.1
STEP_INTERVAL_S = 0.002
"""How often a fault looks for the step of a switch or a promotion that it interrupts."""
STEP_TIMEOUT_S = 6.0
SWITCH_RETRY_S = 1.0
REJOIN_DELAYS_S = (0.5, 5.0)
"""How long the old site may run beside the promoted one before the operator lets it rejoin."""
COMPLICATION_PROBABILITY = 0.3


async def switch(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Switch to the standby site. Sometimes, `member` loses power in the middle of the switch."""
    while True:
        async with world.recovering, trio.open_nursery() as nursery:
            _leader, standbys = await _wait_for_standbys(world)
            if fault.size < COMPLICATION_PROBABILITY:
                nursery.start_soon(_interrupt, world, member, "switching", fault.for_s)
            has_switched = await world.site_operator.switch(standbys[0].site)
            nursery.cancel_scope.cancel()
        if has_switched:
            world.exercised.add(Feature.SWITCH)
            return
        await trio.sleep(SWITCH_RETRY_S)


async def lose_site(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Take the active site away until `for_s` after the promotion of the other site.

    The link between the sites fails `size` seconds before the operator acts. A *dead* site then
    loses power. An *isolated* site keeps running, and so does a site that is *cut off*, which can
    also reach the name server.
    """
    random, operator = random_source(world.seed, f"disaster {fault.at_s}"), world.site_operator
    async with world.recovering:
        leader, standbys = await _wait_for_standbys(world)
        assert leader.ledger is not None
        epoch, old_site = epoch_of(leader.ledger.view.term), world.members_at(leader.site)
        world.operator.is_rebuilding = world.has_gaps = True
        is_switching = await _complicate(world, random, leader, standbys)
        links = _links_between(world, old_site, standbys, fault.kind == "isolated site")
        world.event_log.add("!", f"the site {leader.site} is lost")
        for link in links:
            world.network.cut(link)
        await trio.sleep(fault.size)
        if fault.kind == "dead site":
            world.switch_off(old_site)
        await _promote(world, random, standbys)
        await trio.sleep(fault.for_s)
        world.event_log.add("!", f"the site {leader.site} returns")
        for link in links:
            world.network.reconnect(link)
        world.switch_on()
        await trio.sleep(random.choice(REJOIN_DELAYS_S))
        has_new_log = leader.ledger and epoch_of(leader.ledger.log.last_term) > epoch
        if has_new_log and not is_switching and leader is not world.damaged:
            world.fail(Violation(f"W35: {leader.name} gave up its log before it was told to"))
        operator.is_disaster = False
        await _wait_until(world.has_one_epoch)
        world.checks.end_fork()
        world.operator.is_rebuilding = False


async def _complicate(world: World, random: Random, leader: Member, standbys: list[Member]) -> bool:
    """Sometimes let a standby member lag, or start a switch. Return whether one has started."""
    if len(standbys) > 1 and random.random() < 2 * COMPLICATION_PROBABILITY:
        # If this lasts long enough, the member misses the promotion.
        links = world.links_of(random.choice(standbys))
        world.faults.start_soon(world.block_links, links, random.choice((1.0, 10.0)))
        await trio.sleep(1.0)
    if Feature.SWITCH not in world.mix or random.random() >= COMPLICATION_PROBABILITY:
        return False
    world.faults.start_soon(world.site_operator.switch, standbys[0].site)
    await _reaches(random.choice((leader, *standbys)), "switching")
    return True


async def _promote(world: World, random: Random, standbys: list[Member]) -> None:
    """Have the site promoted. Sometimes a member loses power, or a second operator acts too."""
    operator = world.site_operator
    operator.target, operator.is_disaster = standbys[0].site, True
    if random.random() < COMPLICATION_PROBABILITY:
        world.faults.start_soon(_interrupt, world, random.choice(standbys), "fenced", 0.5)
    if random.random() < COMPLICATION_PROBABILITY:
        await trio.sleep(random.uniform(0.0, 0.3))
        world.faults.start_soon(operator.promote)
    await _wait_until(operator.is_promoted)


async def _interrupt(world: World, member: Member, state: str, for_s: float) -> None:
    """Cut a member's power as soon as it is in this state."""

    async def restart() -> None:
        await trio.sleep(for_s)
        await world.restart(member)

    if await _reaches(member, state):
        assert member.process is not None
        world.event_log.add("!", f"{member.name} loses power while it is {state}")
        world.injected[f"power cut while {state}"] += 1
        member.process.lose_power()
        world.faults.start_soon(restart)


async def _reaches(member: Member, state: str) -> bool:
    with trio.move_on_after(STEP_TIMEOUT_S):
        await _wait_until(
            lambda: bool(member.ledger and member.ledger.sites.state == state), STEP_INTERVAL_S
        )
        return True
    return False


async def _wait_for_standbys(world: World) -> tuple[Member, list[Member]]:
    """Wait until the standby site knows all members, and permit it to take over."""
    while True:
        leader = world.leader()
        is_stable = world.operator.has_all_voters() and not world.operator.is_rebuilding
        if is_stable and leader is not None and leader.ledger is not None:
            standbys = [member for member in world.living_members() if member.site != leader.site]
            if all(_membership(member) == _membership(leader) for member in standbys):
                world.site_checks.permitted_sites.add(standbys[0].site)
                return leader, standbys
        await trio.sleep(POLL_INTERVAL_S)


def _membership(member: Member) -> object:
    return member.ledger and (member.ledger.members.voters, member.ledger.members.folders())


def _links_between(
    world: World, site: list[Member], others: list[Member], with_name_server: bool
) -> list[Link]:
    machines = [member.machine for member in others]
    machines += [world.namesrv_machine] if with_name_server else []
    links = [(member.machine.address, machine.address) for member in site for machine in machines]
    return links + [(target, source) for source, target in links]


async def _wait_until(condition: Callable[[], bool], interval_s: float = POLL_INTERVAL_S) -> None:
    while not condition():  # noqa: ASYNC110 - the state of other processes
        await trio.sleep(interval_s)
