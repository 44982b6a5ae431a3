"""Records what to do with each line of an export, in a temporary database.

Invariants: A message that the promoted site has is never sent, even on request, so a resend is safe
to repeat. A value of a compacted topic is replaced by the promoted site's own writes of its key,
and by those of the file's later values that the site has, but not by the file's earlier values.

See also: `broker.sites.resend_rules` has the rules that depend on the broker group's state.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from attrs import define, field, frozen

from dledger_py.remoting.commands.send import IDEMPOTENCY_WINDOW_MS
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.commands.site_resends import (
    Decision,
    Fingerprint,
    Presence,
    idempotency_digest,
    key_digest,
    message_digest,
)

ALREADY_STORED: Final = "already stored"
UNDECIDED: Final = "the transaction is undecided"
REPEATED: Final = "the producer has repeated it with its idempotency key"

_SAME_SEND: Final = f"idempotency_key = ? AND abs(born - ?) < {IDEMPOTENCY_WINDOW_MS}"

_SCHEMA: Final = f"""
    PRAGMA journal_mode = OFF;
    CREATE TABLE repeats (digest BLOB PRIMARY KEY, count INTEGER) WITHOUT ROWID;
    CREATE TABLE lines (
        line INTEGER PRIMARY KEY, broker TEXT, topic TEXT, id TEXT, digest BLOB, key BLOB,
        born INTEGER, verdict TEXT, is_forced INTEGER, queue_id INTEGER, reason TEXT DEFAULT '',
        is_guarded INTEGER DEFAULT 0, is_replaced INTEGER DEFAULT 0, presence INTEGER DEFAULT 0,
        half_position INTEGER, half_offset INTEGER, idempotency_key BLOB,
        records_key INTEGER DEFAULT 0, is_repeated INTEGER DEFAULT 0
    );
    CREATE INDEX by_idempotency_key ON lines (idempotency_key) WHERE idempotency_key IS NOT NULL;
    CREATE INDEX by_digest ON lines (digest);
    CREATE INDEX by_key ON lines (key) WHERE is_guarded AND NOT is_replaced;
    CREATE INDEX by_topic ON lines (topic);
    CREATE VIEW outcomes AS SELECT *, CASE
        WHEN presence = {Presence.STORED} THEN '{ALREADY_STORED}'
        WHEN presence = {Presence.PENDING_HALF} AND verdict IS NOT 'committed'
            THEN '{ALREADY_STORED}'
        WHEN reason = '{UNDECIDED}' THEN reason
        WHEN is_forced THEN ''
        WHEN reason != '' THEN reason
        WHEN presence = {Presence.ENDED_HALF} THEN 'the promoted site has ended the transaction'
        WHEN is_repeated THEN '{REPEATED}'
        WHEN is_replaced THEN 'the key has a newer value'
        ELSE '' END AS skip_reason FROM lines;
