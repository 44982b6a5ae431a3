"""Imports small synthetic stores. The checks in `apache/` import those of Apache's real brokers."""

import errno
import json
import shutil
import struct
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from rocksdict import Options, Rdict

from bench.apache_store import BROKER_NAME, SyntheticStore
from dledger_py import native
from dledger_py.admin.definitions.units import format_retention
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.lite_index import LiteIndex
from dledger_py.broker.store.queue_files import QueueFiles
from dledger_py.broker.store.state_machine import BrokerStateMachine
from dledger_py.cli.main import cli
from dledger_py.cli.migrate.offline import METADATA_FORMATS
from dledger_py.ledger.errors import FellBehind
from dledger_py.ledger.persistence.log_commands import commands_between
from dledger_py.ledger.persistence.snapshotter import load_latest_snapshot
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.metadata.layouts import LAYOUTS
from dledger_py.migration.offline import conversion, store_import, target
from dledger_py.migration.offline.broker_conf import BrokerConf, read_broker_conf
from dledger_py.migration.offline.store_import import ImportOptions, import_store
from dledger_py.remoting.wire.message import (
    BatchItem,
    decode_record,
    encode_batch_body,
    pack_host,
    tags_code,
)
from dledger_py.storage import Corrupt, Identity, RealFiles, new_log, recover
from tests.broker.running_brokers import brokers, dial, send

pytestmark = pytest.mark.usefixtures("instant_syncs")

NOW_MS = time.time_ns() // 1_000_000
FILE_BYTES = 4096
IDENTITY = Identity(cluster="dledger", group=BROKER_NAME, member="n0")
ONE_MEMBER = BrokerConf(dledger_members=1)
both_formats = pytest.mark.parametrize("term", [None, 2], ids=["plain", "dledger"])


@pytest.fixture
def store(tmp_path) -> SyntheticStore:
    return SyntheticStore(tmp_path / "store", NOW_MS - 60_000, FILE_BYTES)


def run(*stores: SyntheticStore, **options):
    defaults = {"into": stores[0].directory.parent / "new", "members": ["n0"], "conf": ONE_MEMBER}
    directories = [store.close() for store in stores]
    arguments = ImportOptions(stores=directories, broker_name=BROKER_NAME, **defaults | options)
    return import_store(arguments, now_ms=NOW_MS)


def notes_of(*stores: SyntheticStore, **options) -> str:
    return "\n".join(run(*stores, **options).notes)


class Imported:
    """The contents of an imported directory, loaded in the same way as by a starting member."""

    def __init__(self, store: SyntheticStore, *, rebuild: bool = False) -> None:
        directory = store.directory.parent / "new" / "n0"
        self.state = ReplicatedState()
        self.queues = ConsumeQueues(QueueFiles(directory / "consumequeue"))
        machine = BrokerStateMachine(self.state, self.queues)
        with closing(recover(RealFiles(), str(directory), IDENTITY)) as recovered:
            log = recovered.log
            self.checked_bytes = recovered.checked_bytes
            self.commands = list(commands_between(log, log.first_index, log.last_index))
            _, snapshot = load_latest_snapshot(RealFiles(), str(directory), IDENTITY, log)
        assert snapshot.place.index == self.commands[-1].index
        if rebuild:
            machine.rebuild(snapshot.body, lambda: iter(self.commands))
        else:
            assert machine.restore(snapshot.body)

    def units(self, topic: str, queue_id: int = 0) -> list[tuple[int, int, int]]:
        first = self.queues.min_offset(topic, queue_id)
        with closing(self.queues):
            return list(UNIT.iter_unpack(self.queues.range(topic, queue_id, first, 10_000).data))

    def record(self, position: int):
        command = max((c for c in self.commands if c.position < position), key=lambda c: c.index)
        return decode_record(command.payload, position - command.position)

    def bodies(self, topic: str, queue_id: int = 0) -> dict[int, bytes]:
        units = enumerate(self.units(topic, queue_id), self.queues.min_offset(topic, queue_id))
        return {offset: self.record(unit[0]).body for offset, unit in units}


