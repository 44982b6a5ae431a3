"""Exporting the messages that only a superseded site has, and sending them again."""

import zlib
from types import SimpleNamespace

import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.permissions import RULES, SUB, UPDATE
from dledger_py.access.policies import EVERY_TOPIC
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin, Severity
from dledger_py.broker.sites.export import last_shared_index
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.site_exports import ExportMessages
from dledger_py.remoting.commands.sites import FenceMember
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.terms import first_term_of
from tests.broker.running_brokers import send
from tests.polling import wait_until
from tests.sites.exports import END, HALF, LINE, contents, end, exported, only_at, put, write
from tests.sites.two_sites import TOPIC, two_sites


async def test_messages_arrive_as_their_producers_sent_them(tmp_path, run, file):
    queues = [(TOPIC, 1), (TOPIC, 3), ("lite", 0), ("new", 5)]
    async with two_sites(tmp_path) as sites:
        await sites.admin.update_topic("lite", attributes="+message.type=LITE")
        async with only_at(sites) as old:
            labels = {"TAGS": "a", "KEYS": "k1 k2", "city": "Zürich\n", props.SHARDING_KEY: "g"}
            await put(old, b"\xff\x00\n", labels, queue_id=1, flag=-7, born_timestamp=5)
            await put(old, zlib.compress(b"z" * 99), {}, queue_id=1, sys_flag=0x301)
            await put(old, b"urgent", {props.PRIORITY: "3"})
            await put(old, b"lite", {props.LITE_TOPIC: "session"}, "lite")
            await put(old, b"new", {}, "new", queue_id=5, default_topic_queue_nums=8)
            batch = [records.BatchItem(0, body, b"") for body in (b"one", b"two")]
            await send(old, TOPIC, records.encode_batch_body(batch), batch=True)
            await put(old, b"retry", {"DELAY": "3"}, "%RETRY%g", reconsume_times=1)
            await put(old, b"dead", {}, "%RETRY%g", reconsume_times=99)
            expected = [await contents(old, *queue) for queue in queues]
        await run(sites, "export", "main", file)
        assert (await run(sites, "resend", file, "--force", "new"))[0]["sent"] == 7
        assert (await run(sites, "resend", file))[0]["sent"] == 0
        async with sites.dial("n1") as new:
            assert all(expected)
            assert [await contents(new, *queue) for queue in queues] == expected
        assert await sites.read("n1") == [b"shared", b"one", b"two"]
        assert "the file exists" in (await run(sites, "export", "main", file, code=1))[1]


@pytest.mark.parametrize("unapplied", [False, True])
async def test_timers_and_transactions_are_exported_once(
    tmp_path, run, file, monkeypatch, unapplied
):
    monkeypatch.setattr("dledger_py.broker.sites.export.PAGE_BYTES", 1)
    async with two_sites(tmp_path) as sites:
        async with sites.dial("n0") as old:
            await put(old, b"shared timer", {"TIMER_DELAY_SEC": "3600"})
            early = await put(old, b"early", HALF)
        now_ms = sites.context("n0").now_ms
        async with only_at(sites, unapplied=unapplied) as old:
            await put(old, b"fired", {"TIMER_DELAY_MS": "20"})
            before_ms = now_ms()
            await put(old, b"timer", {"TIMER_DELAY_SEC": "3600"})
            await put(old, b"level", {"DELAY": "17"})
            await end(old, await put(old, b"both", HALF | {"TIMER_DELAY_SEC": "3600"}), COMMIT)
            after_ms = now_ms()
            handle = (await put(old, b"recalled", {"TIMER_DELAY_SEC": "60"})).recall_handle
            await old.call(RecallMessage(topic=TOPIC, recall_handle=handle))
            await end(old, await put(old, b"committed", HALF), COMMIT)
            await end(old, await put(old, b"rolled back", HALF), ROLLBACK)
            await end(old, early, COMMIT)
            await put(old, b"undecided", HALF)
            await wait_until(lambda: sites.context("n0").queues.next_offset(TOPIC, 0) == 4)
        (result,), _ = await run(sites, "export", "main", file)
        assert (result["messages"], result["undecided"], result["recalled"]) == (6, 1, 1)
        for message in exported(file)[1:4]:
            assert before_ms <= int(message.properties["TIMER_DELIVER_MS"]) - 3_600_000 <= after_ms
            assert message.properties.keys().isdisjoint({"DELAY", "TIMER_DELAY_SEC"})
        assert (await run(sites, "resend", file))[0]["skippedUndecided"] == 1
        assert len(sites.context("n1").state.transactions) == 0  # The early one was committed.
        await run(sites, "resend", file, "--undecided", "--from-line", 7)
        await run(sites, "resend", file, "--undecided")
        assert len(sites.context("n1").state.transactions) == 1
        assert await sites.read("n1") == [b"shared", b"fired", b"committed", b"early"]


