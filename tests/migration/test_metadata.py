"""Reads the metadata in small stores. `apache/check_metadata.py` uses those of real brokers."""

import json
import os
import struct
import sys

import pytest
from rocksdict import Options, Rdict

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.policies import Policies
from dledger_py.broker.state import groups, topics
from dledger_py.broker.state.commands.topics_and_groups import Initialise
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.replies import Done
from dledger_py.broker.state.request_modes import RequestMode
from dledger_py.broker.state.tables import Tables
from dledger_py.migration.errors import MigrationRefused, UnreadableStore
from dledger_py.migration.metadata import read_metadata
from dledger_py.migration.metadata.apache_json import read_config
from dledger_py.migration.metadata.definitions import RESERVED_ROWS
from dledger_py.migration.metadata.rocksdb import open_database

SECRET = "the-secret"
OFFSETS = '{\n\t"offsetTable":{\n\t\t"orders@billing":{0:5,1:7\n\t\t}\n\t}\n}'
PARSED_OFFSETS = {"offsetTable": {"orders@billing": {"0": 5, "1": 7}}}


@pytest.fixture
def store(tmp_path):
    store = tmp_path / "store"
    write(store, "topics.json", topicConfigTable={"orders": {}})
    return store


@pytest.fixture
def key_file(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    return tmp_path / "key"


def write(store, name, **document):
    (store / "config").mkdir(parents=True, exist_ok=True)
    (store / "config" / name).write_text(json.dumps(document, indent=1))


def write_database(path, records):
    database = Rdict(str(path), Options(raw_mode=True))
    for key, value in records.items():
        database[key] = value if isinstance(value, bytes) else json.dumps(value).encode()
    database.close()


def write_v2(store, *topic_names, changed_ms=2000):
    records = {b"\1\0\3\1data_version": struct.pack(">qqq", 0, changed_ms, 1)}
    for name in topic_names:
        records[b"\1\0\3\2" + struct.pack(">H", len(name)) + name.encode()] = b"\1{}"
    records[b"\1\0\1\2\0\7billing\1\0\4auto\1\0\0\0\3"] = struct.pack(">q", 9)
    write_database(store / "config" / "rdb", records)


def add_queue(store, topic, queue_id):
    queue = store / "consumequeue" / topic / str(queue_id)
    queue.mkdir(parents=True)
    (queue / ("0" * 20)).touch()


def has_note(metadata, *words):
    return any(all(word in note for word in words) for note in metadata.notes)


# --- JSON files


@pytest.mark.parametrize(
    "data",
    [
        OFFSETS.encode(),
        OFFSETS.replace("\n", "\r\n").encode("utf-8-sig"),
        OFFSETS.encode("utf-16"),
        OFFSETS.replace("1:7", "1:7, // reset by hand").encode(),
    ],
)
def test_a_file_is_read_as_brokers_and_editors_save_it(tmp_path, data):
    (tmp_path / "a.json").write_bytes(data)
    assert PARSED_OFFSETS == read_config(tmp_path / "a.json")


@pytest.mark.parametrize("data", [None, b"", b"\0" * 40, OFFSETS.encode()[:-3]])
def test_the_backup_replaces_a_file_that_a_crash_has_damaged(tmp_path, data):
    if data is not None:
        (tmp_path / "a.json").write_bytes(data)
    (tmp_path / "a.json.bak").write_text(OFFSETS)
    notes = []
    assert PARSED_OFFSETS == read_config(tmp_path / "a.json", notes)
    assert "a.json.bak, is used" in notes[0]


@pytest.mark.parametrize(
    ("text", "backup", "error"),
    [
        (OFFSETS.replace("0:5", "0:'5'"), OFFSETS, r"a\.json: line 3, column \d+"),
        (OFFSETS[:-3], "", r"a\.json: line \d+.*truncated"),
        ("", OFFSETS[:-3], r"a\.json\.bak: line \d+"),
        ("[]", OFFSETS, "does not contain a JSON object"),
        ('{"a":{"$ref":"$.b"}}', "", "does not point to a value"),
    ],
)
def test_any_other_damage_is_reported_with_its_position(tmp_path, text, backup, error):
    (tmp_path / "a.json").write_text(text)
    (tmp_path / "a.json.bak").write_text(backup)
    with pytest.raises(UnreadableStore, match=error):
        read_config(tmp_path / "a.json")


@pytest.mark.parametrize("path", [r"$.topicConfigTable.a\-1", "$.topicConfigTable['a-1']"])
def test_fastjsons_references_are_resolved(store, path):
    table = {
        "a-1": {"attributes": {"message.type": "FIFO"}},
        "b": {"attributes": {"$ref": f"{path}.attributes"}},
    }
    write(store, "topics.json", topicConfigTable=table)
    assert (("message.type", "FIFO"),) == read_metadata(store).topics["b"].attributes


@pytest.mark.parametrize(
    ("document", "error"),
    [
        ({"topicConfigTable": {"a": {"perm": "all"}}}, r"topics\.json: line 4: entry 'a'.*perm"),
        ({"topicConfigTable": {"a": 6}}, "entry 'a'.*must be an object"),
        ({"topicConfigTable": [1]}, "topicConfigTable must be an object"),
        ({"topics": {}}, "has no topicConfigTable"),
    ],
)
def test_an_invalid_table_is_refused(store, document, error):
    write(store, "topics.json", **document)
    with pytest.raises(UnreadableStore, match=error):
        read_metadata(store)


def test_an_empty_file_without_a_backup_is_reported(store):
    (store / "config" / "topics.json").write_text("")
    add_queue(store, "orders", 1)
    metadata = read_metadata(store)
    assert 2 == metadata.topics["orders"].queues
    assert has_note(metadata, "topics.json is empty")


def test_broadcast_offsets_are_explained_and_not_called_invalid(store):
    table = {"orders@cache@broadcast": {0: 9}, "orders@billing": {0: 5}, "orders@a b": {0: 1}}
    write(store, "consumerOffset.json", offsetTable=table)

    metadata = read_metadata(store)

    assert {("billing", "orders", 0): 5} == metadata.offsets
    assert has_note(metadata, "if broker_name stays the same: 'cache'.")
    assert has_note(metadata, "names are invalid: 'a b'.")


def test_a_directory_without_metadata_is_refused(tmp_path):
    with pytest.raises(UnreadableStore, match="storePathRootDir"):
        read_metadata(tmp_path)


# --- conversion


def test_unsupported_settings_are_replaced_so_that_the_state_accepts_them(store):
    attributes = {
        "queue.type": "BatchCQ",
        "cleanup.policy": "COMPACTION",
        "colour": "red",
        "reserve.time": "long",
        "message.type": "FIFO",
    }
    kept_names = ["%RETRY%g_odd", "%RETRY%g+odd", "%DLQ%g", "TRANS_CHECK_MAX_TIME_TOPIC"]
    odd_topic = {"perm": 14, "readQueueNums": 70_000, "attributes": attributes}
    table = {"odd": odd_topic, "a.b": {}} | {name: {} for name in kept_names}
    write(store, "topics.json", topicConfigTable=table)
    odd_group = {
        "retryQueueNums": 5000,
        "groupRetryPolicy": {"type": "RANDOM"},
        "attributes": {"+priority.factor": "50", "size": "9"},
    }
    slow_group = {"groupRetryPolicy": {"customizedRetryPolicy": {"next": [5, 86_400_000]}}}
    table = {"g": odd_group, "slow": slow_group, "x" * 121: {}}
    write(store, "subscriptionGroup.json", subscriptionGroupTable=table)

    metadata = read_metadata(store)

    assert {"odd", *kept_names} == metadata.topics.keys()
    kept = (("cleanup.policy", "COMPACTION"), ("message.type", "FIFO"))
    assert kept == metadata.topics["odd"].attributes
    assert metadata.groups == {
        "g": groups.GroupConfig(
            name="g", retry_queues=1024, attributes=(("priority.factor", "50"),)
        ),
        "slow": groups.GroupConfig(
            name="slow",
            retry_policy='{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[5,43200000]}}',
        ),
    }
    for word in (
        *("BatchCQ", "colour", "reserve.time", "perm=14", "70000", "'a.b'"),
        *("5000", "RANDOM", "size=9", "12 hours", "x" * 121),
    ):
        assert has_note(metadata, word), word
    tables = Tables()
    tables.feature_level.number = HIGHEST
    command = Initialise(
        stamped_ms=1, topics=(*metadata.topics.values(),), groups=(*metadata.groups.values(),)
    )
    assert isinstance(command.apply(tables, 0).reply, Done)


@pytest.mark.parametrize(
    ("extra_topics", "broker_name", "imported"),
    [
        ({}, "b", set()),
        ({"mine": {"perm": 7, "writeQueueNums": 1}}, None, {"b", "mine"}),
        (
            {"mine": {"perm": 7, "writeQueueNums": 1}, "rmq_sys_SYNC_BROKER_MEMBER_b": {}},
            "b",
            {"mine"},
        ),
    ],
)
def test_a_users_topic_is_never_mistaken_for_the_brokers(
    store, extra_topics, broker_name, imported
):
    table = {
        "c": {"perm": 7},
        "c_REPLY_TOPIC": {},
        "b": {"perm": 7, "writeQueueNums": 1},
        "TBW102": {"perm": 7, "writeQueueNums": 1},
        "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC": {},
    }
    write(store, "topics.json", topicConfigTable=table | extra_topics)
    metadata = read_metadata(store)
    assert ("c", broker_name) == (metadata.cluster_name, metadata.broker_name)
    assert imported == metadata.topics.keys()


def test_full_tables_keep_the_topics_and_groups_that_are_in_use(store, monkeypatch):
    monkeypatch.setattr(topics, "TOPICS_MAX", RESERVED_ROWS + 1)
    monkeypatch.setattr(groups, "GROUPS_MAX", RESERVED_ROWS + 1)
    write(store, "topics.json", topicConfigTable={"empty": {}, "used": {}})
    write(store, "subscriptionGroup.json", subscriptionGroupTable={"idle": {}, "reader": {}})
    write(store, "consumerOffset.json", offsetTable={"used@reader": {0: 1}})
    add_queue(store, "used", 0)
    metadata = read_metadata(store)
    assert (["used"], ["reader"]) == (list(metadata.topics), list(metadata.groups))
    assert has_note(metadata, "at most", "'empty'")
    assert has_note(metadata, "at most", "'idle'")


def test_lite_topics_keep_their_offsets_and_unusable_offsets_are_reported(store):
    table = {
        "orders@billing": {0: 5, 1: -1},
        "%LMQ%$chat$room@agents": {0: 2},
        "orders@in valid": {0: 1},
    }
    write(store, "lmqConsumerOffset.json", offsetTable=table, lmqOffsetTable={"%LMQ%a@%LMQ%g": 1})
    metadata = read_metadata(store)
    assert {("billing", "orders", 0): 5, ("agents", "%LMQ%$chat$room", 0): 2} == metadata.offsets
    assert has_note(metadata, "'in valid'")
    assert has_note(metadata, "Light message queues", "'%LMQ%a'")


def test_request_modes_are_read_and_unsupported_features_are_reported(store):
    mode = {"billing": {"mode": "POP", "popShareQueueNum": 2}}
    write(store, "messageRequestMode.json", messageRequestModeMap={"orders": mode, "gone": mode})
    write(store, "topicQueueMapping.json", topicQueueMappingTable={"orders": {}})
    metadata = read_metadata(store)
    assert {("orders", "billing"): RequestMode("POP", 2)} == metadata.request_modes
    assert has_note(metadata, "Static topics", "'orders'")


def test_a_group_that_is_forbidden_to_read_a_topic_is_imported_disabled(store):
    groups = {name: {"groupName": name, "retryMaxTimes": 3} for name in ("billing", "allowed")}
    forbidden = {"billing": {"orders": 4}, "undefined": {"orders": 4}, "allowed": {"orders": 0}}
    write(store, "subscriptionGroup.json", subscriptionGroupTable=groups, forbiddenTable=forbidden)
    metadata = read_metadata(store)
    enabled = {name: group.consume_enable for name, group in metadata.groups.items()}
    assert {"billing": False, "undefined": False, "allowed": True} == enabled
    assert 3 == metadata.groups["billing"].retry_max_times
    assert has_note(metadata, "'billing' is forbidden", "'orders'", "-g billing -s true")
    assert not has_note(metadata, "'allowed'")


# --- RocksDB


def test_rocksdb_replaces_older_json_files_and_unsaved_definitions_are_recovered(store):
    write_v2(store, "saved")
    add_queue(store, "auto", 1)
    metadata = read_metadata(store)
    assert {"saved", "auto"} == metadata.topics.keys()
    assert 4 == metadata.topics["auto"].read_queues
    assert ["billing"] == list(metadata.groups)
    assert {("billing", "auto", 3): 9} == metadata.offsets
    assert has_note(metadata, "format json is ignored")
    assert has_note(metadata, "did not save", "'auto'")


def test_the_commit_log_defines_topics_only_if_a_crash_may_have_lost_their_queues(store):
    log_queues = [("flushed", 2), ("lost", 1), ("rmq_sys_wheel_timer", 0)]
    assert ["orders"] == list(read_metadata(store).with_topics_of(log_queues).topics)

    write_v2(store)
    database = Rdict(str(store / "consumequeue"), Options(raw_mode=True))
    family = database.create_column_family("offset", Options(raw_mode=True))
    family[b"\0\0\0\7\1flushed\1max\1\0\0\0\2"] = bytes(16)
    family.close()
    database.close()
    assert ["flushed"] == list(read_metadata(store).with_topics_of(log_queues).topics)

    (store / "abort").touch()
    metadata = read_metadata(store).with_topics_of(log_queues)
    assert {"flushed": 3, "lost": 2} == {t.name: t.queues for t in metadata.topics.values()}
    assert has_note(metadata, "no saved settings", "'lost'")


@pytest.mark.parametrize("evidence", ["version", "modification time"])
def test_the_operator_chooses_if_the_json_files_are_newer(store, evidence):
    write_v2(store, "saved")
    if evidence == "version":
        version = {"counter": 1, "timestamp": 3000}
        write(store, "topics.json", topicConfigTable={"orders": {}}, dataVersion=version)
    else:
        for file in (store / "config" / "rdb").iterdir():
            os.utime(file, (0, 0))
    with pytest.raises(MigrationRefused, match=r"--metadata-format to rocksdb-v2 .* or json"):
        read_metadata(store)
    assert ["orders"] == list(read_metadata(store, metadata_format="json").topics)
    assert ["saved"] == list(read_metadata(store, metadata_format="rocksdb-v2").topics)
    with pytest.raises(MigrationRefused, match="no metadata in the format 'rocksdb'"):
        read_metadata(store, metadata_format="rocksdb")


def test_a_missing_library_is_an_error_even_if_there_are_json_files(store, monkeypatch):
    write_v2(store)
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(MigrationRefused, match=r"pip install 'dledger-py\[migration\]'"):
        read_metadata(store)


@pytest.mark.parametrize("pattern", ["*.sst", "MANIFEST-*", "CURRENT"])
def test_a_damaged_database_is_reported(tmp_path, pattern):
    write_database(tmp_path, {b"key %d" % number: os.urandom(100) for number in range(200)})
    for file in tmp_path.glob(pattern):
        data = file.read_bytes()
        file.write_bytes(data[:10] + b"damage" + data[16:])
    with pytest.raises(UnreadableStore, match="cannot read this RocksDB database") as caught:
        read_all(tmp_path)
    assert "dledger-rocksdb-" not in str(caught.value)


def test_the_write_ahead_log_is_read_and_checked_without_changing_the_database(tmp_path):
    database = Rdict(str(tmp_path), Options(raw_mode=True))
    database[b"a"], database[b"b"] = b"first", b"second"
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    assert {b"a": b"first", b"b": b"second"} == read_all(tmp_path)
    assert before == {file: file.read_bytes() for file in tmp_path.iterdir()}

    (log,) = tmp_path.glob("*.log")
    log.write_bytes(before[log][:-3])  # A crash interrupted the last write.
    assert {b"a": b"first"} == read_all(tmp_path)
    log.write_bytes(before[log].replace(b"first", b"wrong"))
    with pytest.raises(UnreadableStore, match="checksum"):
        read_all(tmp_path)
    database.close()


def read_all(path):
    with open_database(path) as database:
        return dict(database.items())


# --- users


def write_users(store, users, acls):
    write_database(store / "config" / "users", {k.encode(): v for k, v in users.items()})
    records = {
        f"User:{name}".encode(): {"policies": [{"policyType": 1, "entries": entries}]}
        for name, entries in acls.items()
    }
    write_database(store / "config" / "acls", records)


def entry(topic, decision, *sources):
    return {
        "resource": {"resourceType": 4, "resourceName": topic, "resourcePattern": 2},
        "actions": [3],
        "decision": decision,
        "environment": {"sourceIps": sources},
    }


def test_users_need_a_key_file_unless_they_are_left_out(store):
    write_users(store, {"alice": {"password": SECRET}}, {})
    with pytest.raises(MigrationRefused, match=r"--key-file.*--without-users"):
        read_metadata(store)
    with pytest.raises(MigrationRefused, match="no-such-key"):
        read_metadata(store, key_file=store / "no-such-key")
    metadata = read_metadata(store, without_users=True)
    assert () == metadata.users
    assert has_note(metadata, "users and policies are not imported")


def test_an_unreadable_database_of_users_is_not_treated_as_absent(store):
    (store / "config" / "users").symlink_to("users")  # Even root cannot read a loop.
    with pytest.raises(UnreadableStore, match="users: cannot read the directory"):
        read_metadata(store)


def test_a_user_never_gains_a_permission(store, key_file):
    users = {name: {"password": SECRET} for name in ("allowed", "denied", "in valid")}
    acls = {
        "allowed": [entry("orders", 1), entry("other", 1, "10.0.0.0/99")],
        "denied": [entry("other", 2, "10.0.0.0/99")],
        "deleted": [],
    }
    write_users(store, users, acls)
    metadata = read_metadata(store, key_file=key_file)
    allowed, denied = metadata.users
    assert (True, False) == (allowed.enabled, denied.enabled)
    assert ["Topic:orders"] == [rule.resource for rule in allowed.entries]
    assert has_note(metadata, "'denied'", "disabled")
    assert has_note(metadata, "'in valid' is not imported")
    assert has_note(metadata, "'deleted'")
    assert SECRET not in repr(metadata)


@pytest.mark.parametrize("record", [{"userType": SECRET}, f'{{"password":{SECRET}}}'.encode()])
def test_an_unknown_user_record_is_refused_without_quoting_it(store, key_file, record):
    write_users(store, {"alice": record}, {})
    with pytest.raises(UnreadableStore, match="'alice' has an unknown format") as caught:
        read_metadata(store, key_file=key_file)
    assert SECRET not in str(caught.value)
    assert caught.value.__cause__ is None


def test_plain_acl_accounts_are_added_to_the_stored_users(store, key_file, tmp_path):
    write_users(store, {"alice": {"password": SECRET}}, {})
    acl_file = tmp_path / "plain_acl.yml"
    acl_file.write_text(
        "globalWhiteRemoteAddresses: [10.1.2.3]\n"
        "accounts:\n"
        "- {accessKey: alice, secretKey: an-older-secret}\n"
        "- {accessKey: bob, secretKey: 01234567, defaultTopicPerm: PUB, topicPerms: [pay=DENY]}\n"
    )
    metadata = read_metadata(store, key_file=key_file, acl_files=[acl_file])
    keys = ClusterKeys.read(key_file)
    secrets = [keys.decrypt(user.name, user.encrypted_secret) for user in metadata.users]
    assert [SECRET.encode(), b"01234567"] == secrets
    policies = Policies(metadata.users[1].entries)
    assert policies.allows("Topic:orders", ["Pub"], None)
    assert not policies.allows("Topic:pay", ["Pub"], None)
    assert has_note(metadata, "10.1.2.3")
    assert has_note(metadata, "'alice'", "already defined")
    with pytest.raises(UnreadableStore, match=r"missing\.yml: cannot read"):
        read_metadata(store, key_file=key_file, acl_files=[tmp_path / "missing.yml"])