def fill(store: SyntheticStore, count: int) -> list[int]:
    return [store.put("t", 0, b"%03d" % number * 50) for number in range(count)]


def overwrite(store: SyntheticStore, position: int, data: bytes) -> None:
    with store.path_of(position).open("r+b") as file:
        file.seek(position % FILE_BYTES)
        file.write(data)


def index_queue(store: SyntheticStore, topic: str, next_offset: int, position: int) -> None:
    """Write Apache's consume queue 0 of a topic."""
    directory = store.directory / "consumequeue" / topic / "0"
    directory.mkdir(parents=True)
    (directory / (20 * "0")).write_bytes(UNIT.pack(position, 99, 0) * next_offset + bytes(200))


@pytest.mark.parametrize("rebuild", [False, True], ids=["checkpoint", "rebuilt queues"])
def test_a_switched_store_keeps_its_offsets_and_fields(store, rebuild) -> None:
    store.position, store.next_offsets["t", 0] = 3 * FILE_BYTES, 299_990
    fill(store, 20)
    store.end_file()
    store.term = 1
    store.put("t", 0, b"tagged", "TAGS\x01a\x02KEYS\x01k\x02", flag=7, reconsume_times=2)
    store.append(b"")
    store.term = 4
    store.put("t", 0, b"v6", born_host=pack_host("::1", 5))
    store.put(long_topic := "%RETRY%" + 100 * "g" + "_" + 50 * "t", 0, b"v2")
    store.put("t", 0, b"rolled back", sys_flag=12, queue_offset=0)

    run(store)

    imported = Imported(store, rebuild=rebuild)
    expected = [b"%03d" % number * 50 for number in range(20)] + [b"tagged", b"v6"]
    assert imported.bodies("t") == dict(enumerate(expected, 299_990))
    assert imported.bodies(long_topic) == {0: b"v2"}
    position, _size, code = imported.units("t")[20]
    record = imported.record(position)
    assert (record.flag, record.reconsume_times, record.property("KEYS")) == (7, 2, "k")
    assert (record.store_timestamp_ms, code) == (store.stored_ms, tags_code("a"))
    assert imported.units("t")[0][0] > store.position, "old positions must not be reused"


def test_entries_are_stamped_with_the_store_times(store) -> None:
    times_ms = [NOW_MS - hours * 3_600_000 for hours in (100, 100, 50, 1)]
    for store.stored_ms in times_ms:
        store.put("t", 0, b"")

    assert "The oldest message is 100 hours old" in notes_of(store)

    stamps = [decode_command(command.payload).stamped_ms for command in Imported(store).commands]
    assert stamps == [*times_ms[1:], NOW_MS]


def test_retention_rules_are_imported_without_deleting_or_losing_anything_silently(store) -> None:
    compacted = {"cleanup.policy": "COMPACTION"}
    attributes = {
        "short": {"reserve.time": "1"},
        "old": {"reserve.time": "96"},
        "long": {"reserve.time": "720"},
        "state": compacted | {"reserve.time": "720"},
        "whole": compacted,
    }
    store.position, store.stored_ms = FILE_BYTES, NOW_MS - 100 * 3_600_000
    store.next_offsets["state", 0] = 7
    for name, values in attributes.items():
        store.put(name, 0, b"x")
        store.topics[name] = {"attributes": values}

    with pytest.raises(MigrationRefused, match=r"keep them: 'old'\..* old broker: 'state'\."):
        run(store)
    notes = notes_of(store, accept_data_loss=True)

    state = Imported(store).state
    assert [format_retention(state.retention_rule(name)) for name in attributes] == [
        *("default", "4d", "30d", "compacted", "compacted")
    ]
    assert "reserve.time=1 of topic 'short' is left out" in notes
    assert "reserve.time=720 of topic 'state' is not imported" in notes
    assert "to keep them: 'old'." in notes
    assert "before you stop the old broker: 'state'." in notes


