"""Switches sites, and starts the disasters in which the operator must promote the standby site.

The clients keep running. All other faults continue, except that no member is damaged or removed
until the old site has rejoined.
"""

from random import Random

import trio

from chaos.sim.nodes.members import Member
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.site_disasters import (
    COMPLICATION_PROBABILITY,
    POLL_INTERVAL_S,
    Disaster,
    interrupt,
    reaches,
)
from chaos.sim.nodes.world import World

SWITCH_RETRY_S = 1.0


async def switch(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Switch to the standby site. Sometimes, `member` loses power in the middle of the switch."""
    while True:
        async with world.recovering, trio.open_nursery() as nursery:
            _leader, standbys = await _wait_for_standbys(world)
            if fault.size < COMPLICATION_PROBABILITY:
                nursery.start_soon(interrupt, world, member, "switching", fault.for_s)
            has_switched = await world.site_operator.switch(standbys[0].site)
            nursery.cancel_scope.cancel()
        if has_switched:
            world.exercised.add(Feature.SWITCH)
            return
        await trio.sleep(SWITCH_RETRY_S)


async def lose_site(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Start a disaster once the standby site is ready. It continues if the cluster is healed."""
    assert fault.outage is not None
    random = random_source(world.seed, f"disaster {fault.at_s}")
    async with world.recovering:
        leader, standbys = await _wait_for_standbys(world)
        world.operator.is_rebuilding = world.has_gaps = True
        disaster = Disaster(
            world=world, fault=fault, random=random, old=leader.site, new=standbys[0].site
        )
        if not fault.outage.is_standby_new:
            disaster.is_switching = await _complicate(world, random, leader, standbys)
        world.disaster_ended = trio.Event()
        world.nursery.start_soon(disaster.run, fault.outage)
        await world.disaster_ended.wait()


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
    await reaches(random.choice((leader, *standbys)), "switching")
    return True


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
