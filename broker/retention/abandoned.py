"""Decides which consumer groups are abandoned, and how much of their backlogs to give up for room.

Invariants: Whether a backlog may be given up depends only on the log. The free space decides only
when that happens. Nothing is given up unless it is enough to end a shortage.

See also: `unfinished` finds the backlogs, and docs/decisions/unfinished-work.md has the reasons.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import archive
from dledger_py.broker.state.archive import Chunk, count_rows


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