def test_a_start_reads_only_the_last_segment(store, monkeypatch) -> None:
    monkeypatch.setattr(new_log.NewLog.__init__, "__defaults__", (1000,))
    for store.stored_ms in range(NOW_MS - 1_000_000, NOW_MS, 20_000):
        fill(store, 1)

    run(store)

    imported = Imported(store)
    assert len(imported.bodies("t")) == 50
    assert imported.checked_bytes < 1500


def test_an_empty_queue_keeps_its_end_and_consumer_offsets_are_clamped(store) -> None:
    store.position, store.topics["expired"] = FILE_BYTES, {}
    index_queue(store, "expired", 7, position=100)
    index_queue(store, "t", 6, store.put("t", 0, b"", queue_offset=5))
    store.offsets = {"expired@g": {0: 2}, "t@g": {0: 5, 1: 3}, "t@ahead": {0: 9}, "gone@g": {0: 1}}

    notes = notes_of(store)

    state = Imported(store).state
    assert state.queues.min_offset("expired", 0) == state.queues.next_offset("expired", 0) == 7
    assert state.offsets.state() == [
        ["ahead", "t", 0, 6],
        ["g", "expired", 0, 7],
        ["g", "t", 0, 5],
        ["g", "t", 1, 0],
    ]
    assert "g in expired/0 from 2 to 7" in notes


def test_the_ends_of_batch_queues_and_of_queues_in_rocksdb_are_read(store) -> None:
    store.position, store.topics = FILE_BYTES, {"batches": {}, "rocks": {}}
    fill(store, 1)
    directory = store.directory / "batchconsumequeue" / "batches" / "2"
    directory.mkdir(parents=True)
    (directory / (20 * "0")).write_bytes(struct.pack(">qi16xqh8x", 9, 99, 40, 3) + bytes(92))
    options = Options(raw_mode=True)
    with closing(Rdict(str(store.directory / "consumequeue"), options)) as database:
        offsets = database.create_column_family("offset", options)
        offsets[b"\0\0\0\5\1rocks\1max\1\0\0\0\3"] = struct.pack(">qq", 9, 6)
        offsets[b"\0\0\0\5\1rocks\1min\1\0\0\0\3"] = struct.pack(">qq", 1, 2)
        del offsets

    selection = run(store).plan.selection

    assert selection.queue_range("batches", 2) == (43, 43)
    assert selection.queue_range("rocks", 3) == (7, 7)


def test_messages_of_deleted_and_recreated_topics_are_reported_and_left_out(store) -> None:
    for queue_id in (1, 0, 0):
        store.put("again", queue_id, b"old")
    store.put("again", 2, b"new")
    store.put("again", 0, b"new", queue_offset=0)
    store.put("deleted", 0, b"")
    del store.topics["deleted"]

    notes = notes_of(store)

    imported = Imported(store)
    assert [imported.bodies("again", n) for n in range(3)] == [{0: b"new"}, {}, {0: b"new"}]
    assert "'again (3)'" in notes
    assert "'deleted (1)'" in notes


@pytest.mark.parametrize(
    "flushed_ms, kept",
    [(None, {}), (NOW_MS, {}), (1, {0: b"old"})],
    ids=["no checkpoint", "flushed", "not flushed"],
)
def test_a_missing_consume_queue_proves_a_deletion_only_if_it_was_flushed(store, flushed_ms, kept):
    store.put("again", 0, b"old")
    index_queue(store, "t", 1, store.put("t", 0, b""))
    store.put("not-indexed-yet", 0, b"last")
    if flushed_ms is not None:
        (store.directory / "abort").touch()
        (store.directory / "checkpoint").write_bytes(struct.pack(">qq", NOW_MS, flushed_ms))

    run(store)

    imported = Imported(store)
    assert (imported.bodies("again"), imported.bodies("not-indexed-yet")) == (kept, {0: b"last"})


