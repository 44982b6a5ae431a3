"""Makes lite topics expire within a run, checks their state, and records what is deleted.

- W14: A lite topic is deleted only if it is idle or all of its messages have been trimmed. With
  `keep_unfinished`, a trim excuses no loss, so the trimmed messages must have been consumed.
- W15: Every lite message in flight belongs to a lite topic that exists.
- W16: In an exclusive consumer group, a lite topic has at most one subscriber.

The limits of lite topics are minutes long, so the simulation treats each minute as a second.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any
from zlib import crc32

import trio
from attrs import define, field

from chaos.checkers.history import Discarded, Enqueued
from chaos.checkers.sequences import EXCLUSIVE_GROUP, KEYED_TOPIC, LITE_TOPIC
from chaos.recorder import Recorder
from chaos.sim.mutants.planted_bug import apply_patches
from chaos.sim.nodes.event_log import Violation
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.formats import UNIT
from dledger_py.broker.pop import lite_cleanup
from dledger_py.broker.pop.lite_cleanup import LiteCleanup
from dledger_py.broker.state.commands.lite import CleanUpLiteTopics
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.feature_level import LITE_ARCHIVE
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied
from dledger_py.remoting.commands.lite import lite_queue_name, split_lite_queue_name

EXPIRATION_S = 3
"""How long a lite topic may be idle. This is also the value of `lite.topic.expiration`."""

SPEED_UP = 60


@define(eq=False)
class LiteChecks:
    """Observes the commands that delete messages, on whichever member applies them first."""

    recorder: Recorder
    fail: Callable[[Violation], None]
    keeps_unfinished: bool
    _discards: set[Discarded] = field(factory=set)
    _keyed: dict[int, list[tuple[int, Enqueued]]] = field(factory=dict)
    """The offsets of the messages with message groups, by queue id."""
    _expiring: trio.Event = field(factory=trio.Event)

    def watched(self) -> AbstractContextManager[None]:
        """Shorten the time limits and observe deletions for the duration of the block."""
        cutoff_ms, commit = LiteCleanup._cutoff_ms, LiteCleanup._commit
        trim, clean_up = TrimLog.trim, CleanUpLiteTopics.apply

        async def announce_and_commit(cleanup: LiteCleanup, **expired: tuple[Any, ...]) -> None:
            if expired.get("topics"):
                self._expiring.set()
            await commit(cleanup, **expired)

        def record_and_trim(command: TrimLog, tables: Tables) -> Applied:
            if tables.topics.get(KEYED_TOPIC) is not None:  # A second broker group lacks it.
                keyed = {sent.key for queue in self._keyed.values() for _offset, sent in queue}
                for key in sorted(keyed) if self._is_kept(tables) else [None]:
                    self._discard(key, tables.log_losses.position_of(command.position))
            # If another topic cannot be archived, queues are trimmed well before the log is.
            for topic, queue_id, first_offset in command.queues:
                if topic == KEYED_TOPIC:
                    self._discard_keyed(queue_id, first_offset)
            return trim(command, tables)

        def clean_up_and_check(command: CleanUpLiteTopics, tables: Tables, at: int) -> Applied:
            before = dict(_lite_topics(tables))
            applied = clean_up(command, tables, at)
            for name in sorted(before.keys() - dict(_lite_topics(tables)).keys()):
                self._check_expired(tables, name, before[name], command.stamped_ms)
                if _is_idle(before[name], command.stamped_ms) or not self._is_kept(tables):
                    self._discard(name, at)
            return applied

        return apply_patches(
            (
                (lite_cleanup, "INTERVAL_S", lite_cleanup.INTERVAL_S / SPEED_UP),
                (lite_cleanup, "EXPIRATION_MINUTES_MIN", EXPIRATION_S),
                (LiteCleanup, "_cutoff_ms", lambda task, ms: cutoff_ms(task, ms // SPEED_UP)),
                (LiteCleanup, "_commit", announce_and_commit),
                (TrimLog, "trim", record_and_trim),
                (CleanUpLiteTopics, "apply", clean_up_and_check),
            )
        )

    def stored(self, sent: Enqueued, queue_id: int, offset: int) -> None:
        """Remember where a message is, so that a trim of its queue can be recorded."""
        if sent.topic == KEYED_TOPIC:
            self._keyed.setdefault(queue_id, []).append((offset, sent))

    async def wait_expiring(self) -> None:
        """Wait until a leader proposes to delete a lite topic, or should have done so."""
        self._expiring = trio.Event()
        with trio.move_on_after(3 * EXPIRATION_S):
            await self._expiring.wait()

    def _is_kept(self, tables: Tables) -> bool:
        return self.keeps_unfinished and tables.feature_level.has(LITE_ARCHIVE)

    def _check_expired(self, tables: Tables, name: str, row: LiteTopic, now_ms: int) -> None:
        idle_ms = now_ms - row.last_stored_ms
        is_trimmed = row.last_index_offset < tables.queues.min_offset(LITE_INDEX, 0)
        if not _is_idle(row, now_ms) and not is_trimmed:
            self.fail(Violation(f"W14: {name} was deleted {idle_ms} ms after its last message"))

    def _discard_keyed(self, queue_id: int, first_offset: int) -> None:
        for offset, sent in self._keyed.get(queue_id, ()):
            if offset < first_offset:
                self._discard(sent.key, sent.number + 1)

    def _discard(self, key: str | None, below: int) -> None:
        event = Discarded(key=key, below=below)
        if event not in self._discards:
            self._discards.add(event)
            self.recorder.add(event)


def _is_idle(row: LiteTopic, now_ms: int) -> bool:
    return now_ms - row.last_stored_ms >= EXPIRATION_S * 1000


def check_lite_state(tables: Tables) -> None:
    """Check one member's pops and subscriptions. **Raises** Violation if they are inconsistent."""
    for (group, topic, queue_id), _queue in tables.pops.queues():
        if lite_name := split_lite_queue_name(topic):
            row = tables.lite_topics.get(*lite_name)
            if row is None or row.queue_id != queue_id:
                raise Violation(f"W15: {group} has messages in flight from the deleted {topic}")
    owners: dict[str, str] = {}
    for (group, client_id), subscription in tables.lite_subscriptions.by_client.items():
        for name in sorted(subscription.names) if group == EXCLUSIVE_GROUP else ():
            if owners.setdefault(name, client_id) != client_id:
                raise Violation(f"W16: both {owners[name]} and {client_id} subscribe to {name}")


def lite_index_checksum(broker: BrokerContext) -> int:
    """Return a checksum of the offsets and log positions of every lite message in the log.

    The links are left out, because a rebuilt index has no links to trimmed messages.
    """
    checksum, first_in_log = 0, broker.state.queues.min_offset(LITE_INDEX, 0)
    for name, row in sorted(dict(_lite_topics(broker.state)).items()):
        topic = lite_queue_name(LITE_TOPIC, name)
        first = broker.lite_index.offset_at(row, first_in_log)
        units = broker.lite_index.range(topic, row.queue_id, first, row.next_offset - first).data
        positions = [position for position, _size, _link in UNIT.iter_unpack(units)]
        checksum = crc32(f"{name} {first} {positions}".encode(), checksum)
    return checksum


def _lite_topics(tables: Tables) -> Iterator[tuple[str, LiteTopic]]:
    for number in tables.lite_topics.rows.bucket_numbers():
        yield from tables.lite_topics.in_bucket(LITE_TOPIC, number).items()
