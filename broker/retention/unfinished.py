"""Keeps the unfinished messages of topics without a rule (`keep_unfinished`).

A message is *unfinished* if it is a dead letter that was neither resent nor discarded, if a group
that reads its topic has not consumed it, or if its topic waits for a first reader. This module adds
such messages to what the topics' rules keep, as `until consumed` without a bound would, and
`archiver` treats them alike.

Invariants:
- To make room, only chunks that nothing but abandoned groups need are given up. That excludes dead
  letters, topics without a reader, what a rule keeps, and every message that is still in the log.
- Whether a backlog may be given up depends only on the log. The free space decides only when that
  happens. Nothing is given up unless it is enough to end a shortage.

See also: docs/decisions/unfinished-work.md.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from math import inf
from operator import itemgetter
from typing import Final

from attrs import define, evolve, field

from dledger_py.broker.clients.current_readers import awaited_offsets, current_readers
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.lite_messages import queue_readers
from dledger_py.broker.retention.rules import Cuts, Rules, TopicCut, ends_of, highest
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state import archive, names
from dledger_py.broker.state.archive import Chunk, count_rows
from dledger_py.broker.state.commands.trims import without_pending
from dledger_py.broker.state.feature_level import LITE_ARCHIVE
from dledger_py.broker.state.readers import is_lite_parent
from dledger_py.broker.state.retention_rules import can_have_rule, rule_sources
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.offset_ranges import outside

SETTLING_MS: Final = 20_000
"""How long the members may take to delete a chunk's file and report their room again."""

Spare = Mapping[str, Sequence[Chunk]]
"""For each topic, the chunks that no rule keeps, oldest first."""


@define(eq=False)
class Unfinished:
    """Extends the results of `Rules` to the unfinished messages."""

    broker: BrokerContext
    rules: Rules
    _yielder: Yielder = field(factory=Yielder, init=False)
    _given_up_ms: float = field(default=-inf, init=False)

    def cut(
        self, topic: str, with_rule: Container[str], abandoned: Container[str] = ()
    ) -> TopicCut | None:
        """Return a cut that keeps a topic's unfinished messages, or None if that does not apply.

        The cut keeps nothing for the `abandoned` groups, except dead letters.
        """
        if topic == names.LITE_INDEX:  # `lite_messages` selects the unfinished ones.
            return TopicCut() if self.broker.state.feature_level.has(LITE_ARCHIVE) else None
        if names.waits_for_operator(topic) and topic not in with_rule:
            return self._dead_letters(topic)
        if names.is_retry_topic(topic):
            group = names.group_of_retry_topic(topic)
            sources = rule_sources(self.broker.state, topic)
            is_read = any(group in self._readers(source, with_rule) for source in sources)
            groups = [group] if is_read else []
        elif not (groups := self._readers(topic, with_rule)):
            return self._until_first_reader(topic, with_rule)
        groups = [group for group in groups if group not in abandoned]
        return self.rules.until_consumed(topic, groups) if groups else None

    async def cuts_for_trim(self) -> Cuts:
        """Return what must be copied before it leaves the log."""
        cuts = await self.rules.cuts()
        topics = self.broker.state.queues.by_topic if self.broker.keeps_unfinished else ()
        return evolve(cuts, by_topic={**cuts.by_topic, **await self._cuts_of(topics)})

    async def cuts_for_expiry(self) -> Cuts:
        """Return what stays in the archive."""
        cuts, state = await self.rules.cuts(), self.broker.state
        kept, spare = await self._cuts_of(state.archive.topics()), {}
        for topic in kept:
            by_rule = cuts.by_topic.get(topic) or TopicCut(unneeded=state.queues.ends(topic))
            spare[topic] = list(filter(by_rule.releases, state.archive.of_topic(topic)))
            await self._yielder.step(len(spare[topic]))
        if self.broker.keeps_unfinished:
            given_up = await self._beyond_room(spare, kept)
        else:
            given_up = self._beyond_limits(spare)
        for topic, chunks in given_up.items():
            if len(chunks) == len(spare[topic]) and not self.broker.keeps_unfinished:
                del kept[topic]
            else:
                unneeded = highest(kept[topic].unneeded, ends_of(chunks))
                kept[topic] = evolve(kept[topic], unneeded=unneeded)
        return evolve(cuts, by_topic={**cuts.by_topic, **kept})

    def _dead_letters(self, topic: str) -> TopicCut:
        """Keep each queue from the first letter that is not marked, or that a reader needs."""
        state, groups = self.broker.state, current_readers(self.broker, topic)
        ends = state.queues.ends(topic)
        cut = self.rules.until_consumed(topic, groups) if groups else TopicCut(unneeded=ends)
        unneeded = {}
        for queue_id, end in cut.unneeded.items():
            within = state.first_readable_offset(topic, queue_id), end
            unmarked = outside(state.dead_letter_marks.get(topic, queue_id).handled, within)
            stored = (
                part for part in unmarked if stored_messages(self.broker, topic, queue_id, part)
            )
            unneeded[queue_id] = next((first for first, _end in stored), end)
        return evolve(cut, unneeded=unneeded)

    def _until_first_reader(self, topic: str, with_rule: Container[str]) -> TopicCut | None:
        """Keep the messages of a topic without a reader, unless an operator has released them."""
        if topic in with_rule or (offsets := awaited_offsets(self.broker, topic)) is None:
            return None
        # If a group subscribes in the meantime, it needs the released messages too.
        guard = tuple((topic, queue_id, offset) for queue_id, offset in offsets.items())
        return TopicCut(unneeded=offsets, consumed=guard)

    def _readers(self, topic: str, with_rule: Container[str]) -> list[str]:
        """Return the readers of a topic that could have a rule, but has none."""
        if is_lite_parent(self.broker.state, topic):
            return queue_readers(self.broker, topic)
        config = self.broker.state.topics.get(topic)
        if config is None or topic in with_rule or not can_have_rule(config):
            return []
        return current_readers(self.broker, topic)

    async def _cuts_of(
        self, topics: Iterable[str], abandoned: Container[str] = ()
    ) -> dict[str, TopicCut]:
        topics, cuts = list(topics), {}
        rules = self.broker.state.retention_rules() if topics else {}
        for topic in topics:
            if cut := self.cut(topic, rules, abandoned):
                cuts[topic] = cut
            await self._yielder.step(10)
        return cuts

    async def _beyond_room(self, spare: Spare, kept: Mapping[str, TopicCut]) -> Spare:
        """Choose the chunks of abandoned backlogs that must go to make room."""
        broker, groups = self.broker, abandoned_groups(self.broker)
        if not groups or broker.monotonic_ms() < self._given_up_ms + SETTLING_MS:
            return {}
        kept_for_others = await self._cuts_of(spare, groups)
        finished, abandoned = [], []
        for topic, chunks in spare.items():
            ids = tuple(chunk.id for chunk in chunks)
            for chunk_id in without_pending(broker.state, ids, broker.now_ms()):
                chunk = broker.state.archive.chunks[chunk_id]
                if kept[topic].releases(chunk):
                    finished.append(chunk)
                elif topic not in kept_for_others or kept_for_others[topic].releases(chunk):
                    abandoned.append(chunk)
            await self._yielder.step(len(chunks))
        given_up: dict[str, list[Chunk]] = {}
        for chunk in choose_for_room(broker, abandoned, finished):
            given_up.setdefault(chunk.topic, []).append(chunk)
            self._given_up_ms = broker.monotonic_ms()
        return given_up

    def _beyond_limits(self, spare: Spare) -> Spare:
        """Choose the chunks that the log would not have any more.

        Turning `keep_unfinished` off must not delete what the log's limits allow.
        """
        broker, size_bytes = self.broker, self.broker.settings.limit("retention_bytes")
        age_ms = broker.settings.limit("retention_hours") * 3_600_000
        cutoff_ms = broker.now_ms() - broker.clock.age_limit_ms(age_ms) if age_ms else -1
        end, in_log = broker.ledger.committed_position, broker.state.log_losses.in_log
        return {
            topic: [
                chunk
                for chunk in chunks
                if chunk.newest_ms <= cutoff_ms
                or 0 < size_bytes <= end - in_log(chunk.end_position - 1)
            ]
            for topic, chunks in spare.items()
        }