def test_offsets_that_skip_or_repeat_are_renumbered_without_loss(store) -> None:
    for offset in (10, 11, 11, 15, 16):
        store.put("t", 0, b"%d" % offset, queue_offset=offset)
    store.offsets = {"t@early": {0: 11}, "t@in-gap": {0: 13}, "t@late": {0: 16}}

    assert "skip or repeat" in notes_of(store)

    imported = Imported(store)
    assert imported.bodies("t") == {12: b"10", 13: b"11", 14: b"11", 15: b"15", 16: b"16"}
    assert [row[3] for row in imported.state.offsets.state()] == [13, 15, 16]


def test_a_queue_beyond_the_queue_count_is_kept(store) -> None:
    store.put("t", 20, b"far")

    assert "'t/20'" in notes_of(store)

    imported = Imported(store)
    assert (imported.bodies("t", 20), imported.state.topics.get("t").queues) == ({0: b"far"}, 16)


def test_an_inner_batch_becomes_one_message_per_offset(store) -> None:
    items = [BatchItem(0, b"a", b"TAGS\x01x"), BatchItem(0, b"b", b"TAGS\x01y")]
    store.put("t", 0, encode_batch_body(items), sys_flag=0xC0, queue_offset=4)
    store.put("t", 0, b"c", queue_offset=6)

    assert not notes_of(store)

    imported = Imported(store)
    assert imported.bodies("t") == {4: b"a", 5: b"b", 6: b"c"}
    assert [unit[2] for unit in imported.units("t")] == [tags_code("x"), tags_code("y"), 0]
    assert imported.record(imported.units("t")[0][0]).sys_flag == 0


def test_lite_topics_keep_their_messages_and_their_progress(store) -> None:
    store.topics["p"] = {"attributes": {"message.type": "LITE"}}
    for name, offset in (("a", 7), ("expired", 0), ("a", 8), ("expired", 0), ("a", 9)):
        properties = f"__LITE_TOPIC\x01{name}\x02INNER_MULTI_QUEUE_OFFSET\x01{offset}\x02"
        store.put("p", 0, b"%d" % offset, properties)
    store.offsets = {"%LMQ%$p$a@g": {0: 9}}

    run(store)

    imported = Imported(store)
    lite_topics = imported.state.lite_topics
    index = LiteIndex(lite_topics, imported.queues)
    offset, row = lite_topics.offset("g", "p", "a"), lite_topics.get("p", "a")
    ((position, _size, _link),) = UNIT.iter_unpack(
        index.range("%LMQ%$p$a", row.queue_id, offset, 9).data
    )
    record = imported.record(position)
    assert (record.body, record.properties) == (b"9", "__LITE_TOPIC\x01a\x02")
    assert (lite_topics.get("p", "expired").next_offset, len(imported.bodies("p"))) == (1, 5)


def test_an_oversized_message_is_left_out_only_on_request(store, monkeypatch) -> None:
    monkeypatch.setattr(conversion, "RECORD_BYTES_MAX", 1000)
    monkeypatch.setattr(native, "compiled", None)  # It never sees records of the real limit's size.
    for body in (b"a", bytes(1000), b"b"):
        store.put("t", 0, body)

    with pytest.raises(MigrationRefused, match=r"byte 93: the message at offset 1 of topic 't'"):
        run(store)
    assert "too large" in notes_of(store, accept_data_loss=True)

    assert Imported(store).bodies("t") == {1: b"a", 2: b"b"}


@both_formats
@pytest.mark.parametrize("lost_bytes", [2, 20, 150])
def test_a_torn_last_record_is_reported(store, term, lost_bytes) -> None:
    store.term = term
    fill(store, 2)
    store.put("t", 0, 100 * b"x", "KEYS\x01key\x02")
    overwrite(store, store.position - lost_bytes, bytes(lost_bytes))

    assert "The log ends with an incomplete record" in notes_of(store)

    assert len(Imported(store).bodies("t")) == 2


