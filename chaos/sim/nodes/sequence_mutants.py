"""Planted bugs in order per message group and in lite topics."""

from collections.abc import Iterator
from typing import Any

from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.plan import Fault
from dledger_py.broker.formats import UNIT
from dledger_py.broker.pop.keyed_selection import KeyedSelection
from dledger_py.broker.pop.lite_cleanup import LiteCleanup
from dledger_py.broker.pop.lite_readers import LiteReaders
from dledger_py.broker.state import pop_rows
from dledger_py.broker.state.commands.lite import ChangeLiteSubscription
from dledger_py.broker.state.effects import Effect, IndexMessages
from dledger_py.broker.state.lite_topics import LiteTopic, LiteTopics
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.ordered_pops import OrderedMessage, OrderedQueue
from dledger_py.broker.store import rebuild

original_deliver, original_find = OrderedMessage.deliver, KeyedSelection._find_free_keys
original_append, original_get = LiteTopics._append, LiteTopics.get
original_replay, original_first_unfinished = rebuild._replay, LiteReaders.first_unfinished


def deliver_without_blocking(
    self: OrderedMessage, stamped_ms: int, invisible_ms: int, first_offset: int | None = None
) -> None:
    """Leave a key free while its messages are in flight."""
    original_deliver(self, stamped_ms, invisible_ms if first_offset is None else 0, first_offset)


def find_keys_newest_first(self: KeyedSelection) -> None:
    """Offer the last waiting message of each free key instead of the first."""
    original_find(self)
    self._free = {key: offsets[-1:] for key, offsets in self._free.items()}


def link_to_previous_unit(self: LiteTopics, *args: Any) -> int:
    """Link each message to the previous unit, which may belong to another lite topic."""
    return min(1, original_append(self, *args))


def get_any_queue_id(
    self: LiteTopics, parent: str, name: str, queue_id: int | None = None
) -> LiteTopic | None:
    """Treat a re-created lite topic as the one that expired."""
    return original_get(self, parent, name)


def skip_first_unfinished(self: LiteReaders, row_key: str, row: LiteTopic) -> int:
    """Treat one more message of each lite topic as consumed."""
    return original_first_unfinished(self, row_key, row) + 1


def replay_without_links(*args: Any) -> Iterator[Effect]:
    """Rebuild the lite index like an ordinary queue, whose messages have no tags."""
    for effect in original_replay(*args):
        if isinstance(effect, IndexMessages) and effect.topic == LITE_INDEX:
            units = (UNIT.pack(*unit[:2], 0) for unit in UNIT.iter_unpack(effect.units))
            yield IndexMessages(LITE_INDEX, 0, effect.first_offset, b"".join(units))
        else:
            yield effect


def idle_immediately(self: LiteCleanup, parent: str) -> int:
    """Ignore the expiration time."""
    return self.broker.now_ms()


RESTARTS = tuple(
    Fault(at_s=at_s, kind="stop", target=f"n{at_s % 3}", other="n0", for_s=0.1)
    for at_s in (4, 6, 8)
)
"""A plan that stops each member in turn, so that each one restarts from a snapshot."""

LOST_QUEUES = (Fault(at_s=6.5, kind="lost queues", target="n1", other="n0", for_s=0.1),)

SLOW_DISKS = tuple(
    Fault(at_s=3, kind="slow disk", target=f"n{number}", other="n0", for_s=99.0, size=0.05)
    for number in range(3)
)
"""A plan that delays commits, so that several proposals are in flight together."""


UNFINISHED_SEQUENCES = Mix.of(Workload.SEQUENCES, Feature.TRIMMING, Feature.UNFINISHED)


def _mutant(name: str, *patches: Any, **options: Any) -> Mutant:
    defaults: dict[str, Any] = {"mix": Mix.of(Workload.SEQUENCES), "seconds": 5.0, "faults": ()}
    return Mutant(name=name, patches=patches, **(defaults | options))


MUTANTS = (
    _mutant(
        "a keyed pop ignores a blocked key", (OrderedMessage, "deliver", deliver_without_blocking)
    ),
    _mutant(
        "a keyed pop skips the first messages of a key",
        (KeyedSelection, "_find_free_keys", find_keys_newest_first),
        (OrderedQueue, "may_pop_keyed", lambda *_args: True),
    ),
    _mutant(
        "a snapshot forgets the keys",
        (pop_rows, "key_rows", lambda _pops: []),
        faults=RESTARTS,
        seconds=10.0,
    ),
    _mutant("a lite link is wrong", (LiteTopics, "_append", link_to_previous_unit)),
    _mutant(
        "a rebuilt lite index has no links",
        (rebuild, "_replay", replay_without_links),
        mix=Mix.of(Workload.SEQUENCES, Feature.TRIMMING),
        faults=LOST_QUEUES,
        first_seed=10,
        seeds=80,  # About one seed in ten catches this mutant.
        seconds=10.0,
    ),
    _mutant(
        "a trim skips the first unfinished message of a lite topic",
        (LiteReaders, "first_unfinished", skip_first_unfinished),
        mix=UNFINISHED_SEQUENCES,
        seconds=10.0,
    ),
    _mutant(
        "a lease request ignores the lite queue id",
        (LiteTopics, "get", get_any_queue_id),
        faults=SLOW_DISKS,
        seconds=20.0,
    ),
    _mutant("a lite topic expires early", (LiteCleanup, "_idle_cutoff_ms", idle_immediately)),
    _mutant(
        "an exclusive subscription evicts no one",
        (ChangeLiteSubscription, "_evict", lambda *_args: []),
    ),
)
