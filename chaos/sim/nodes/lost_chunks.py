"""Damages every copy of a chunk, and gives the chunk up as an operator would.

In the archive workload, the chunk has pending messages and is given up during the run. The other
pending messages must overtake it exactly once (W20). The applications' chunks stay damaged until
everything else has been delivered.
"""

from collections.abc import Callable

import trio

from chaos.checkers.delivery_events import GaveUp, Ruined
from chaos.sim.nodes.applications.model import PREFIX, values_in
from chaos.sim.nodes.applications.run import Applications
from chaos.sim.nodes.archive_checks import folder_of
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import FIRST_GROUP, Member
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.world import World
from dledger_py.archive.chunk_format import HEADER, chunk_name
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.client import ClientError
from dledger_py.remoting.commands.lost_chunks import GiveUpChunk

POLL_INTERVAL_S = 0.5
GIVE_UP_TIMEOUT_S = 60.0
PENDING_TOPICS = (*sorted(DELAY_TOPICS), HALF_TOPIC)


async def ruin_chunk(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Wait for a chunk of delayed or half messages, damage it, and give it up later."""
    assert world.archive is not None
    topic = random_source(world.seed, f"ruin {fault.at_s}").choice(PENDING_TOPICS)
    chunk = (await _wait_for_chunks(world, lambda chunk: chunk.topic == topic))[-1]
    world.archive.clients.ruined += _damage_everywhere(world, chunk)
    world.nursery.start_soon(_give_up, world, chunk, fault.for_s)


async def lose_chunk(world: World, fault: Fault, member: Member, other: Member) -> None:
    """Wait for a chunk with the applications' messages, and damage it for good."""
    preferred = PENDING_TOPICS if fault.size < 0.5 else (PREFIX,)
    chunks: list[Chunk] = []
    with trio.move_on_after(fault.for_s):
        chunks = await _wait_for_chunks(world, lambda chunk: chunk.topic.startswith(preferred))
    topics = (*PENDING_TOPICS, PREFIX)
    chunks = chunks or await _wait_for_chunks(world, lambda chunk: chunk.topic.startswith(topics))
    random_source(world.seed, f"ruin {fault.at_s}").shuffle(chunks)
    chunk = min(chunks, key=lambda chunk: len(chunk.spans))  # The other queues must keep moving.
    if _damage_everywhere(world, chunk):
        world.ruined.append(chunk)
        world.exercised.add(Feature.LOST_CHUNK)


async def give_up_all(world: World, applications: Applications) -> None:
    """Give up the chunks that `lose_chunk` has damaged. **Raises** Violation."""
    for chunk in world.ruined:
        with trio.move_on_after(GIVE_UP_TIMEOUT_S) as timeout:
            await _give_up(world, chunk, 0.0)
        if timeout.cancelled_caught:
            raise Violation(f"W9: chunk {chunk.id} of {chunk.topic} could not be given up")
    applications.context.record(GaveUp())


def _damage_everywhere(world: World, chunk: Chunk) -> bytes:
    """Flip a bit in the first block of each copy, and return the original content."""
    content, store = b"", world.bucket.store
    if (name := object_name(chunk.writer, chunk.id)) in store.objects:
        content = store.objects[name]
        store.objects[name] = _damaged(content)
    for holder in world.members.values():
        disk, folder = holder.machine.disk, folder_of(holder)
        if chunk_name(chunk.id) in disk.names(folder):
            content = disk.content(path := f"{folder}/{chunk_name(chunk.id)}")
            disk.flip_bit(path, len(HEADER), 0)
    world.event_log.add("!", f"ruined chunk {chunk.id} of {chunk.topic}")
    if world.applications is not None:
        world.applications.context.record(
            Ruined(
                broker=FIRST_GROUP,
                topic=chunk.topic,
                queue_ids=tuple(span.queue_id for span in chunk.spans),
                values=values_in(content),
            )
        )
    return content


def _damaged(content: bytes) -> bytes:
    changed = bytearray(content)
    changed[len(HEADER)] ^= 1
    return bytes(changed)


async def _give_up(world: World, chunk: Chunk, after_s: float) -> None:
    """Keep trying until the chunk is gone, or has turned out to have an intact copy."""
    await trio.sleep(after_s)
    request = GiveUpChunk(chunk=str(chunk.id), lost_messages_max=chunk.messages)
    while (leader := world.leader()) is None or chunk in _chunks(world):
        if leader is not None:
            try:
                async with world.clients[0].dial(leader.name) as connection:
                    await connection.call(request)
            except ClientError as error:
                world.event_log.add("!", f"cannot give up chunk {chunk.id}: {error}")
                if "intact copy" in str(error):
                    return
            else:
                world.event_log.add("!", f"gave up chunk {chunk.id} of {chunk.topic}")
        await trio.sleep(POLL_INTERVAL_S)


async def _wait_for_chunks(world: World, matches: Callable[[Chunk], bool]) -> list[Chunk]:
    while not (chunks := list(filter(matches, _chunks(world)))):  # noqa: ASYNC110 - the state of another process
        await trio.sleep(POLL_INTERVAL_S)
    return chunks


def _chunks(world: World) -> list[Chunk]:
    leader = world.leader()
    if leader is None or leader.broker is None:
        return []
    return list(leader.broker.context.state.archive.chunks.values())
