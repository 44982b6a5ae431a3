"""Tests that a restored snapshot equals the captured state, and that invalid data is rejected."""

import struct
import zlib
from pathlib import Path

import attrs
import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.access.users import Users
from dledger_py.broker.state import pop_rows, snapshot, snapshot_sections
from dledger_py.broker.state.archive import Archive
from dledger_py.broker.state.cbor import encode
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.commands.pops import Pop, PopMessages
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteGroup,
    DeleteTopic,
    EnsureTopics,
    PutGroup,
    PutTopic,
)
from dledger_py.broker.state.commands.transactions import CheckedTransactions
from dledger_py.broker.state.declined_puts import DeclinedPuts
from dledger_py.broker.state.deletions import Deletion, Deletions
from dledger_py.broker.state.errors import SnapshotRefused
from dledger_py.broker.state.feature_level import FeatureLevel
from dledger_py.broker.state.groups import GroupConfig, Groups
from dledger_py.broker.state.idempotency_keys import IdempotencyKeys
from dledger_py.broker.state.lease_requests import LeaseRequest
from dledger_py.broker.state.lite_subscriptions import LiteSubscriptions
from dledger_py.broker.state.lite_topics import GroupProgress, LiteTopics, Parent
from dledger_py.broker.state.locks import Locks, QueueLock
from dledger_py.broker.state.log_losses import LogLosses
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Moves, Recall
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.offsets import Offsets
from dledger_py.broker.state.ordered_pops import OrderedMessage, OrderedQueue, OrderedState
from dledger_py.broker.state.packed_table import PackedTable
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.pops import PopQueue, Pops
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.queues import QueueRange, Queues
from dledger_py.broker.state.quotas import UserQuotas
from dledger_py.broker.state.recalls import Minute, Recalls
from dledger_py.broker.state.request_modes import RequestMode, RequestModes
from dledger_py.broker.state.resets import Resets
from dledger_py.broker.state.rule_changes import RuleChanges
from dledger_py.broker.state.snapshot import (
    HEADER,
    SECTION,
    SectionKind,
    capture,
    encode_snapshot,
    restore_snapshot,
)
from dledger_py.broker.state.subscribers import Subscribers
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.broker.state.transactions import PendingHalfMessage, Transactions
from dledger_py.ledger.machine import LOSS_COMMAND, AppliedPoint
from tests.broker.state.contents import contents_of, state_digest
from tests.broker.state.example_commands import (
    EXAMPLES,
    LITE_PUT,
    MESSAGES,
    MOVE,
    Entry,
    lite_message,
    log_of,
    machine_of,
    payloads,
    put_idempotent,
    put_lite,
)

GOLDEN = Path(__file__).parents[2] / "golden" / "state" / "snapshots"
AT = AppliedPoint(index=7, term=3, position=4096)


def tables_of(machine: ReplicatedState) -> list[object]:
    return [getattr(machine, field.name) for field in attrs.fields(ReplicatedState)]


def ordered_pop(topic: str) -> PopMessages:
    request = LeaseRequest(topic=topic, queue_id=0, first_offset=0, next_offset=1, runs=((0, 1),))
    pop = Pop(
        group="shop", invisible_ms=60_000, ordered=True, attempt_id="", lease_requests=(request,)
    )
    return PopMessages(stamped_ms=1_700_000_009_700, pops=(pop,))


