"""Handles the requests that list unreadable chunks, examine one, and give it up.

Invariants: A chunk is never given up if a copy is intact, or if the bucket does not respond.

See also: `archive.examination` finds the intact messages, and docs/decisions/archive.md
explains the design.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import trio
from attrs import define, evolve, field

from dledger_py.broker.admin.whole_group import combine_responses, relay_to_leader
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.archive.examination import Examination, examine
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.state import names, needs
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.commands import lost_chunks as commands
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.lost_chunks import (
    EXAMINATION_TIMEOUT_S,
    ChunkList,
    ChunkLoss,
    GetUnreadableChunks,
    GiveUpChunk,
    LostMessages,
    UnreadableChunk,
)
from dledger_py.remoting.commands.offset_ranges import joined
from dledger_py.remoting.router import Refused, RequestContext, Response, handles

LISTED_MAX: Final = 1000
"""How many chunks each member lists. A new member lacks all of them until it has copied them."""


@define(eq=False)
class LostChunkHandler:
    """Handles the requests about unreadable chunks (codes 59020 and 59021)."""

    broker: BrokerContext
    losses: UnreadLosses
    _examining: trio.Lock = field(factory=trio.Lock, init=False)
    """An examination has all copies of a chunk in memory, so only one runs at a time."""

    @handles(GetUnreadableChunks)
    async def get(self, request: GetUnreadableChunks, context: RequestContext) -> Response[Any]:
        """List what all reachable members have found, or examine one chunk."""
        if request.chunk is not None:
            async with self._examining:
                loss = await self._loss(await examine(self.broker, self._chunk(request.chunk)))
            return Response(body=encode_body(loss))
        return await combine_responses(_join_lists, self.broker, context, self._own_list)

    @handles(GiveUpChunk)
    async def give_up(self, request: GiveUpChunk, context: RequestContext) -> Response[Any]:
        """Replace a chunk with its intact messages, and report the loss of the others."""
        if not self.broker.leadership.leads:
            return await relay_to_leader(self.broker, context, EXAMINATION_TIMEOUT_S)
        async with self._examining:
            examination = await examine(self.broker, self._chunk(request.chunk))
            loss = await self._loss(examination)
            if holders := loss.intact_copies:
                raise Refused(f"chunk {request.chunk} is not lost: {holders[0]} has an intact copy")
            if loss.lost_messages > request.lost_messages_max:
                raise Refused(
                    f"giving up chunk {request.chunk} would lose {loss.lost_messages} messages, "
                    f"but only {request.lost_messages_max} were accepted; examine it again"
                )
            async with self.broker.archive.writing:
                remainder = await self._store_remainder(examination)
                await self._commit(examination.chunk, remainder, loss)
        return Response(body=encode_body(loss))

    async def _own_list(self) -> Response[None]:
        chunk_ids = self.broker.archive.health.unreadable(LISTED_MAX)
        chunks = filter(None, map(self.broker.state.archive.get, chunk_ids))
        return Response(body=encode_body(ChunkList(chunks=tuple(map(self._describe, chunks)))))

    def _chunk(self, label: str) -> Chunk:
        term, _, sequence = label.partition("-")
        if len(label) > 41 or not (term.isdecimal() and sequence.isdecimal()):
            raise InvalidParameter(f"invalid chunk {label!r:.60} (expected an id such as 3-17)")
        if (chunk := self.broker.state.archive.get((int(term), int(sequence)))) is None:
            raise InvalidParameter(
                f"broker group {self.broker.config.broker_name} has no chunk {label}; it may have "
                "expired, or have been replaced or given up"
            )
        return chunk

    def _describe(self, chunk: Chunk) -> UnreadableChunk:
        config, problem = self.broker.config, self.broker.archive.health.problem(chunk.id)
        return UnreadableChunk(
            chunk=str(chunk.id),
            broker_name=config.broker_name,
            topic=chunk.topic,
            kind=_kind_of(chunk.topic),
            messages=chunk.messages,
            size_bytes=chunk.size_bytes,
            oldest_ms=chunk.oldest_ms,
            newest_ms=chunk.newest_ms,
            problems={config.node: problem} if problem else {},
        )

    async def _loss(self, examination: Examination) -> ChunkLoss:
        """Find out how many of the lost messages are pending, and who has not consumed them."""
        state, topic, yielder = self.broker.state, examination.chunk.topic, Yielder()
        losses = self.losses
        readers = await losses.find_readers()
        counted, unread = [], Counter[str]()
        for part in examination.lost:
            queue, offsets = (topic, part.queue_id), (part.first_offset, part.last_offset + 1)
            ranges = {group: list[needs.Range]() for group in readers.get(topic, ())}
            for item in losses.find_unread(readers, {queue: offsets[1]}):
                ranges[item.group].append(item.offsets)
            for group, unread_ranges in ranges.items():
                popped = state.pops.get((group, *queue))
                for checkpoint in popped.checkpoints.values() if popped else ():
                    unread_ranges += ((offset, offset + 1) for offset in checkpoint.in_flight())
                unread[group] += self._count(topic, part, unread_ranges)
            pending = needs.pending_ranges(state, *queue, offsets, self.broker.now_ms())
            counted.append(evolve(part, pending=self._count(topic, part, pending)))
            await yielder.step(100)
        return ChunkLoss(
            chunk=self._describe(examination.chunk),
            copies=examination.copies,
            intact_messages=examination.intact.messages,
            lost=tuple(counted),
            unread=dict(+unread),
        )

    def _count(self, topic: str, part: LostMessages, ranges: list[needs.Range]) -> int:
        """Count the lost messages within these ranges of offsets, which may contain gaps."""
        within = (
            (max(start, part.first_offset), min(end, part.last_offset + 1))
            for start, end in joined(ranges)
        )
        counts = (stored_messages(self.broker, topic, part.queue_id, item) for item in within)
        return min(sum(counts), part.messages)

    # --- giving up -------------------------------------------------------------------------------

    async def _store_remainder(self, examination: Examination) -> Chunk | None:
        archive, chunk = self.broker.archive, examination.chunk
        if not examination.intact.messages:
            return None
        try:
            built = await self.broker.run_in_thread(examination.intact.finish, archive.next_id())
            writer = await archive.store(built, local=not chunk.in_bucket)
        except StoreFailed as error:
            raise Refused(f"cannot keep the intact messages: {error}") from error
        return Chunk.of(built.summary, writer, pending_only=chunk.pending_only)

    async def _commit(self, chunk: Chunk, remainder: Chunk | None, loss: ChunkLoss) -> None:
        lost_halves = loss.lost if chunk.topic == names.HALF_TOPIC else ()
        command = commands.GiveUpChunk(
            stamped_ms=self.broker.now_ms(),
            chunk_id=chunk.id,
            remainder=remainder,
            lost_halves=tuple((lost.first_offset, lost.last_offset + 1) for lost in lost_halves),
        )
        finished, outcomes = trio.Event(), list[object]()

        def complete(outcome: object) -> None:
            # The loss is reported here, because the request may be cancelled at any time.
            if not isinstance(outcome, Exception):
                self._report(loss)
            outcomes.append(outcome)
            finished.set()

        self.broker.proposer.propose(command, complete, complete)
        await finished.wait()
        if isinstance(outcomes[0], Exception):
            raise outcomes[0]

    def _report(self, loss: ChunkLoss) -> None:
        label, topic = loss.chunk.chunk, loss.chunk.topic
        report = self.losses.events.report
        text = (
            f"an operator gave up chunk {label} of {topic}: {loss.lost_messages} of its messages "
            f"are lost, and {loss.intact_messages} were kept"
        )
        report("archive.chunk_given_up", label, text, topic=topic, count=loss.lost_messages)
        unread = loss.unread
        if loss.chunk.kind in ("delayed", "half"):  # No group knows these messages yet.
            unread = +Counter({"": sum(lost.pending for lost in loss.lost)})
        for group, count in unread.items():
            self.broker.rates.expired_unread_by_group.of((topic, group)).total += count
            messages = "1 message" if count == 1 else f"{count} messages"
            reason = f"{group} had not consumed" if group else "had not been delivered"
            text = f"giving up chunk {label} deleted {messages} of {topic} that {reason}"
            report("retention.deleted_unread", group or topic, text, topic=topic, count=count)


def _kind_of(topic: str) -> str:
    if topic in DELAY_TOPICS:
        return "delayed"
    if topic == names.HALF_TOPIC:
        return "half"
    if topic == names.LITE_INDEX:
        return "lite"
    return "retry" if names.is_retry_topic(topic) else "ordinary"


def _join_lists(bodies: Sequence[bytes]) -> bytes:
    chunks: dict[str, UnreadableChunk] = {}
    for body in bodies:
        for chunk in decode_body(ChunkList, body, dialect_bytes_max=len(body)).chunks:
            chunks.setdefault(chunk.chunk, chunk).problems.update(chunk.problems)
    return encode_body(ChunkList(chunks=tuple(chunks.values())))
