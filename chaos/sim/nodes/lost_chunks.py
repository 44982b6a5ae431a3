"""Damages every copy of a chunk with pending messages, and gives the chunk up as an operator would.

Only the messages in that chunk are exempt from W20. The others must overtake them exactly once.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from chaos.sim.nodes.archive_checks import folder_of
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.world import World
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.lost_chunks import GiveUpChunk
from dledger_py.storage.chunk_format import HEADER, chunk_name

POLL_INTERVAL_S = 0.5


async def ruin_chunk(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Wait for a chunk of delayed or half messages, and damage it on all members."""
    assert world.archive is not None
    random = random_source(world.seed, f"ruin {fault.at_s}")
    topic = random.choice(sorted({*DELAY_TOPICS, HALF_TOPIC}))
    while not (chunks := [chunk for chunk in _chunks(world) if chunk.topic == topic]):  # noqa: ASYNC110 - the state of another process
        await trio.sleep(POLL_INTERVAL_S)
    for holder in world.members.values():
        disk, path = holder.machine.disk, f"{folder_of(holder)}/{chunk_name(chunks[-1].id)}"
        if chunk_name(chunks[-1].id) in disk.names(folder_of(holder)):
            world.archive.clients.ruined += disk.content(path)
            disk.flip_bit(path, len(HEADER), 0)
    world.nursery.start_soon(_give_up, world, chunks[-1], fault.for_s)


async def _give_up(world: World, chunk: Chunk, after_s: float) -> None:
    """Keep trying until the chunk is gone. It may also be repaired or expire in the meantime."""

    async def request(connection: Connection) -> None:
        with suppress(ClientError):
            give_up = GiveUpChunk(chunk=str(chunk.id), lost_messages_max=chunk.messages)
            await connection.call(give_up)
            world.event_log.add("!", f"gave up chunk {give_up.chunk} of {chunk.topic}")

    assert world.archive is not None
    await trio.sleep(after_s)
    while world.archive.checks.is_current(chunk.id):
        await world.archive.clients._keep_trying(request)
        await trio.sleep(POLL_INTERVAL_S)


def _chunks(world: World) -> list[Chunk]:
    assert world.archive is not None
    checks = world.archive.checks
    return [chunk for chunk in checks.recorded.values() if checks.is_current(chunk.id)]