def example(version: int = snapshot.VERSION) -> ReplicatedState:
    """Return a state with rows in every table of the given snapshot version."""
    names = ["bills", "%RETRY%shop"] + ["SCHEDULE_TOPIC_XXXX"] * (version >= 3)
    topics = tuple(TopicConfig(name=name) for name in names)
    log = [
        encode_command(EXAMPLES["02-initialise"]),
        encode_command(EnsureTopics(stamped_ms=1_700_000_000_001, topics=topics)),
        encode_put_messages(1_700_000_000_002, MESSAGES),
        encode_command(EXAMPLES["09-commit-offsets"]),
    ]
    if version >= 2:
        log.append(encode_command(EXAMPLES["11-lock-queues"]))
    if version >= 3:
        waiting = [("SCHEDULE_TOPIC_XXXX", 2, 1_700_000_060_000, b"for later")] * 3
        log += [
            encode_put_messages(1_700_000_000_002, waiting),
            encode_command(EXAMPLES["14-recall-message"]),
            encode_move(MOVE, MESSAGES),
            encode_move(MOVE, MESSAGES),  # declined
        ]
        log.append(encode_command(EXAMPLES["17-reset-offsets"]))
        half_topic = TopicConfig(name=HALF_TOPIC, read_queues=1, write_queues=1)
        log.append(encode_command(EnsureTopics(stamped_ms=1_700_000_000_003, topics=(half_topic,))))
        log.append(encode_put_messages(1_700_000_000_004, [(HALF_TOPIC, 0, 0, b"half")] * 2))
        second = len(b"".join(log)) + 40 * len(log) - len(b"half")
        checked = CheckedTransactions(stamped_ms=1_700_000_000_005, halves=(second,))
        log.append(encode_command(checked))
    if version >= 4:
        log.append(encode_put_messages(1_700_000_000_006, MESSAGES))
        log += [
            encode_command(EXAMPLES[name])
            for name in ("19-pop-messages", "20-acknowledge-messages", "22-set-request-mode")
        ]
    if version >= 5:
        log += [
            encode_command(EXAMPLES["23-raise-feature-level"]),
            encode_command(DeleteTopic(stamped_ms=1_700_000_000_007, name="bills")),
            encode_command(EnsureTopics(stamped_ms=1_700_000_000_008, topics=topics[:1])),
            encode_command(DeleteTopic(stamped_ms=1_700_000_000_009, name="%RETRY%shop")),
            encode_command(evolve(EXAMPLES["14-recall-message"], unique_id="U2")),
        ]
    if version >= 6:
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=3)),
            encode_command(EXAMPLES["30-release-messages"]),
        ]
    if version >= 7:
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=4)),
            encode_put_messages(1_700_000_002_500, [("orders", 1, 0, b"keyed")] * 3),
            encode_command(EXAMPLES["31-pop-keyed-messages"]),
            LITE_PUT,
            put_lite(1_700_000_003_500, [lite_message("bills", "a")] * 64),
            encode_command(EXAMPLES["32-change-lite-subscription"]),
        ]
    if version >= 8:
        rule = (("reserve.time", "24"),)
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=6)),
            encode_command(PutTopic(stamped_ms=1, name="bills", attribute_changes=rule)),
            encode_command(evolve(EXAMPLES["36-record-chunk"], replaces=())),
            encode_command(EXAMPLES["38-expire-messages"]),
            encode_command(EXAMPLES["25-create-user"]),
            encode_command(EXAMPLES["40-put-user-quota"]),
        ]
    if version >= 9:
        deferring = EXAMPLES["53-pop-deferring-messages"]
        lease_request = evolve(deferring.pops[0].lease_requests[0], runs=(), refills=())
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=7)),
            encode_command(EXAMPLES["46-subscribe"]),
            encode_command(EXAMPLES["48-record-writers"]),
            encode_put_messages(1_700_000_003_600, [("orders", 1, 0, b"deferred")] * 6),
            encode_command(
                evolve(
                    deferring, pops=(evolve(deferring.pops[0], lease_requests=(lease_request,)),)
                )
            ),
            encode_command(EXAMPLES["52-interrupt-pops"]),
            encode_command(EXAMPLES["50-fail-messages"]),
            encode_put_messages(1_700_000_004_000, waiting),
            encode_move(evolve(MOVE, first_offset=4, next_offset=5, recalls_seen=100), []),
        ]
        log += [LOSS_COMMAND, encode_put_messages(1_700_000_009_000, MESSAGES), LOSS_COMMAND]
    if version >= 10:
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=8)),
            encode_command(DeleteTopic(stamped_ms=1_700_000_009_500, name="drafts")),
            encode_command(EXAMPLES["54-record-peer-topics"]),
            put_idempotent(1_700_000_009_600, "orders", "invoice-17"),
            encode_command(PutTopic(stamped_ms=1_700_000_009_600, name="%DLQ%shop")),
            encode_put_messages(1_700_000_009_600, [("%DLQ%shop", 0, 0, b"dead")] * 3),
            encode_command(EXAMPLES["74-mark-dead-letters"]),
            encode_command(ordered_pop("%DLQ%shop")),
            encode_command(evolve(EXAMPLES["73-purge-messages"], topic="%DLQ%shop")),
            encode_command(EXAMPLES["55-remove-peer"]),
            encode_command(EXAMPLES["56-place-topic"]),
            encode_command(EXAMPLES["58-set-closed"]),
            encode_command(evolve(EXAMPLES["82-advance-retirement"], stage=1)),
            encode_command(EXAMPLES["82-advance-retirement"]),
            encode_command(EXAMPLES["84-record-resize"]),
            encode_command(EXAMPLES["90-record-tags"]),
            encode_command(EXAMPLES["60-change-settings"]),
            encode_command(EXAMPLES["61-record-member-files"]),
            encode_command(EXAMPLES["71-return-with-errors"]),
        ]
    if version >= 11:
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=9)),
            encode_command(EXAMPLES["92-record-group-use"]),
        ]
    if version >= 12:
        log += [
            encode_command(evolve(EXAMPLES["23-raise-feature-level"], level=10)),
            encode_command(EXAMPLES["96-record-broadcasts"]),
            encode_command(EXAMPLES["98-keep-lite-links"]),
        ]
        bound = GroupConfig(name="gateway", attributes=(("lite.bind.topic", "bills"),))
        log += [
            encode_command(PutGroup(stamped_ms=1_700_000_008_000, config=bound)),
            encode_command(
                DeleteGroup(stamped_ms=1_700_000_009_000, name="gateway", clean_offsets=True)
            ),
        ]
    return machine_of(log)