async def test_verdicts_find_their_half_messages_after_an_earlier_promotion(tmp_path, run, file):
    async with two_sites(tmp_path) as sites:
        async with only_at(sites):
            pass
        await sites.admin.rejoin_site(await sites.status(), "main")
        await sites.wait_state("standby", "n0")
        async with only_at(sites, "n1", "n0") as old:
            await end(old, await put(old, b"committed", HALF), COMMIT)
        await run(sites, "export", "west", file)
        assert [message.transaction for message in exported(file)] == ["committed"]


async def test_a_second_promotion_does_not_hide_the_first_fork(tmp_path, run, file):
    async with two_sites(tmp_path) as sites:
        async with only_at(sites):
            await sites.send(b"lost")
        await sites.send(b"new 1", b"new 2")
        async with sites.dial("n1") as connection:
            await connection.call(FenceMember(term=first_term_of(3)))
        await sites.promote()
        await run(sites, "export", "main", file)
        assert [message.body for message in exported(file)] == [b"lost"]


async def test_the_best_old_log_is_read_and_a_minority_is_incomplete(tmp_path, run, file):
    async with two_sites(tmp_path, 3, 1) as sites:
        await sites.stop("n3", "n0")
        await sites.send(b"lost")
        await sites.stop("n1", "n2")
        await sites.start("n3")
        await sites.wait_state("standby", "n3")
        await sites.promote()
        assert "broker-a" in (await run(sites, "export", "main", file, code=3))[1]
        for name, count in (("n0", 0), ("n1", 1)):
            await sites.start(name)
            await sites.wait_state("superseded", name)
            path = tmp_path / f"{name}.jsonl"
            (result,), err = await run(sites, "export", "main", path, code=0 if count else 1)
            assert (result["messages"], "majority" in err) == (count, not count)


async def test_trimmed_entries_are_reported_as_missing(tmp_path, run, file, monkeypatch):
    monkeypatch.setattr("dledger_py.broker.retention.retention.LAGGING_MEMBER_BYTES_MAX", 0)
    small_log = {
        "ledger": {"segment_size_bytes": 4096},
        "retention_bytes": 8192,
        "keep_unfinished": False,
    }
    async with two_sites(tmp_path, **small_log) as sites:
        async with only_at(sites):
            log = sites.context("n0").ledger.log
            fork_index = log.last_index
            while log.first_index <= fork_index + 1:
                await sites.send(bytes(1000))
            await sites.send(b"last")
        missing = f"entries {fork_index + 1} to {log.first_index - 1} were trimmed"
        assert missing in (await run(sites, "export", "main", file, code=1))[1]
        assert missing in (await run(sites, "resend", file))[1]
        assert exported(file)[-1].body == b"last"


