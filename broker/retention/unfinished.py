"""Keeps the unfinished messages of topics without a rule, while there is room (`keep_unfinished`).

A message is *unfinished* if it is a dead letter that was neither resent nor discarded, or if a
group that reads its topic has not consumed it. This module adds such messages to what the topics'
rules keep, as `until consumed` without a bound would, and `archiver` treats them alike.

Invariants: A message is given up only if the log's limits would have deleted it, and never if a
rule keeps it. Lack of room costs the topic that uses the most its oldest chunks, so an abandoned
group does not push out the few old jobs of another.

See also: docs/decisions/unfinished-work.md.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from heapq import nlargest
from operator import itemgetter
from typing import Final

from attrs import define, evolve, field

from dledger_py.broker.archive.health import Backlog
from dledger_py.broker.clients.current_readers import current_readers
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.rules import Cuts, Offsets, Rules, TopicCut, ends_of, highest
from dledger_py.broker.retention.sizes import archived_size, stored_messages
from dledger_py.broker.state import archive, names
from dledger_py.broker.state.archive import FULL_SHARE, Chunk, count_rows
from dledger_py.broker.state.feature_level import UNFINISHED
from dledger_py.broker.state.retention_rules import can_have_rule, rule_sources
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.offset_ranges import outside
from dledger_py.storage.formats import End

COPYING_SHARE: Final = 0.95
"""The share of the disk space above which the log is trimmed without copying unfinished messages.
It is reached if the archive fails or is too slow.
"""

BACKLOGS_MAX: Final = 5  # A warning names this many topics.

Spare = Mapping[str, Sequence[Chunk]]
"""For each topic, the chunks that no rule keeps, oldest first."""


@define(eq=False)
class Unfinished:
    """Extends the results of `Rules` to the unfinished messages."""

    broker: BrokerContext
    rules: Rules
    _yielder: Yielder = field(factory=Yielder, init=False)

    def cut(self, topic: str, with_rule: Container[str]) -> TopicCut | None:
        """Return a cut that keeps a topic's unfinished messages, or None if that does not apply."""
        if names.is_dead_letter_topic(topic) and topic not in with_rule:
            return self._dead_letters(topic)
        if names.is_retry_topic(topic):
            group, sources = (
                names.group_of_retry_topic(topic),
                rule_sources(self.broker.state, topic),
            )
            is_read = any(group in self._readers(source, with_rule) for source in sources)
            groups = [group] if is_read else []
        else:
            groups = self._readers(topic, with_rule)
        return self.rules.until_consumed(topic, groups) if groups else None

    def within_size(self, topic: str, cut: TopicCut, *, by_rule: TopicCut) -> TopicCut:
        """Restrict the result of `cut` to what the size limit allows, or a rule keeps."""
        spare = list(filter(by_rule.releases, self.broker.state.archive.of_topic(topic)))
        chunks = self._beyond_limits({topic: spare}, age_ms=0)[topic]
        return evolve(cut, unneeded=highest(cut.unneeded, ends_of(chunks)))

    async def cuts_for_trim(self) -> Cuts:
        """Return what must be copied before it leaves the log."""
        cuts = await self.rules.cuts()
        topics = self.broker.state.queues.by_topic if self.broker.keeps_unfinished else ()
        return evolve(cuts, by_topic={**cuts.by_topic, **await self._cuts_of(topics)})

    async def cuts_for_expiry(self) -> Cuts:
        """Return what stays in the archive."""
        cuts, state = await self.rules.cuts(), self.broker.state
        if not state.feature_level.has(UNFINISHED):
            return cuts
        kept, spare = await self._cuts_of(state.archive.topics()), {}
        for topic in kept:
            by_rule = cuts.by_topic.get(topic) or TopicCut(unneeded=state.queues.ends(topic))
            spare[topic] = list(filter(by_rule.releases, state.archive.of_topic(topic)))
            await self._yielder.step(len(spare[topic]))
        if self.broker.keeps_unfinished:
            given_up = self._beyond_room(spare, kept) or self._beyond_limits(spare, age_ms=0)
        else:
            age_ms = self.broker.settings.limit("retention_hours") * 3_600_000
            given_up = self._beyond_limits(spare, age_ms=age_ms)
        for topic, chunks in given_up.items():
            if len(chunks) == len(spare[topic]) and not self.broker.keeps_unfinished:
                del kept[topic]
            else:
                unneeded = highest(kept[topic].unneeded, ends_of(chunks))
                kept[topic] = evolve(kept[topic], unneeded=unneeded)
        return evolve(cuts, by_topic={**cuts.by_topic, **kept})

    def uncopied_point(self, trim_point: End) -> End | None:
        """Return how far room or the size limit forces a trim without copying, or None."""
        if not self.broker.keeps_unfinished:
            return None
        entry_log, size_bytes = self.broker.ledger.log, self._size_limit()
        start, log_end = entry_log.start.position, self.broker.ledger.committed_position
        ends = [end for end in entry_log.boundaries if end.position < trim_point.position]
        ends.append(trim_point)
        forced = [end for end in ends if 0 < size_bytes <= log_end - end.position]
        if (excess_bytes := self._excess_bytes(COPYING_SHARE, trim_point.position - start)) > 0:
            enough = (end for end in ends if end.position >= start + excess_bytes)
            forced.append(next(enough, trim_point))
        return max(forced, key=lambda end: end.position, default=None)

    async def report_backlogs(self) -> None:
        """Publish the largest old backlogs if room is running out, and none otherwise."""
        broker, backlogs = self.broker, []
        share = max(broker.disk.used_share(), broker.state.archive.used_share)
        # A warning ends at a lower share, because trims make the share fluctuate.
        margin = 0.05 if broker.archive.health.backlogs else 0.0
        if broker.keeps_unfinished and share >= archive.WARNING_SHARE - margin:
            # Every consumer group lags a little, so young messages do not count.
            age_ms = broker.config.retention_hours * 3_600_000 // 3
            position = await self.rules.ages.expired_position(broker.now_ms() - age_ms)
            for topic, cut in (await self._cuts_of(broker.state.queues.by_topic)).items():
                ends = await self.rules.offsets_at(topic, position)
                if size_bytes := await self._size_bytes(topic, cut.unneeded, ends):
                    backlogs.append(Backlog(size_bytes, topic, self._slowest_group(topic)))
        broker.archive.health.backlogs = nlargest(BACKLOGS_MAX, backlogs)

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

    def _readers(self, topic: str, with_rule: Container[str]) -> list[str]:
        """Return the readers of a topic that could have a rule, but has none."""
        config = self.broker.state.topics.get(topic)
        if config is None or topic in with_rule or not can_have_rule(config):
            return []
        return current_readers(self.broker, topic)

    async def _cuts_of(self, topics: Iterable[str]) -> dict[str, TopicCut]:
        topics, cuts = list(topics), {}
        rules = self.broker.state.retention_rules() if topics else {}
        for topic in topics:
            if cut := self.cut(topic, rules):
                cuts[topic] = cut
            await self._yielder.step(10)
        return cuts

    def _excess_bytes(self, share: float, spare_bytes: int) -> int:
        """Return by how much the data exceeds a share of the disk space.

        The result is 0 if giving up `spare_bytes` would not even end the refusal of sends.
        Something else has then filled the disk.
        """
        disk = self.broker.disk
        used_bytes, capacity_bytes = disk.used_bytes(), disk.smallest_capacity().size_bytes
        is_futile = used_bytes - spare_bytes > capacity_bytes + disk.floor_bytes
        return 0 if is_futile else used_bytes - int(capacity_bytes * share)

    def _beyond_room(self, spare: Spare, kept: Mapping[str, TopicCut]) -> Spare:
        """Choose the chunks that must go for the disks, or else for the archive's table."""
        chunks = [chunk for of_topic in spare.values() for chunk in of_topic]
        index_bytes = sum(chunk.disk_bytes for chunk in chunks if chunk.in_bucket)
        if index_bytes < self.broker.disk.smallest_capacity().size_bytes * (1 - COPYING_SHARE):
            # Giving up the objects in the bucket would cost much, and free only their indexes.
            on_disk = [chunk for chunk in chunks if not chunk.in_bucket]
        else:
            on_disk = chunks
        excess_bytes = self._excess_bytes(FULL_SHARE, sum(chunk.disk_bytes for chunk in on_disk))
        excess_rows = self.broker.state.archive.rows - int(archive.ROWS_MAX * FULL_SHARE)
        return _choose(on_disk, kept, lambda chunk: chunk.disk_bytes, excess_bytes) or _choose(
            chunks, kept, lambda chunk: count_rows((chunk,)), excess_rows
        )

    def _size_limit(self) -> int:
        """Return `retention_bytes` if it applies to unfinished messages, and otherwise 0."""
        settings = self.broker.settings
        is_overridden = self.broker.keeps_unfinished and settings.keeps_beyond_size
        return 0 if is_overridden else settings.limit("retention_bytes")

    def _beyond_limits(self, spare: Spare, *, age_ms: int) -> Spare:
        """Choose the chunks that the log would not have any more.

        Writing a limit must not delete what that limit allows.
        """
        broker, size_bytes = self.broker, self._size_limit()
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

    async def _size_bytes(self, topic: str, starts: Offsets, ends: Offsets) -> int:
        total = 0
        for queue_id, end in ends.items():
            within = starts.get(queue_id, 0), end
            total += archived_size(self.broker, topic, queue_id, within).size_bytes
            total += await self.rules.sizes.size_bytes(topic, queue_id, within)
        return total

    def _slowest_group(self, topic: str) -> str:
        if names.is_dead_letter_topic(topic):
            return topic.removeprefix(names.DEAD_LETTER_PREFIX)
        return min(
            current_readers(self.broker, topic),
            key=lambda group: sum(self.rules.until_consumed(topic, [group]).unneeded.values()),
            default="",
        )


def _choose(
    chunks: Sequence[Chunk], kept: Mapping[str, TopicCut], cost: Callable[[Chunk], int], excess: int
) -> Spare:
    """Choose chunks that cost `excess` together, each the oldest of the most costly topic."""
    if excess <= 0:
        return {}
    totals, ranked = Counter[str](), []
    for chunk in reversed(chunks):
        if kept[chunk.topic].releases(chunk):
            excess -= cost(chunk)  # It is finished, so it is deleted anyway.
        else:
            totals[chunk.topic] += cost(chunk)
            ranked.append((totals[chunk.topic], chunk))
    chosen: dict[str, list[Chunk]] = {}
    for _total, chunk in sorted(ranked, key=itemgetter(0), reverse=True):
        if excess <= 0:
            break
        chosen.setdefault(chunk.topic, []).append(chunk)
        excess -= cost(chunk)
    return chosen