def with_checksums(data: bytes) -> bytes:
    """Return the same sections with valid checksums, as a faulty encoder would write them."""
    header = data[: HEADER.size - 4]
    crc = zlib.crc32(header)
    parts = [header, struct.pack(">I", crc)]
    for kind, body in sections(data):
        crc = zlib.crc32(body, zlib.crc32(bytes((kind,)), crc))
        parts.append(SECTION.pack(kind, len(body), crc) + body)
    return b"".join(parts)


def sections(data: bytes) -> list[tuple[int, bytes]]:
    found, at = [], HEADER.size
    while at < len(data):
        kind, length, _crc = SECTION.unpack_from(data, at)
        at += SECTION.size
        found.append((kind, data[at : at + length]))
        at += length
    return found


def snapshot_of(*parts: tuple[int, object]) -> bytes:
    """Build a snapshot from these sections and a matching end section."""
    data = encode_snapshot(ReplicatedState(), AT)[: HEADER.size]
    for kind, plain in parts:
        body = encode(plain)
        data += SECTION.pack(kind, len(body), 0) + body
    body = encode([len(data)])
    return with_checksums(data + SECTION.pack(SectionKind.END, len(body), 0) + body)


logs = st.lists(payloads, max_size=15)
places = st.builds(
    AppliedPoint,
    index=st.integers(0, 2**63),
    term=st.integers(0, 2**63),
    position=st.integers(0, 2**63),
)


@given(logs, logs, places)
def test_a_restored_state_behaves_like_the_original(
    before: list[bytes], after: list[bytes], at: AppliedPoint
) -> None:
    original = machine_of(before)

    restored, found = restore_snapshot(encode_snapshot(original, at))

    assert at == found
    assert state_digest(original) == state_digest(restored)
    for entry in log_of(after):
        assert original.apply(entry) == restored.apply(entry)
    assert state_digest(original) == state_digest(restored)


@given(logs, logs, logs)
def test_adopting_a_restored_state_keeps_the_same_table_objects(
    overgrown: list[bytes], before: list[bytes], after: list[bytes]
) -> None:
    original, member = machine_of(before), machine_of(overgrown)
    held = tables_of(member)

    member.replace_with(restore_snapshot(encode_snapshot(original, AT))[0])

    assert contents_of(original) == contents_of(member)
    for entry in log_of(after):
        assert original.apply(entry) == member.apply(entry)
    assert state_digest(original) == state_digest(member)
    assert all(table is other for table, other in zip(held, tables_of(member), strict=True))


@given(logs)
def test_equal_states_give_equal_bytes(log: list[bytes]) -> None:
    """This holds even if one state was restored and so filled its tables in a different order."""
    machine = machine_of(log)
    data = encode_snapshot(machine, AT)

    assert data == encode_snapshot(restore_snapshot(data)[0], AT)


def test_the_order_of_creation_does_not_change_a_snapshot() -> None:
    topics = tuple(TopicConfig(name=name) for name in ("a", "b"))
    first, other = (
        machine_of([encode_command(EnsureTopics(stamped_ms=1, topics=order))])
        for order in (topics, topics[::-1])
    )

    assert encode_snapshot(first, AT) == encode_snapshot(other, AT)


