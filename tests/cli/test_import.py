"""Tests of `dledger import`, which reports its changes and applies none of a rejected file."""

import json

import pytest

from dledger_py.admin.definitions import definitions
from dledger_py.broker.admin import dry_run
from tests.admin.broker_groups import open_groups

INVOICES = {"readQueueNums": 8, "writeQueueNums": 8, "attributes": {"message.type": "FIFO"}}


@pytest.fixture
def run_import(rocketmq, dledger, monkeypatch, tmp_path):
    """Return a function that runs an import. The topic Invoices and the group billing exist."""
    monkeypatch.setenv("DLEDGER_NAMESRV", rocketmq.address)

    def run(*options, topics=None, groups=None):
        path = tmp_path / "definitions.json"
        path.write_text(json.dumps({"topicConfigTable": topics, "subscriptionGroupTable": groups}))
        return dledger("import", *options, str(path))

    assert 0 == run(topics={"Invoices": INVOICES}, groups={"billing": {"retryMaxTimes": 5}}).code
    return run


def test_old_and_new_values_are_shown_and_other_settings_are_kept(run_import, dledger):
    topics = {"Invoices": {"readQueueNums": 2, "attributes": {"reserve.time": -1}}, "TBW102": {}}
    groups = {"billing": {"consumeEnable": False}}
    before = dledger("export").out

    would = run_import("--dry-run", topics=topics, groups=groups)
    assert before == dledger("export").out
    did = run_import("--force", topics=topics, groups=groups)
    again = run_import(topics=topics, groups=groups)

    for ended in (would, did):
        assert [
            "topic Invoices changed readQueueNums 8 -> 2, reserve.time (not set) -> -1",
            "group billing changed consumeEnable true -> false",
        ] == [" ".join(line.split()) for line in ended.out.splitlines()[1:]]
        assert "Invoices strands the messages that are sent to 6 queues" in ended.err
        assert "brokers manage them: TBW102" in ended.err
    assert "all definitions already exist" in again.out
    expected = json.loads(before)
    expected["topicConfigTable"]["Invoices"]["readQueueNums"] = 2
    expected["topicConfigTable"]["Invoices"]["attributes"]["reserve.time"] = "-1"
    expected["subscriptionGroupTable"]["billing"]["consumeEnable"] = False
    assert expected == json.loads(dledger("export").out)


def test_a_dry_run_shows_the_settings_of_new_topics_and_groups(run_import):
    topics = {"Refunds": {"order": True, "attributes": {"reserve.time": "30 days"}}}

    ended = run_import("--dry-run", topics=topics, groups={"shipping": {"retryMaxTimes": 3}})

    assert [
        "topic Refunds new order true, perm 6, readQueueNums 8, writeQueueNums 8, "
        "reserve.time 720 (30d)",
        "group shipping new consumeEnable true, retryMaxTimes 3",
    ] == [" ".join(line.split()) for line in ended.out.splitlines()[1:]]


def test_import_and_export_print_json(run_import, dledger, tmp_path):
    topics = {"Invoices": {"perm": 4}, "Refunds": {}, "TBW102": {}}

    report = json.loads(run_import("--json", topics=topics).out)

    changed, new = report["changes"]
    assert (False, ["TBW102"]) == (report["dryRun"], report["managedByBrokers"])
    assert ("Invoices", {"perm": 6}, {"perm": 4}) == (
        changed["name"],
        changed["old"],
        changed["new"],
    )
    assert ("new", 8) == (new["result"], new["new"]["readQueueNums"])
    assert [] == json.loads(run_import("--json", topics=topics).out)["changes"]
    assert 2 == json.loads(dledger("export", "--json", str(tmp_path / "out")).out)["topics"]
    assert dledger("export").out == dledger("export", "--json").out


def test_a_part_of_a_retry_policy_can_be_changed(run_import, dledger):
    policy = {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 1000, "max": 9000}}
    run_import(groups={"billing": {"groupRetryPolicy": policy}})
    run_import(groups={"billing": {"groupRetryPolicy": {"exponentialRetryPolicy": {"max": 5000}}}})

    policy["exponentialRetryPolicy"]["max"] = 5000
    groups = json.loads(dledger("export").out)["subscriptionGroupTable"]
    assert policy == groups["billing"]["groupRetryPolicy"]


def test_writable_queues_that_are_not_readable_need_force(run_import):
    ended = run_import(topics={"Refunds": {"readQueueNums": 4}})

    assert 1 == ended.code
    assert "Refunds strands the messages that are sent to 4 queues" in ended.err