@both_formats
@pytest.mark.parametrize("at, data", [(100, b"!"), (4, b"!"), (0, b"\x7f"), (0, bytes(300))])
def test_damage_before_valid_records_is_refused_with_its_place(store, term, at, data) -> None:
    store.term = term
    position = fill(store, 40)[20]
    overwrite(store, position + at, data)
    place = f"{store.path_of(position)}, byte {position % FILE_BYTES - (48 if term else 0)}: "

    with pytest.raises(MigrationRefused, match=f"{place}.*the log continues"):
        run(store)
    assert not list((store.directory.parent / "new").iterdir())
    assert "The log is damaged" in notes_of(store, accept_data_loss=True)

    assert len(Imported(store).bodies("t")) == 20


def test_entries_that_a_dledger_follower_truncated_are_not_damage(store) -> None:
    store.term = 1
    store.position = fill(store, 6)[2] - 48
    store.term, store.index = 2, 2
    store.put("t", 0, b"new leader", queue_offset=2)

    run(store)

    assert list(Imported(store).bodies("t").values())[2:] == [b"new leader"]


def test_a_refilled_dledger_follower_starts_inside_its_first_file(store) -> None:
    store.term, store.index, store.position = 1, 9, 1000
    fill(store, 3)

    assert "The first 1000 bytes" in notes_of(store)

    assert len(Imported(store).bodies("t")) == 3


@pytest.mark.parametrize("missing, error", [(20, "should start at"), (39, "consume queues refer")])
def test_a_missing_file_is_refused(store, missing, error) -> None:
    positions = fill(store, 40)
    index_queue(store, "t", 40, positions[-1])
    store.path_of(positions[missing]).unlink()

    with pytest.raises(MigrationRefused, match=error):
        run(store)


def test_an_unknown_format_is_refused(store) -> None:
    fill(store, 1)
    overwrite(store, 0, b"something else entirely")

    with pytest.raises(MigrationRefused, match="00000000000000000000, byte 0: unknown format"):
        run(store)


def test_a_commit_log_outside_the_store_is_found_through_broker_conf(store, tmp_path) -> None:
    index_queue(store, "t", 1, *fill(store, 1))
    (store.directory / "commitlog").rename(tmp_path / "disk")
    conf = tmp_path / "broker.conf"
    conf.write_text(f"storePathRootDir={store.directory}\nstorePathCommitLog={tmp_path}/disk\n")

    with pytest.raises(MigrationRefused, match="--commit-log"):
        run(store)

    assert run(store, conf=read_broker_conf(conf)).plan.messages == 1


def test_a_running_broker_is_refused(store) -> None:
    lock = store.close() / "lock"
    script = "import fcntl, sys; f = open(sys.argv[1], 'w'); fcntl.lockf(f, 2, 1); print(); input()"
    command = [sys.executable, "-uS", "-c", script, lock]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as broker:
        broker.stdout.readline()
        try:
            with pytest.raises(MigrationRefused, match=r"lock, byte 0: .* running broker"):
                run(store)
        finally:
            broker.communicate(b"\n")


def test_the_member_with_the_highest_term_wins_and_the_newest_offsets_are_used(tmp_path) -> None:
    members = [SyntheticStore(tmp_path / name, NOW_MS, FILE_BYTES, term=1) for name in "abc"]
    longest, follower, leader = members
    fill(longest, 30)
    for member, offset in ((follower, 1), (leader, 2)):
        fill(member, 3)
        member.term, member.offsets = 2, {"t@g": {0: offset}}
        member.put("t", 0, b"")

    result = run(*members)

    assert (result.source.store.directory.name, result.plan.messages) == ("b", 4)
    assert (result.plan.offsets, result.notes) == ({("g", "t", 0): 2}, [])
    assert "they are ahead of those in" in notes_of(follower, leader, into=None, dry_run=True)


def put_in_a_minority(store: SyntheticStore) -> None:
    store.term = 1
    fill(store, 1)