def test_a_snapshot_matches_its_golden_bytes() -> None:
    """Every later release must be able to restore a snapshot from any earlier one."""
    for version in snapshot.VERSIONS:
        golden = bytes.fromhex((GOLDEN / f"version-{version}.hex").read_text())
        machine, at = restore_snapshot(memoryview(golden))

        assert (AT, contents_of(example(version))) == (at, contents_of(machine))
    assert golden == encode_snapshot(example(), AT)


@pytest.mark.parametrize("version", [4, 5, 6, 7, 8, 9, 10, 11])
def test_an_earlier_release_can_read_snapshots_of_its_feature_level(version: int) -> None:
    golden = bytes.fromhex((GOLDEN / f"version-{version}.hex").read_text())

    assert golden == encode_snapshot(example(version), AT)


def test_the_example_has_rows_in_every_section_from_level_4_on() -> None:
    kinds = {kind for kind, _body in sections(GOOD)}

    assert {kind for kind in SectionKind if kind >= SectionKind.POP_KEYS} <= kinds


def test_a_suspended_message_is_still_suspended_after_a_restore() -> None:
    restored, _at = restore_snapshot(encode_snapshot(example(), AT))

    assert ("shop", "orders", 3, 1, 1_700_000_002_000) in pop_rows.releases(restored.pops)