"""


class Step(NamedTuple):
    """What to do with one line."""

    skip_reason: str
    id: str
    broker_name: str
    queue_id: int
    is_forced: bool
    records_key: bool
    """Whether the message is sent with its idempotency key."""
    is_guarded: bool
    """Whether the message may be stored only if its key is unchanged."""
    half_position: int | None
    """The pending half message to commit instead of sending the message."""
    half_offset: int | None


class SkippedMessage(NamedTuple):
    """A message that is not sent."""

    line: int
    topic: str
    id: str
    reason: str


@frozen(kw_only=True)
class TopicSummary:
    """How many messages of a topic are to be sent, and how many are skipped for each reason."""

    topic: str
    to_send: int
    skipped: dict[str, int]


@define(eq=False)
class ResendPlan:
    """The plan for one file. Lines before `from_line` only serve to recognise earlier resends."""

    from_line: int
    _database: sqlite3.Connection = field(factory=lambda: sqlite3.connect(""), init=False)

    def __attrs_post_init__(self) -> None:
        self._database.executescript(_SCHEMA)

    def close(self) -> None:
        """Delete the database."""
        self._database.close()

    def count_repeat(self, digest: bytes) -> int:
        """Return how often this method has been called with this value."""
        self._database.execute(
            "INSERT INTO repeats VALUES (?, 1) ON CONFLICT (digest) DO UPDATE SET count = count+1",
            (digest,),
        )
        rows = self._database.execute("SELECT count FROM repeats WHERE digest = ?", (digest,))
        return int(rows.fetchone()[0])

    def add(
        self, line: int, message: ExportedMessage, id_: str, reason: str, *, is_forced: bool
    ) -> None:
        """Add a line. *message* must have its id among its properties."""
        topic, properties = message.topic, message.properties
        digests = message_digest(topic, properties, message.body), key_digest(topic, properties)
        details = message.born_timestamp, message.transaction, is_forced, message.queue_id, reason
        sent_under = idempotency_digest(topic, properties)
        # If the old site stored two messages with one key, the second had it only as a property.
        earlier = f"SELECT 1 FROM lines WHERE {_SAME_SEND} AND digest != ?"
        values = sent_under, message.born_timestamp, digests[0]
        if sent_under and self._database.execute(earlier, values).fetchone():
            sent_under = None
        self._database.execute(
            "INSERT INTO lines (line, broker, topic, id, digest, key, born, verdict, is_forced, "
            "queue_id, reason, idempotency_key) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (line, message.broker_name, topic, id_, *digests, *details, sent_under),
        )

    def decide(self, line: int, decision: Decision) -> None:
        """Record a broker group's decision."""
        self._database.execute(
            "UPDATE lines SET queue_id = ?, is_guarded = ? AND verdict IS NOT 'undecided', "
            "records_key = ? AND idempotency_key IS NOT NULL WHERE line = ?",
            (decision.queue_id, decision.replaces_value, decision.records_key, line),
        )
        self.skip_line(line, decision.skip_reason)

    def redirect(self, line: int, broker_name: str, queue_id: int) -> None:
        """Send a message to another broker group."""
        query = "UPDATE lines SET broker = ?, queue_id = ? WHERE line = ?"
        self._database.execute(query, (broker_name, queue_id, line))

    def skip_line(self, line: int, reason: str) -> None:
        """Skip one message."""
        query = "UPDATE lines SET reason = ? WHERE line = ? AND reason = ''"
        self._database.execute(query, (reason, line))

    def skip_topic(self, topic: str, reason: str, broker_name: str | None = None) -> None:
        """Skip the remaining messages of a topic, in all broker groups or in one."""
        self._database.execute(
            "UPDATE lines SET reason = ? WHERE topic = ? AND reason = '' "
            "AND broker = coalesce(?, broker)",
            (reason, topic, broker_name),
        )

    def compare(self, broker_name: str, fork_position: int, found: Iterable[Fingerprint]) -> None:
        """Record messages that a broker group of the promoted site has."""
        execute = self._database.execute
        for stored in found:
            query = "SELECT max(line) FROM lines WHERE digest = ?"
            (line,) = execute(query, (stored.message,)).fetchone()
            if line is not None:
                self._record_presence(broker_name, stored)
            elif stored.idempotency_key and stored.position >= fork_position:
                repeat = f"UPDATE lines SET is_repeated = 1 WHERE {_SAME_SEND}"
                execute(repeat, (stored.idempotency_key, stored.born_ms))
            if stored.key is None:
                continue
            replace = (
                "UPDATE lines INDEXED BY by_key SET is_replaced = 1 "
                "WHERE is_guarded AND NOT is_replaced AND key = ? AND "
            )
            if line is not None:
                execute(replace + "line < ?", (stored.key, line))
            else:  # Broker groups share no log, so only the producers' clocks order their writes.
                is_after_fork = stored.position >= fork_position
                execute(
                    replace + "CASE broker WHEN ? THEN ? ELSE born <= ? END",
                    (stored.key, broker_name, is_after_fork, stored.born_ms),
                )

    def _record_presence(self, broker_name: str, stored: Fingerprint) -> None:
        self._database.execute(
            "UPDATE lines SET presence = max(presence, ?) WHERE digest = ?",
            (stored.presence, stored.message),
        )
        if stored.presence == Presence.PENDING_HALF:  # Another group's producer commits its own.
            place = stored.position, stored.queue_offset
            self._database.execute(
                "UPDATE lines SET half_position = ?, half_offset = ?, "
                "presence = CASE broker WHEN ? THEN presence ELSE ? END WHERE digest = ?",
                (*place, broker_name, Presence.STORED, stored.message),
            )

    def skip_repeated_lines(self) -> None:
        """Keep one copy of each message in the file: the first, or the last of a key's value."""
        self._database.execute(
            "UPDATE lines SET presence = ?1 WHERE line IN (SELECT line FROM (SELECT line, "
            "row_number() OVER (PARTITION BY digest ORDER BY is_guarded * -line, line) AS copy "
            "FROM outcomes WHERE skip_reason = '' AND line >= ?2) WHERE copy > 1)",
            (Presence.STORED, self.from_line),
        )

    def step(self, line: int) -> Step:
        """Return what to do with a line."""
        rows = self._database.execute(
            "SELECT skip_reason, id, broker, queue_id, is_forced, records_key AND NOT is_repeated, "
            "is_guarded AND NOT is_forced, half_position, half_offset FROM outcomes WHERE line = ?",
            (line,),
        )
        return Step(*rows.fetchone())

    def skipped(self) -> Iterator[SkippedMessage]:
        """Yield the skipped messages, except those that are already stored."""
        rows = self._database.execute(
            "SELECT line, topic, id, skip_reason FROM outcomes "
            "WHERE line >= ? AND skip_reason NOT IN ('', ?) ORDER BY line",
            (self.from_line, ALREADY_STORED),
        )
        return map(SkippedMessage._make, rows)

    def summary(self) -> list[TopicSummary]:
        """Count the messages of each topic."""
        counts: dict[str, dict[str, int]] = {}
        for topic, reason, count in self._database.execute(
            "SELECT topic, skip_reason, count(*) FROM outcomes WHERE line >= ? GROUP BY 1, 2",
            (self.from_line,),
        ):
            counts.setdefault(topic, {})[reason] = count
        return [
            TopicSummary(topic=topic, to_send=reasons.pop("", 0), skipped=reasons)
            for topic, reasons in sorted(counts.items())
        ]