def abandoned_groups(broker: BrokerContext) -> set[str]:
    """Return the groups that no consumer has used for `abandoned_after_s`."""
    if not (limit_ms := broker.settings.limit("abandoned_after_s") * 1000):
        return set()
    cutoff_ms = broker.now_ms() - broker.clock.age_limit_ms(limit_ms)
    return {
        group
        for group, since_ms in broker.state.idle_groups.since_ms.items()
        if since_ms <= cutoff_ms and broker.client_table.consumer_group(group) is None
    }


def choose_for_room(
    broker: BrokerContext, abandoned: Sequence[Chunk], finished: Sequence[Chunk]
) -> list[Chunk]:
    """Choose the abandoned chunks that must go for the disks, or else for the archive's table.

    `abandoned` has each topic's oldest chunk first. The `finished` chunks are deleted anyway.
    """
    needed_bytes = broker.disk.bytes_to_free(available_bytes=_disk_bytes([*abandoned, *finished]))
    if chosen := _choose(abandoned, _disk_bytes, needed_bytes - _disk_bytes(finished)):
        return chosen
    needed_rows = broker.state.archive.rows - int(archive.ROWS_MAX * archive.FULL_SHARE)
    return _choose(abandoned, count_rows, needed_rows - count_rows(finished))


def _choose(
    chunks: Sequence[Chunk], size_of: Callable[[Iterable[Chunk]], int], needed: int
) -> list[Chunk]:
    """Take the oldest chunk of the largest backlog until there are enough, or else take none."""
    if not 0 < needed <= size_of(chunks):
        return []
    # Each chunk is ranked by the size that its backlog has once the older chunks are gone.
    backlog_sizes, ranked = Counter[str](), []
    for chunk in reversed(chunks):
        backlog_sizes[chunk.topic] += size_of([chunk])
        ranked.append((backlog_sizes[chunk.topic], chunk))
    chosen = []
    for _backlog_size, chunk in sorted(ranked, key=itemgetter(0), reverse=True):
        if needed <= 0:
            break
        chosen.append(chunk)
        needed -= size_of([chunk])
    return chosen


def _disk_bytes(chunks: Iterable[Chunk]) -> int:
    return sum(chunk.disk_bytes for chunk in chunks)