def test_every_field_of_the_state_is_in_the_snapshot() -> None:
    """Add a new state field to a new version of the snapshot first, and then to this test."""
    fields = {
        kind: {f.name for f in attrs.fields(kind)} for kind in (ReplicatedState, Topics, Groups)
    }
    fields |= {kind: {f.name for f in attrs.fields(kind)} for kind in (Queues, QueueRange, Offsets)}
    fields |= {
        kind: {f.name for f in attrs.fields(kind)} for kind in (Locks, QueueLock, Moves, Recall)
    }
    fields[DeclinedPuts] = {f.name for f in attrs.fields(DeclinedPuts)}
    fields[Resets] = {f.name for f in attrs.fields(Resets)}
    fields |= {
        kind: {f.name for f in attrs.fields(kind)} for kind in (Transactions, PendingHalfMessage)
    }
    fields |= {
        kind: {f.name for f in attrs.fields(kind)} for kind in (Pops, PopQueue, OrderedState)
    }
    fields |= {kind: {f.name for f in attrs.fields(kind)} for kind in (Checkpoint, OrderedMessage)}
    fields |= {kind: {f.name for f in attrs.fields(kind)} for kind in (RequestModes, RequestMode)}
    fields |= {kind: {f.name for f in attrs.fields(kind)} for kind in (Deletions, Deletion)}
    fields |= {kind: {f.name for f in attrs.fields(kind)} for kind in (Recalls, Minute)}
    fields |= {
        kind: {f.name for f in attrs.fields(kind)}
        for kind in (
            OrderedQueue,
            LiteTopics,
            Parent,
            GroupProgress,
            PackedTable,
            LiteSubscriptions,
        )
    }
    fields[Archive] = {f.name for f in attrs.fields(Archive)}
    fields[IdempotencyKeys] = {f.name for f in attrs.fields(IdempotencyKeys)}
    fields[RuleChanges] = {f.name for f in attrs.fields(RuleChanges)}
    fields[UserQuotas] = {f.name for f in attrs.fields(UserQuotas)}
    fields[Subscribers] = {f.name for f in attrs.fields(Subscribers)}
    fields[LogLosses] = {f.name for f in attrs.fields(LogLosses)}
    fields[Users] = {f.name for f in attrs.fields(Users)}
    fields[FeatureLevel] = {f.name for f in attrs.fields(FeatureLevel)}

    assert {
        ReplicatedState: {
            *("topics", "groups", "queues", "offsets", "locks", "moves", "declined_puts"),
            *(
                "resets",
                "transactions",
                "pops",
                "request_modes",
                "deletions",
                "change_times",
                "peers",
                "closure",
                "settings",
                "adoption",
                "idempotency_keys",
                "purges",
                "dead_letter_marks",
                "resizes",
                "group_tags",
                "idle_groups",
                "unread_topics",
                "feature_level",
                "users",
                "lite_topics",
                "lite_subscriptions",
                "archive",
                "user_quotas",
                "subscribers",
                "log_losses",
                "writers",
                *("topic_teams", "group_teams"),  # These are caches.
            ),
        },
        Topics: {"data_version", "by_name", "_sorted"},  # The last is derived from the others.
        Groups: {"data_version", "by_name"},
        IdempotencyKeys: {"_generations"},
        Queues: {"messages_total", "bytes_total", "by_topic", "lowest_new_offset"},
        QueueRange: {"min_offset", "next_offset", "last_stored_ms", "gaps"},
        Offsets: {"_groups", "_pairs"},  # The last is derived from the first.
        Locks: {"_groups", "_keys", "_usage"},  # The others are derived from the first.
        QueueLock: {"owner", "renewed_ms"},
        Moves: {
            *(
                "delivered_up_to_ms",
                "recalls_count",
                "recall_count_at_last_deletion",
                "_cursors",
                "_moved_ahead",
                "_recalls",
                "recall_hashes_by_minute",
            ),
        },
        Recall: {"number", "deliver_ms"},
        DeclinedPuts: {"_positions"},
        Resets: {"_groups", "_keys", "_usage"},
        Transactions: {"_pending"},
        PendingHalfMessage: {"queue_offset", "size", "stamped_ms", "checks", "checked_ms"},
        Pops: {"rows", "keyed_messages", "_queues", "_lite_attempts"},  # The last is derived.
        PopQueue: {
            "failed",
            *("next_offset", "checkpoints", "order", "purged_end"),
            # These are derived from the others.
            *("in_flight", "counted_keyed", "_by_lowest", "_by_time"),
        },
        OrderedState: {"attempt_id", "held"},
        # `changed` is not in snapshots, because only an embedded cluster's clock reads it.
        Checkpoint: {"offsets", "pending", "until_ms", "changed", "released", "deaths", "error"},
        OrderedMessage: {
            *("failed", "deaths", "error"),
            "pop_ms",
            "until_ms",
            "count",
            "changed",
            "released",
            "key",
            "first_offset",
        },
        # `_indexes` is derived.
        OrderedQueue: {"attempt_id", "held", "by_key", "deferred", "_indexes"},
        LiteTopics: {"count", "parents", "rows", "marks"},
        Parent: {"id", "topics", "messages", "next_group_id", "groups", "released"},
        GroupProgress: {"id", "consumed"},
        PackedTable: {"_decoder", "_buckets", "_cached"},
        LiteSubscriptions: {"pairs", "by_client", "_by_topic"},
        RequestModes: {"_modes", "_usage"},
        RequestMode: {"mode", "pop_share_queues"},
        Deletions: {"_topics", "_rows"},
        Deletion: {"position", "ends"},
        Recalls: {"count", "_minutes", "_cached_minute"},
        Minute: {"latest", "keys"},
        # `rows`, `disk_bytes` and `_topics` are derived from the chunks.
        Archive: {
            "highest_id",
            "rules_version",
            "rule_changes",
            "chunks",
            "_expired",
            "rows",
            "disk_bytes",
            "_topics",
        },
        RuleChanges: {"_versions", "_version_of_all"},
        UserQuotas: {"by_user"},
        Subscribers: {"by_pair"},
        Users: {"_users", "_size_bytes"},
        FeatureLevel: {"number"},
        LogLosses: {"is_gap_due", "positions", "shift"},  # The last is derived.
    } == fields


def test_a_captured_state_does_not_change() -> None:
    machine = example()
    expected = encode_snapshot(machine, AT)
    chunks = capture(machine, AT).chunks()
    found = next(chunks)
    for name in ("05-delete-topic", "06-ensure-groups", "08-delete-group"):
        machine.apply(Entry(9999, encode_command(EXAMPLES[name])))
    machine.apply(Entry(9999, encode_put_messages(5, [("bills", 1, 0, b"late")])))

    assert expected == found + b"".join(chunks)


def test_a_restored_machine_shares_no_state_with_the_original() -> None:
    machine = example()
    restored, _at = restore_snapshot(encode_snapshot(machine, AT))
    before = state_digest(machine)
    restored.apply(Entry(0, encode_put_messages(5, MESSAGES)))
    restored.apply(Entry(0, encode_command(EXAMPLES["08-delete-group"])))

    assert before == state_digest(machine)


