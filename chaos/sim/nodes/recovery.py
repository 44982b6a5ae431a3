"""Restores and rescues the broker group as docs/guide/operations/backup.md describes, under load.

The clients keep running. `checks` finds out which writes were lost once the new group applies its
first entries.
"""

from contextlib import suppress
from random import Random

import trio
from attrs import evolve

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from chaos.sim.nodes.archive_checks import folder_of
from chaos.sim.nodes.members import Member, config_of, peer_address_of
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.world import World
from dledger_py.backup.backup import BackupError, back_up, read_manifest
from dledger_py.broker.archive import backup_chunks
from dledger_py.client import ClientError
from dledger_py.ledger.repair.group_recovery import members_of, rescue_member, restore_member
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.storage.directory_id import read_directory_id

BACKUP = "/backup"
COPY = "n9"
POLL_INTERVAL_S = 0.1
COPY_SEND_INTERVAL_S = 0.3
COPY_DELETION_PROBABILITY = 0.1


async def restore(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Take a backup, let the group continue for a while, and then restore the main site."""
    async with world.recovering:
        backup = await _back_up(world, member)
        await trio.sleep(fault.for_s)
        await _stop_all(world)
    for restored in world.members.values():
        world.empty(restored)
        join = restored.name in world.standbys
        if not join:
            _restore(world, backup, restored, world.names)
        restored.config = evolve(restored.config, ledger=evolve(restored.config.ledger, join=join))
    _start_all(world, Feature.RESTORE)


async def rescue(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Let one member fall behind, wipe all the others, and rebuild the group from that member."""
    async with world.recovering:
        survivor = await _healthy_member(world, member)
        world.operator.is_rebuilding = True
        await world.block_links(world.links_of(survivor), fault.for_s)
        await _stop_all(world)
    random = random_source(world.seed, f"rescue {fault.at_s}")
    rescue_member(survivor.machine.disk, str(survivor.config.data_dir), random.getrandbits)
    for lost in world.members.values():
        if lost is not survivor:
            world.empty(lost)
            lost.config = evolve(lost.config, ledger=evolve(lost.config.ledger, join=True))
    _start_all(world, Feature.RESCUE)


async def drill(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Restore a backup on a spare machine, and use that copy with the same bucket from then on."""
    backup = await _back_up(world, member)
    original = member.config
    settings = evolve(original.ledger, peers={COPY: peer_address_of(COPY)}, listen="", join=False)
    own = config_of(COPY, (COPY,), world.folders.root, settings)
    config = evolve(evolve(own, **world.shared_settings), namesrv=())
    copy = Member(world.new_machine(COPY), config, world.event_log, lambda _member: None)
    copy.bucket = member.bucket
    world.bucket.machines[COPY] = copy.machine
    _restore(world, backup, copy, (COPY,))
    world.copies.append(copy)
    world.start(copy)
    world.nursery.start_soon(_fill, world, copy)


async def _fill(world: World, copy: Member) -> None:
    """Send messages to the copy, so that it trims its log, and delete its topics one by one."""
    request = SendMessage(producer_group="drill", topic="AppPlain", queue_id=0)
    random = random_source(world.seed, "drill")
    topics = world.applications.administrator.topics if world.applications else []
    while not world.clients[0].stopped:
        await trio.sleep(COPY_SEND_INTERVAL_S)
        with suppress(ClientError, PowerCut):  # The run may end during a request.
            async with world.clients[0].dial(copy.name) as connection:
                await connection.call(request, b"drill".ljust(4000, b"."))
                world.exercised.add(Feature.DRILL)
                if topics and random.random() < COPY_DELETION_PROBABILITY:
                    await connection.call(DeleteTopic(topic=random.choice(topics).name))


async def _healthy_member(world: World, preferred: Member) -> Member:
    """Wait for a member at the main site that is up to date and has intact copies of all chunks."""
    while True:
        is_stable = world.operator.has_all_voters() and not world.operator.is_rebuilding
        for member in (preferred, *world.members.values()):
            if is_stable and member.name in world.names and _is_healthy(world, member):
                return member
        await trio.sleep(POLL_INTERVAL_S)


def _is_healthy(world: World, member: Member) -> bool:
    if member.broker is None or not member.alive or member is world.damaged:
        return False
    if member.broker.context.ledger.committed_position < len(world.checks.committed):
        return False
    names = set(member.machine.disk.names(folder_of(member)))
    return all(
        names.issuperset(peer.machine.disk.names(folder_of(peer)))
        for peer in world.members.values()
        if peer.alive
    )


async def _back_up(world: World, preferred: Member) -> FaultyFiles:
    """Return a disk with a backup of a healthy member's files."""
    while True:
        member = await _healthy_member(world, preferred)
        disk = member.machine.disk.copy(seed=0)
        try:
            back_up(disk, str(member.config.data_dir), BACKUP, taken="", members_of=members_of)
        except BackupError as error:
            # The real command waits for a running member's first commit, but this disk is a copy.
            if "no entry is known to be committed" not in str(error):
                raise
            await trio.sleep(POLL_INTERVAL_S)
        else:
            return disk


def _restore(world: World, backup: FaultyFiles, member: Member, names: tuple[str, ...]) -> None:
    disk, directory = member.machine.disk, str(member.config.data_dir)
    random = random_source(world.seed, f"restore {member.name} {trio.current_time()}")
    restore_files(backup, member, names, random)
    chunks = backup_chunks.final_state(disk, BACKUP, read_manifest(backup, BACKUP)).archive.chunks
    if objects := [chunk for chunk in chunks.values() if chunk.in_bucket]:
        directory_id = read_directory_id(disk, directory).number
        with world.bucket.without_faults() as store:
            backup_chunks.claim_objects(store, objects, directory_id, "a restore")
    disk.empty(BACKUP)


def restore_files(
    backup: FaultyFiles, member: Member, names: tuple[str, ...], random: Random
) -> None:
    """Copy a backup to `BACKUP` on a member's disk, and restore its data directory from it."""
    disk = member.machine.disk
    for name in ("manifest.json", *(file.name for file in read_manifest(backup, BACKUP).files)):
        disk.make_directory(f"{BACKUP}/{name}".rpartition("/")[0])
        disk.put(f"{BACKUP}/{name}", backup.content(f"{BACKUP}/{name}"))
    restore_member(
        disk,
        BACKUP,
        str(member.config.data_dir),
        member=member.config.node,
        members=names,
        cluster=None,
        group=None,
        random_bits=random.getrandbits,
    )


async def _stop_all(world: World) -> None:
    """Kill all members, and repair their machines."""
    members = world.members.values()
    while running := [member for member in members if not member.ended.is_set()]:
        for member in running:  # Other faults may restart a member meanwhile.
            if member.process is not None:
                member.process.die()
        await trio.sleep(0.001)
    for member in members:
        member.machine.disk.heal()
        member.machine.clock_offset_s = 0.0


def _start_all(world: World, feature: Feature) -> None:
    world.event_log.add("!", f"the group starts again after a {feature}")
    world.exercised.add(feature)
    world.has_gaps, world.damaged, world.dead = True, None, None
    world.checks.group_replaced()
    world.operator.group_replaced()
    # A member that lost power before the others were stopped would stay registered for minutes.
    world.event_log.add("!", "the name servers restart")
    for name_server in world.name_servers.values():
        name_server.kill()
        name_server.start()
    for member in world.members.values():
        world.start(member)