def put_in_an_invalid_topic(store: SyntheticStore) -> None:
    store.put("a.b", 0, b"x")


def put_in_tiered_storage(store: SyntheticStore) -> None:
    fill(store, 1)
    (store.close() / "config" / "tieredStoreMetadata.json").write_text("{}")


def put_before_a_power_failure(store: SyntheticStore) -> None:
    fill(store, 1)
    index_queue(store, "t", 2, store.position)
    (store.close() / "abort").touch()


@pytest.mark.parametrize(
    "put, loss",
    [
        (put_in_a_minority, "not a majority"),
        (put_in_an_invalid_topic, "invalid name or the limit on topics: 'a.b'"),
        (put_in_tiered_storage, "only in tiered storage"),
        (put_before_a_power_failure, "Messages are missing after"),
    ],
)
def test_an_import_that_may_lack_messages_is_refused_unless_accepted(store, put, loss) -> None:
    put(store)
    options = {"conf": BrokerConf(dledger_members=3)}

    for dry_run in (True, False):
        with pytest.raises(MigrationRefused, match=f"{loss}.*use --accept-data-loss"):
            run(store, dry_run=dry_run, **options)
    assert not list((store.directory.parent / "new").iterdir())
    assert loss in notes_of(store, accept_data_loss=True, **options)


def test_another_member_supplies_a_new_topic_but_not_a_deleted_one(store, tmp_path) -> None:
    other = SyntheticStore(tmp_path / "other", store.stored_ms, FILE_BYTES)
    for member in (other, store):
        member.put("deleted", 0, b"")
        position = member.put("new", 0, b"")
    index_queue(store, "new", 1, position)
    store.topics.clear()

    selection = run(store, other).plan.selection

    assert (list(selection.histories), selection.undefined_messages) == (
        [("new", 0)],
        {"deleted": 1},
    )


def test_an_imported_member_can_be_backed_up_and_restored(store, tmp_path) -> None:
    store.next_offsets["t", 0] = 50
    fill(store, 3)
    run(store)
    member, backup = tmp_path / "new" / "n0", tmp_path / "backup"

    assert CliRunner().invoke(cli, f"log backup {member} {backup}".split()).exit_code == 0
    shutil.rmtree(member)
    restore = f"log restore {backup} {member} --member n0 --members n0"
    assert CliRunner().invoke(cli, restore.split()).exit_code == 0

    assert list(Imported(store, rebuild=True).bodies("t")) == [50, 51, 52]


def test_the_stores_of_different_groups_are_refused(store, tmp_path) -> None:
    other = SyntheticStore(tmp_path / "other", NOW_MS, FILE_BYTES)
    fill(store, 2)
    fill(other, 3)

    with pytest.raises(MigrationRefused, match="not members of one broker group"):
        run(store, other)


def test_a_source_that_changes_after_the_survey_fails_the_verification(store, monkeypatch) -> None:
    position = fill(store, 3)[1]

    def change_flag(into: Path) -> int:
        overwrite(store, position + 16, b"!")
        return 1 << 40

    monkeypatch.setattr(target, "free_bytes", change_flag)

    with pytest.raises(MigrationRefused, match="verification failed: topic 't', queue 0"):
        run(store)


def test_a_damaged_copy_of_any_member_fails_the_verification(store, monkeypatch) -> None:
    fill(store, 3)
    verify = store_import.verify

    def damage_and_verify(plan, end, logs, progress) -> None:
        (segment,) = (logs.staging / "n1").glob("*.log")
        segment.write_bytes(segment.read_bytes().replace(b"001001", b"001002"))
        verify(plan, end, logs, progress)

    monkeypatch.setattr(store_import, "verify", damage_and_verify)

    with pytest.raises(MigrationRefused, match=r"verification failed: .*n1.*CRC mismatch"):
        run(store, members=["n0", "n1"])