def test_chunks_stay_small_however_large_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_sections, "ROWS_MAX", 10)
    monkeypatch.setattr(snapshot_sections, "BODY_BYTES_MAX", 300)
    topics = tuple(TopicConfig(name=f"topic-{n}" + "x" * (n % 80)) for n in range(200))
    machine = machine_of(
        [
            encode_command(EnsureTopics(stamped_ms=1, topics=topics)),
            encode_put_messages(2, [(topic.name, 3, 0, b"record") for topic in topics]),
        ]
    )
    chunks = list(capture(machine, AT).chunks())

    assert max(map(len, chunks)) <= 300 + SECTION.size
    assert contents_of(machine) == contents_of(restore_snapshot(b"".join(chunks))[0])
    per_kind = [kind for kind, _body in sections(b"".join(chunks))]
    assert per_kind.count(SectionKind.TOPICS) > 20, (
        "a section is halved where ten rows are too large"
    )
    assert per_kind.count(SectionKind.QUEUES) >= 20


def test_a_row_larger_than_a_chunk_gets_its_own_section(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_sections, "BODY_BYTES_MAX", 100)
    configs = [GroupConfig(name=f"g{n}", attributes=(("a", "x" * 500),)) for n in range(3)]
    machine = machine_of([encode_command(PutGroup(stamped_ms=1, config=c)) for c in configs])

    data = encode_snapshot(machine, AT)

    assert 3 == [kind for kind, _body in sections(data)].count(SectionKind.GROUPS)
    assert contents_of(machine) == contents_of(restore_snapshot(data)[0])


def test_every_flipped_bit_is_detected() -> None:
    data = encode_snapshot(example(), AT)
    for at in range(len(data)):
        damaged = bytearray(data)
        damaged[at] ^= 1 << at % 8
        with pytest.raises(SnapshotRefused):
            restore_snapshot(damaged)


def test_every_truncation_is_detected() -> None:
    data = encode_snapshot(example(), AT)
    for length in range(len(data)):
        with pytest.raises(SnapshotRefused, match="truncated"):
            restore_snapshot(data[:length])


@given(st.binary(max_size=100))
def test_random_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(SnapshotRefused):
        restore_snapshot(data)


def damaged(at: int) -> bytes:
    data = bytearray(GOOD)
    data[at] ^= 1
    return bytes(data)


def without(kind: SectionKind) -> bytes:
    """Return the valid snapshot with one section removed."""
    at = HEADER.size
    for number, body in sections(GOOD):
        size = SECTION.size + len(body)
        if number == kind:
            return GOOD[:at] + GOOD[at + size :]
        at += size
    raise AssertionError


def with_header(version: int, flags: int = 0) -> bytes:
    return with_checksums(GOOD[:8] + struct.pack(">HH", version, flags) + GOOD[12:])


GOOD = encode_snapshot(example(), AT)
COUNTERS = (SectionKind.COUNTERS, [[0, 0], [0, 0], 0, 0])
TOPIC = ["a", 1, 1, 6, "SINGLE_TAG", 0, False, []]


def pops(checkpoints: object = None, in_order: object = ()) -> list[object]:
    """Return a row of the POPS section."""
    if checkpoints is None:
        checkpoints = [[5, 1, 9, 1, [[5, 1]]]]
    return ["g", "a", 0, 7, checkpoints, "", list(in_order)]