async def test_a_failed_export_leaves_no_file(tmp_path, run, file, monkeypatch):
    def fail(*arguments):
        raise OSError("bad sector")

    async with two_sites(tmp_path) as sites:
        assert "not superseded" in (await run(sites, "export", "main", file, code=1))[1]
        async with only_at(sites) as old:
            await sites.send(b"lost")
            with pytest.raises(ResponseError, match="not superseded"):
                await old.call(ExportMessages(fork_index=0, fork_term=0, fork_commit_index=0))
        monkeypatch.setattr("dledger_py.broker.sites.export.decode_command", fail)
        assert "bad sector" in (await run(sites, "export", "main", file, code=1))[1]
        await sites.wait_registered("n0")
        await sites.stop("n1")
        assert "promoted site" in (await run(sites, "export", "main", file, code=3))[1]
        assert not list(tmp_path.glob("lost*"))


async def test_resend_checks_the_file_first_and_says_where_it_stopped(tmp_path, run, file):
    async with two_sites(tmp_path) as sites:
        await sites.send(b"first")
        for lines, reason in [
            ([], "is truncated"),
            ([LINE | {"bodyBase64": "?"}, END], "line 2: Invalid base64"),
            ([LINE | {"queue": 1}, END], "line 2: Object contains unknown field"),
            ([LINE | {"properties": HALF}, END], "disagree"),
            ([LINE | {"topic": "orders "}, END], "line 2: Expected `str` matching"),
            ([END | {"exportVersion": 2}], "exportVersion"),
        ]:
            write(file, LINE, *lines)
            assert reason in (await run(sites, "resend", file, code=1))[1]
        write(file, LINE, LINE | {"bodyBase64": ""}, LINE | {"bodyBase64": "eQ=="}, END)
        result, err = await run(sites, "resend", file, code=1)
        assert (result["sent"], result["nextLine"], "--from-line 2" in err) == (1, 2, True)
        await run(sites, "resend", file, "--from-line", 3)
        assert await sites.read("n0") == [b"first", b"x", b"y"]


@pytest.mark.parametrize(
    ("index", "term", "shared"), [(7, 2, 7), (12, 2, 9), (12, 3, 3), (25, 4, 20)]
)
def test_the_export_starts_where_the_logs_may_differ(index, term, shared):
    request = ExportMessages(fork_index=index, fork_term=term, fork_commit_index=3)
    assert last_shared_index([(1, 1), (5, 2), (10, 4)], 20, request) == shared


def test_an_export_needs_access_to_the_cluster_and_to_every_topic():
    frame, clauses = SimpleNamespace(body=b""), RULES[ExportMessages.code]
    needed = [permission for clause in clauses for permission in clause.permissions_for(frame, "c")]
    assert needed == [("Cluster:c", UPDATE), (EVERY_TOPIC, SUB)]


async def test_the_way_back_works_after_the_operators_secret_has_changed(tmp_path, file, run):
    ClusterKeys.create(key := tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(key))
    async with two_sites(tmp_path, access=access) as sites:
        await sites.admin.create_user("ops", "old secret", super_user=True)
        for site in ("west", "main"):  # Only a former follower considers its users current.
            await sites.admin.switch_site(await sites.status(), site)
        await sites.wait_replicated()
        await sites.context("n1").ledger.sites.fence(first_term_of(1))
        await sites.wait_state("superseded", "n0")
        await sites.promote()
        await wait_until(lambda: sites.routed("main") == sites.routed("west") == {0: "n1"})
        await sites.admin.update_user("ops", secret_key="new secret")

        ops = Admin(sites.addresses["west"], access_key="ops", secret_key="new secret")
        await wait_until(ops.cluster_info, retry_on=ResponseError)
        assert (await ops.health()).severity is Severity.DEGRADED
        (exported,), _ = await run(sites, "export", "main", file, "--key-file", key)
        assert exported["member"] == "n0"
        await run(sites, "rejoin", "main", "--accept-data-loss", "--key-file", key)
        await sites.wait_state("standby", "n0")