@pytest.mark.parametrize("topics", [{"Refunds": None}, {"comments": 8}])
def test_an_entry_without_settings_is_rejected(run_import, topics):
    ended = run_import(topics=topics | {"Orders": {}})

    assert "expected an object" in ended.err


def test_nothing_is_changed_if_a_topic_is_rejected(run_import, dledger, monkeypatch):
    monkeypatch.setattr(definitions, "BATCH_SIZE", 1)
    before = dledger("export").out
    for topics, complaint in [
        (
            {"Refunds": {"topicName": "Invoices", "readQueueNums": 2}},
            "a different topicName, 'Invoices'",
        ),
        ({"Refunds": {"perm": 1 << 40}}, "topic 'Refunds': perm: "),
        ({"Refunds": {"perm": 66}}, "invalid perm value 66 for topic 'Refunds'"),
        ({"Re funds": {}}, "'Re funds'"),
        (
            {"Refunds": {"attributes": {"mesage.type": "FIFO"}}},
            "'Refunds': unknown attribute 'mesage",
        ),
        (
            {"Refunds": {"attributes": {"queue.type": "BatchCQ"}}},
            "'Refunds': this broker does not support",
        ),
    ]:
        for options in ([], ["--dry-run"]):
            ended = run_import(*options, topics={"Alerts": {}} | topics)
            assert ended.code != 0
            assert complaint in ended.err
            assert "nothing was changed" in ended.err.lower()
    assert before == dledger("export").out


def test_nothing_is_changed_if_the_topics_exceed_a_limit(run_import, dledger, monkeypatch):
    monkeypatch.setattr(definitions, "BATCH_SIZE", 10)
    monkeypatch.setattr(dry_run, "TOPICS_MAX", 50)
    before = dledger("export").out

    ended = run_import(topics={f"t{n}": {} for n in range(50)})

    assert "new topics would exceed the limit" in ended.err
    assert before == dledger("export").out


def test_an_error_from_a_broker_without_validation_warns_of_partial_changes(
    run_import, monkeypatch
):
    monkeypatch.setattr("dledger_py.broker.admin.topics.dry_run_topics", lambda *_: None)

    ended = run_import(topics={"Alerts": {}, "Re funds": {}})

    assert "other changes may have been applied" in ended.err


def test_nothing_is_changed_if_a_group_is_rejected(run_import, dledger):
    before = dledger("export").out
    for groups, complaint in [
        ({"ship ping": {}}, "'ship ping'"),
        ({"shipping": {"retryQueueNums": -1}}, "count -1 for consumer group 'shipping'"),
        ({"shipping": {"groupRetryPolicy": {"type": "LINEAR"}}}, "'shipping': groupRetryPolicy"),
    ]:
        assert complaint in run_import(topics={"Alerts": {}}, groups=groups).err
    assert before == dledger("export").out


async def export_file(site, folder):
    path = folder / "definitions.json"
    path.write_text((await definitions.read_cluster(site.admin)).as_text())
    return path


async def test_a_fresh_export_changes_no_topic_that_differs_between_broker_groups(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("Alone", "a")
        await site.create("Even", "a", "b")
        await site.create("ReadOnly", "a", "b")
        await site.admin.update_topic_perm("ReadOnly", 4, broker_address=site.addresses["b"])
        await site.create("Resized", "a", queues=3)
        await site.create("Resized", "b", queues=0)

        result = await site.run(f"import {await export_file(site, tmp_path)}")

        assert "all definitions already exist" in result.stdout
        assert "between broker groups: Alone, ReadOnly, Resized." in result.stderr


async def test_only_an_edited_queue_count_applies_to_every_broker_group(tmp_path):
    async def import_topic(**settings):
        path.write_text(json.dumps({"topicConfigTable": {"T": settings, "Alone": {}}}))
        await site.run(f"import {path}")
        configs = [await site.config(name, "T") for name in "ab"]
        return [(c.read_queue_nums, c.write_queue_nums, c.perm) for c in configs]

    path = tmp_path / "definitions.json"
    async with open_groups(tmp_path) as site:
        await site.create("Alone", "a")
        await site.create("T", "a", queues=3)
        await site.create("T", "b", queues=0)

        assert [(3, 3, 4), (0, 0, 4)] == await import_topic(writeQueueNums=3, perm=4)
        assert [(3, 2, 4)] * 2 == await import_topic(readQueueNums=3, writeQueueNums=2)
        assert await site.config("b", "Alone")