@pytest.mark.parametrize(
    "data, reason",
    [
        (b"", "truncated snapshot: expected a 40-byte header, got 0 bytes"),
        (b"x" + GOOD[1:], "not a snapshot: bad magic number"),
        (damaged(20), "corrupt snapshot header: CRC is"),
        (
            with_header(13),
            r"version 13 with flags 0 \(expected a version up to 12 with flags 0\)",
        ),
        (with_header(0), "unsupported snapshot version 0 with flags 0"),
        (with_header(1, 1), "unsupported snapshot version 1 with flags 1"),
        (GOOD[: HEADER.size], "truncated snapshot: missing section at byte 40"),
        (GOOD[:-1], "corrupt snapshot: the section at .* only 3 remain$"),
        (
            damaged(HEADER.size + SECTION.size),
            "corrupt or misplaced section at byte 40: CRC",
        ),
        (damaged(HEADER.size), "corrupt or misplaced section at byte 40"),
        (without(SectionKind.GROUPS), "corrupt or misplaced section at byte .*: CRC"),
        (
            with_checksums(without(SectionKind.LOCKS)),
            "wrong snapshot length .* in the END section",
        ),
        (GOOD + b"\0", "1 trailing bytes after the end"),
        (GOOD + GOOD, f"{len(GOOD)} trailing bytes after the end"),
        (snapshot_of(), "does not start with a COUNTERS section"),
        (snapshot_of(COUNTERS, COUNTERS), "COUNTERS section at byte .* more than once"),
        (snapshot_of(COUNTERS, (99, [])), "unknown section kind 99"),
        (
            snapshot_of(COUNTERS, (SectionKind.CURSORS, [["a", 0, 1]])),
            "invalid cursor 1 for delay topic 'a', queue 0",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.RECALLS, [[1, "a", "U1", 5], [1, "a", "U2", 5]])),
            "RECALLS section at byte .*: the snapshot rows are not sorted: 1 follows 1",
        ),
        (
            snapshot_of((SectionKind.TOPICS, [TOPIC]), COUNTERS),
            "does not start with a COUNTERS section",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.GROUPS, []), (SectionKind.TOPICS, [TOPIC])),
            "unexpected TOPICS section after GROUPS",
        ),
        (snapshot_of(COUNTERS, (SectionKind.TOPICS, [TOPIC, TOPIC])), "'a' follows 'a'"),
        (
            snapshot_of(COUNTERS, (SectionKind.TOPICS, [TOPIC]), (SectionKind.TOPICS, [TOPIC])),
            "'a' follows",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.TOPICS, [TOPIC[:-1]])),
            "TOPICS section at byte .* of length 8, got 7",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.QUEUES, [["a", 0, 0, 1, 1]])),
            "invalid offset range 0-1 for topic 'a', queue 0",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.TRANSACTIONS, [[9, 0, 1, 1, -1, 0]])),
            "half message at log position 9 has a negative field",
        ),
        (
            snapshot_of(
                COUNTERS, (SectionKind.TRANSACTIONS, [[9, 0, 1, 1, 0, 0], [8, 1, 1, 1, 0, 0]])
            ),
            "8 follows 9",
        ),
        (
            snapshot_of(
                COUNTERS,
                (SectionKind.TOPICS, [TOPIC]),
                (SectionKind.OFFSETS, [["g", "a", 0, 2]]),
                (SectionKind.RESETS, [["g", "a", 0, 1, 0]]),
            ),
            "reset offset 1 does not match .*topic 'a', queue 0",
        ),
        (
            snapshot_of(
                COUNTERS, (SectionKind.TOPICS, [TOPIC]), (SectionKind.QUEUES, [["a", 0, 2, 1, 1]])
            ),
            "invalid offset range 2-1 for topic 'a', queue 0",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POP_KEYS, [["g", "a", 0, 77, "", [[5, None]]]])),
            "a message group of topic 'a' has no messages in flight",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.LITE_TOPICS, [[5, b"junk"]])),
            "cannot decode bucket 5",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.LITE_MARKS, [[5, b"\x81\xa40$63\x3f"]])),
            "bucket 5 is empty or contains another bucket's rows",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops()])),
            "in-flight offset 5 does not match",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops([])])),
            "in-flight messages for .* is empty",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops([[5, 1, 9, 0, [[5, 2]]]])])),
            "invalid bit mask 0",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops([[5, 1, 9, 4, [[5, 2]]]])])),
            "invalid bit mask 4",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops([[5, 1, 9, 1, [[5, 1]]]] * 2)])),
            r"checkpoint \(5, 1\) is a duplicate",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops([[5, 1, 9, 1, [[5, 99]]]])])),
            "99 messages in total",
        ),
        (
            snapshot_of(COUNTERS, (SectionKind.POPS, [pops([], [[6, 1, 9, 0], [5, 1, 9, 0]])])),
            "not sorted",
        ),
        (
            snapshot_of(
                COUNTERS, (SectionKind.TOPICS, [TOPIC]), (SectionKind.OFFSETS, [["g", "a", 0, -1]])
            ),
            "invalid offset -1 for topic 'a', queue 0",
        ),
    ],
)
def test_the_error_for_an_invalid_snapshot_names_the_problem(data: bytes, reason: str) -> None:
    with pytest.raises(SnapshotRefused, match=reason):
        restore_snapshot(data)


def test_the_invalid_examples_are_valid_without_their_corruption() -> None:
    assert GOOD == with_checksums(GOOD)
    restore_snapshot(snapshot_of(COUNTERS, (SectionKind.TOPICS, [TOPIC])))