def test_a_killed_import_leaves_no_member_and_can_be_repeated(store, tmp_path, monkeypatch) -> None:
    fill(store, 3)
    staging = tmp_path / "new" / target.STAGING_NAME

    def save_and_interrupt(*_arguments) -> None:
        shutil.copytree(staging, tmp_path / "saved")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(store_import, "verify", save_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            run(store)
    (tmp_path / "saved").rename(staging)
    (tmp_path / "new" / "unrelated").touch()

    with pytest.raises(Corrupt, match="hard state"):
        recover(RealFiles(), str(staging / "n0"), IDENTITY)
    run(store)

    assert sorted(path.name for path in staging.parent.iterdir()) == ["n0", "unrelated"]
    assert len(Imported(store).bodies("t")) == 3


def test_an_import_that_was_killed_between_its_moves_is_completed(store, tmp_path) -> None:
    run(store, members=["n0", "n1"])
    staging = tmp_path / "new" / target.STAGING_NAME
    staging.mkdir()
    (staging / target.VERIFIED_NAME).touch()
    (tmp_path / "new" / "n1").rename(staging / "n1")

    with pytest.raises(MigrationRefused, match="has been completed"):
        run(store, members=["n0", "n1"])

    assert sorted(path.name for path in staging.parent.iterdir()) == ["n0", "n1"]


def test_unsuitable_destinations_are_refused(store, tmp_path, monkeypatch) -> None:
    fill(store, 1)
    run(store)

    with pytest.raises(MigrationRefused, match="never overwrites"):
        run(store)
    with pytest.raises(MigrationRefused, match="inside the store"):
        run(store, into=store.directory / "new")
    with target.open_staging(tmp_path / "busy"), pytest.raises(MigrationRefused, match="running"):
        run(store, into=tmp_path / "busy")
    monkeypatch.setattr(RealFiles, "free_bytes", lambda *_: 1000)
    with pytest.raises(MigrationRefused, match="only 1,000 are free"):
        run(store, into=tmp_path / "small")


def test_a_failed_write_is_reported_and_cleaned_up(store, tmp_path, monkeypatch) -> None:
    def fail(*_arguments) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(new_log.NewLog, "append", fail)

    with pytest.raises(MigrationRefused, match="No space left"):
        run(store)

    assert not list((tmp_path / "new").iterdir())


def test_a_dry_run_reports_and_writes_nothing(store, tmp_path) -> None:
    fill(store, 3)
    words = f"migrate import {store.close()} --into {tmp_path}/new --group a --dry-run".split()
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}

    text, as_json = (CliRunner().invoke(cli, words + more).output for more in ([], ["--json"]))

    assert "messages: 3 in 1 queues" in text
    assert json.loads(as_json)["queues"][0]["maxOffset"] == 3
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == before
    assert set(METADATA_FORMATS) == set(LAYOUTS)


@pytest.mark.parametrize(
    "arguments",
    ["", "--into d --members n0,n0", "--into d --members ../x", "--dry-run --delay-levels 5x"],
)
def test_invalid_arguments_are_usage_errors(arguments) -> None:
    assert CliRunner().invoke(cli, f"migrate import store {arguments}".split()).exit_code == 2


async def test_an_imported_group_starts_rebuilds_its_queues_and_fills_an_empty_member(
    store, tmp_path
) -> None:
    names = ("n0", "n1", "n2")
    store.next_offsets["t", 0] = 50
    fill(store, 30)
    run(store, members=names)
    shutil.rmtree(tmp_path / "new" / "n1" / "consumequeue")
    shutil.rmtree(tmp_path / "new" / "n2")

    async with brokers(tmp_path / "new", len(names), broker_name=BROKER_NAME) as group:
        await group.start()
        await group.members["n2"].ended.wait()
        assert isinstance(group.members["n2"].error, FellBehind)
        await group.start("n2")
        async with dial(await group.wait_leader()) as connection:
            await send(connection, "t")
        await group.wait_all_applied()

        contexts = [member.broker.context for member in group.members.values()]
        assert [context.queues.bounds("t", 0) for context in contexts] == 3 * [(50, 81)]
