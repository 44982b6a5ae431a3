"""A resend respects what the promoted site has decided, and is safe to repeat."""

import json
from base64 import b64encode
from contextlib import asynccontextmanager

import pytest
import trio
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin, groups
from dledger_py.admin.requests.requester import ask
from dledger_py.admin.sites import site_resend
from dledger_py.admin.sites.export_files import lock_export
from dledger_py.admin.sites.resend_plan import REPEATED
from dledger_py.admin.sites.site_resend import Resender
from dledger_py.broker.sites import fingerprints
from dledger_py.client import connect
from dledger_py.client.errors import ResponseError
from dledger_py.integrations.kombu import formats
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.site_resends import SendIfUnchanged
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from tests.admin.broker_groups import Groups
from tests.broker.peers.cluster import A, B, open_cluster
from tests.broker.running_brokers import dial
from tests.polling import wait_until
from tests.sites.exports import END, HALF, LINE, end, only_at, put, write
from tests.sites.site_archives import SMALL_LOG, trim_log
from tests.sites.two_sites import TOPIC, two_sites

COMPACTED = "+cleanup.policy=COMPACTION"
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def trim_despite_the_old_site(monkeypatch):
    monkeypatch.setattr("dledger_py.broker.retention.retention.LAGGING_MEMBER_BYTES_MAX", 0)


def line(body, properties=(), **fields):
    properties = {"UNIQ_KEY": body.hex(), **dict(properties)}
    return LINE | {"bodyBase64": b64encode(body).decode(), "properties": properties} | fields


def celery_message(exchange, body, **headers):
    properties = {"delivery_info": {"exchange": exchange}}
    text = b64encode(json.dumps(body).encode()).decode()
    return formats.encode({"body": text, "headers": headers, "properties": properties})


def outcomes(result):
    return {row["topic"]: (row["toSend"], row["skipped"]) for row in result["topics"]}


@asynccontextmanager
async def promoted(folder, *topics, **settings):
    """Yield two sites, and a connection to the promoted one. Each topic has its attributes."""
    async with two_sites(folder, **settings) as sites:
        for topic, attributes in topics:
            await sites.admin.update_topic(topic, attributes=attributes)
        async with only_at(sites):
            pass
        async with sites.dial("n1") as new:
            yield sites, new


@pytest.mark.parametrize("release", ["0.9.0", "current"])
async def test_a_newer_value_is_not_overwritten(tmp_path, run, file, release):
    async with two_sites(tmp_path, **SMALL_LOG) as sites:
        await sites.admin.update_topic("kv", attributes=COMPACTED)
        async with sites.dial("n0") as old:
            await put(old, b"b0", {"KEYS": "b"}, "kv")
        async with only_at(sites) as old:
            for value in ("a1", "b1", "b2", "c1", "c2"):
                await put(old, value.encode(), {"KEYS": value[0]}, "kv")
        async with sites.dial("n1") as new:
            await put(new, b"deleted", {"KEYS": "a"}, "kv")
            await put(new, b"c2", {"KEYS": "c"}, "kv")  # Its producer has sent it again.
        await trim_log(sites)
        await run(sites, "export", "main", file)
        if release == "0.9.0":
            write(file, *map(json.loads, file.read_text().splitlines()[:-1]), END)
        result, err = await run(sites, "resend", file, "--dry-run")
        skipped = {"the key has a newer value": 2, "already stored": 1}
        assert (result["sent"], outcomes(result)) == (0, {"kv": (2, skipped)})
        assert "line 1 (kv, id 6131): the key has a newer value" in err
        assert [(await run(sites, "resend", file))[0]["sent"] for _ in range(2)] == [2, 0]
        assert await sites.read("n1", topic="kv") == [b"b0", b"deleted", b"c2", b"b1", b"b2"]


async def test_a_value_that_arrives_during_the_resend_wins(tmp_path, file, monkeypatch):
    async with promoted(tmp_path, ("kv", COMPACTED)) as (sites, new):
        compare, calls = Resender._compare, []

        async def compare_then_write(*arguments):
            await compare(*arguments)
            calls.append(arguments)
            if len(calls) == 2:  # This is the last comparison before the send.
                await put(new, b"newer", {"KEYS": "a"}, "kv")

        monkeypatch.setattr(Resender, "_compare", compare_then_write)
        write(file, line(b"stale", {"KEYS": "a"}, topic="kv"), END)
        skipped = []
        await Resender(path=file, on_skipped=skipped.append).run(sites.admin)
        assert await sites.read("n1", topic="kv") == [b"newer"]
        assert [message.reason for message in skipped] == ["the key has a newer value"]


async def test_a_conditional_send_sees_a_value_that_is_not_committed_yet(tmp_path):
    async with two_sites(tmp_path, 2, 1) as sites:
        await sites.admin.update_topic("kv", attributes=COMPACTED)
        leader = await sites.leader()
        ledger = sites.context(leader).ledger
        request = SendIfUnchanged(
            producer_group="pg",
            topic="kv",
            queue_id=0,
            properties=props.encode({"KEYS": "a"}),
            since_position=0,
        )
        await sites.stop(*set(sites.main) - {leader})
        async with sites.dial(leader) as connection, trio.open_nursery() as nursery:
            nursery.start_soon(put, connection, b"newer", {"KEYS": "a"}, "kv")
            await wait_until(lambda: any(b"newer" in entry for entry in ledger.pending_payloads))
            with pytest.raises(ResponseError, match="may have changed"):
                await connection.call(request, b"stale")
            nursery.cancel_scope.cancel()


async def test_changes_to_topics_are_respected(tmp_path, run, file):
    names = ("deleted", "recreated", "read-only", "typed", "smaller")
    topics = [(name, "") for name in names] + [("kv", COMPACTED)]
    async with promoted(tmp_path, *topics) as (sites, _new):
        admin = sites.admin
        await admin.delete_topic("deleted", force=True)
        await admin.delete_topic("recreated", force=True)
        await admin.update_topic("recreated")
        await admin.update_topic("read-only", perm=4, force=True)
        await admin.update_topic("typed", attributes="+message.type=LITE", force=True)
        for topic in ("smaller", "kv"):
            await admin.update_topic(topic, read_queues=1, write_queues=1, force=True)
        lines = [line(b"x", {"KEYS": "k"}, topic=t, queueId=3) for t in (*names, "kv", "only-old")]
        write(file, *lines, END)
        result, err = await run(sites, "resend", file, code=1)
        assert "some messages of only-old, read-only cannot be sent at present" in err
        assert outcomes(result) == {
            "deleted": (0, {"the topic was deleted after the promotion": 1}),
            "recreated": (0, {"the topic was deleted after the promotion": 1}),
            "read-only": (0, {"the topic is read-only": 1}),
            "typed": (0, {"the topic does not accept this type of message": 1}),
            "smaller": (1, {}),
            "kv": (0, {"the key's queue was removed": 1}),
            "only-old": (0, {"the topic does not exist": 1}),
        }
        assert not {"deleted", "only-old"} & sites.context("n1").state.topics.by_name.keys()
        forced = ("--force", "recreated", "--force", "smaller")
        assert (await run(sites, "resend", file, *forced, code=1))[0]["sent"] == 1
        assert await sites.read("n1", topic="smaller") == [b"x"]
        assert "no messages of" in (await run(sites, "resend", file, "--force", "typo", code=1))[1]


async def test_transient_and_expired_messages_are_skipped(tmp_path, run, file, monkeypatch):
    control, bindings = formats.exchange_topic("", "celery.pidbox"), formats.bindings_topic("ns")
    lite = "+message.type=LITE,+lite.topic.expiration=15"
    topics = [(name, "") for name in (control, bindings, "stock-exchange", "requests")]
    topics += [("lite", lite), ("short", "+reserve.time=1"), ("kept", "+reserve.mode=forever")]
    async with promoted(tmp_path, *topics) as (sites, new):
        await put(new, b"live", {props.LITE_TOPIC: "live"}, "lite")
        broker = sites.context("n1")
        later_ms = broker.now_ms() + 2 * HOUR_MS
        monkeypatch.setattr(broker, "now_ms", lambda: later_ms)
        shutdown = celery_message("celery.pidbox", {"method": "shutdown"})
        revoke = {"method": "revoke", "arguments": {"task_id": "revoked"}}
        write(
            file,
            line(shutdown, topic=control),
            line(b'{"exchange_type": "direct"}', topic=bindings),
            line(b"price", topic="stock-exchange"),
            *(line(celery_message("", [], id=n), topic="stock-exchange") for n in ("1", "revoked")),
            line(celery_message("celery.pidbox", revoke), topic=control),
            line(b"request", {"TTL": "3000", props.REPLY_TO_CLIENT: "me"}, topic="requests"),
            line(b"the application's own property", {"TTL": "3000"}, topic="requests"),
            *(line(n.encode(), {props.LITE_TOPIC: n}, topic="lite") for n in ("idle", "x")),
            line(b"more", {props.LITE_TOPIC: "live"}, topic="lite"),
            *(line(b"x", topic=topic) for topic in ("short", "kept")),
            line(b"timer", {"TIMER_DELIVER_MS": str(later_ms + 1)}, topic="short"),
            END,
        )
        transient = "it was meant for the processes that were running at the time"
        assert outcomes((await run(sites, "resend", file, "--dry-run"))[0]) == {
            control: (0, {transient: 2}),
            bindings: (0, {transient: 1}),
            "stock-exchange": (2, {"the task was revoked": 1}),
            "requests": (1, {"it is a request whose sender has stopped waiting": 1}),
            "lite": (1, {"the lite topic has expired": 2}),
            "short": (1, {"the topic's retention has passed": 1}),
            "kept": (1, {}),
        }


async def test_an_old_message_is_sent_although_no_group_reads_its_topic(
    tmp_path, run, file, monkeypatch
):
    topics = ("unread", ""), ("lite", "+message.type=LITE")
    async with promoted(tmp_path, *topics) as (sites, _new):
        broker = sites.context("n1")
        later_ms = broker.now_ms() + 100 * HOUR_MS
        monkeypatch.setattr(broker, "now_ms", lambda: later_ms)
        lite = line(b"lite", {props.LITE_TOPIC: "session"}, topic="lite")
        write(file, line(b"job", topic="unread"), lite, END)

        result, _ = await run(sites, "resend", file, "--dry-run")

        assert outcomes(result) == {"unread": (1, {}), "lite": (1, {})}


async def test_a_backlog_that_all_readers_have_skipped_is_not_sent(tmp_path, run, file):
    async def reset(group, timestamp_ms):
        (leader,) = await sites.admin.masters(None, None)
        request = ResetOffsets(group=group, topic=TOPIC, timestamp=timestamp_ms, is_force=True)
        await ask(sites.admin, leader, request)

    async def outcome_after_reset(group, timestamp_ms):
        await reset(group, timestamp_ms)
        result, err = await run(sites, "resend", file, "--dry-run")
        assert ("to override that, add --force" in err) == bool(outcomes(result)[TOPIC][1])
        return outcomes(result)[TOPIC][0]

    async with two_sites(tmp_path) as sites:
        await sites.send(b"shared")
        for group in ("billing", "audit"):
            await groups.update(sites.admin, group, {})
            await reset(group, 0)
        async with only_at(sites) as old:
            await put(old, b"lost", {})
        await run(sites, "export", "main", file)
        assert await outcome_after_reset("billing", -1) == 1
        assert await outcome_after_reset("audit", -1) == 0
        assert await outcome_after_reset("audit", 0) == 1


async def test_what_the_old_site_has_deleted_is_not_exported(tmp_path, run, file):
    async with two_sites(tmp_path) as sites:
        async with only_at(sites) as old:
            await put(old, b"deleted", {})
            await old.call(DeleteTopic(topic=TOPIC))
            await put(old, b"kept", {})
        await run(sites, "export", "main", file)
        await run(sites, "resend", file)
        assert await sites.read("n1") == [b"shared", b"kept"]


async def test_a_second_resend_of_a_file_does_not_start_during_the_first(tmp_path, run, file):
    write(file, line(b"x"), END)
    async with promoted(tmp_path, (TOPIC, "")) as (sites, _):
        with lock_export(file):
            assert "another command is resending" in (await run(sites, "resend", file, code=1))[1]
        assert (await run(sites, "resend", file))[0]["sent"] == 1


async def test_recalls_and_verdicts_of_the_promoted_site_are_respected(tmp_path, run, file):
    async with two_sites(tmp_path) as sites:
        async with sites.dial("n0") as old:
            halves = [await put(old, body, HALF) for body in (b"undone", b"done", b"open")]
        async with only_at(sites) as old:
            handle = (await put(old, b"recalled", {"TIMER_DELAY_SEC": "600"})).recall_handle
            await put(old, b"timer", {"TIMER_DELAY_SEC": "600"})
            for half in halves:
                await end(old, half, COMMIT)
        async with sites.dial("n1") as new:
            await new.call(RecallMessage(topic=TOPIC, recall_handle=handle))
            await end(new, halves[0], ROLLBACK)
            await end(new, halves[1], COMMIT)
        await run(sites, "export", "main", file)
        skipped = {"the message was recalled": 1, "the promoted site has ended the transaction": 1}
        for to_send, stored in ((2, 1), (0, 3)):
            expected = {TOPIC: (to_send, skipped | {"already stored": stored})}
            assert outcomes((await run(sites, "resend", file))[0]) == expected
        assert await sites.read("n1") == [b"shared", b"done", b"open"]
        assert len(sites.context("n1").state.transactions) == 0


async def test_a_trimmed_log_skips_only_what_may_have_been_recalled(tmp_path, run, file):
    async with promoted(tmp_path, ("kept", "+reserve.mode=forever"), **SMALL_LOG) as (sites, new):
        broker = sites.context("n1")
        await sites.send(b"resent")
        due_ms = broker.now_ms() + 60_000
        handle = RecallHandle(topic="kept", broker_name=A, deliver_ms=due_ms, unique_id="1")
        await new.call(RecallMessage(topic="kept", recall_handle=handle.encode()))
        await trim_log(sites)
        broker.state.moves.delivered_up_to_ms = due_ms + 2 * HOUR_MS
        timer = line(b"timer", {"TIMER_DELIVER_MS": str(due_ms)}, topic="kept")
        committed = line(b"x", HALF, topic="kept", transaction="committed")
        write(file, line(b"resent"), timer, committed, END)
        result = outcomes((await run(sites, "resend", file))[0])
        assert result[TOPIC] == (1, {})  # A duplicate does less harm than a loss.
        assert result["kept"] == (1, {"it is too late to tell whether the message was recalled": 1})


async def test_all_broker_groups_are_asked(tmp_path, run, file, monkeypatch):
    monkeypatch.setattr(fingerprints, "READS_PER_PAGE", 1)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic(TOPIC)
        await cluster.create_topic("only-a", A)
        await cluster.create_topic("kv", attributes=COMPACTED)
        async with dial(await cluster.groups[B].wait_leader()) as other:
            for queue_id in range(3):
                await put(other, b"retried %d" % queue_id, {}, queue_id=queue_id)
            await put(other, b"newer", {"KEYS": "a"}, "kv", born_timestamp=2**50)
        lines = [line(b"retried %d" % number) for number in range(3)]
        lines += line(b"twice"), line(b"twice", brokerName=B), LINE, LINE
        write(file, *lines, line(b"stale", {"KEYS": "a"}, topic="kv"), END)
        assert outcomes((await run(cluster.address, "resend", file))[0]) == {
            TOPIC: (3, {"already stored": 4}),
            "kv": (0, {"the key has a newer value": 1}),
        }
        assert (await run(cluster.address, "resend", file))[0]["sent"] == 0

        await cluster.admin.wipe_write_perm(B)
        write(file, line(b"closed", brokerName=B), line(b"gone", brokerName="removed"), END)
        result, err = await run(cluster.address, "resend", file, code=1)
        assert outcomes(result)[TOPIC][1].keys() == {
            "the broker group is closed",
            "broker group removed could not be checked",
        }
        assert "'removed' is not registered" in err

        await cluster.stop(B)
        write(file, line(b"unknown"), line(b"known", topic="only-a"), END)
        assert outcomes((await run(cluster.address, "resend", file, code=1))[0]) == {
            TOPIC: (0, {"broker group broker-b could not be checked": 1}),
            "only-a": (1, {}),
        }


async def test_idempotency_keys_apply_before_and_after_a_resend(tmp_path, run, file):
    def keyed(body, key, **fields):
        return line(body, {props.IDEMPOTENCY_KEY: key}, **fields)

    async with two_sites(tmp_path) as sites:
        await sites.admin.update_topic("T", read_queues=1, write_queues=1, force=True)
        async with connect(sites.admin.name_servers) as client:
            await client.send("T", b"shared", idempotency_key="shared")
        async with only_at(sites):
            pass
        now_ms = sites.context("n1").now_ms()
        fields = {"topic": "T", "bornTimestamp": now_ms}
        write(
            file,
            keyed(b"old", "early", topic="T", bornTimestamp=now_ms - 2 * HOUR_MS),
            *(keyed(key.encode(), key, **fields) for key in ("early", "late")),
            *(keyed(b"forwarded " + key.encode(), key, **fields) for key in ("late", "shared")),
            END,
        )
        async with connect(sites.admin.name_servers) as client:
            await client.send("T", b"repeat", idempotency_key="early")
            result, _ = await run(sites, "resend", file)
            await client.send("T", b"duplicate", idempotency_key="late")

        bodies = [b"shared", b"repeat", b"old", b"late", b"forwarded late", b"forwarded shared"]
        assert await sites.read("n1", topic="T") == bodies
        assert outcomes(result) == {"T": (4, {REPEATED: 1})}


async def test_the_messages_of_a_group_that_has_left_a_topic_go_to_another(tmp_path, run, file):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic(TOPIC)
        await cluster.settle()
        await Groups(cluster.admin).run(f"resizeTopic -t {TOPIC} --remove {B} --route-wait 0")
        await cluster.admin.wipe_write_perm(B)
        write(
            file,
            line(b"grouped", {props.SHARDING_KEY: "c"}, brokerName=B),
            line(b"committed", HALF, brokerName=B, transaction="committed"),
            END,
        )

        assert [(await run(cluster.address, "resend", file))[0]["sent"] for _ in range(2)] == [2, 0]
        assert cluster.leader(A).state.queues.ends(TOPIC) == {0: 1, ord("c") % 4: 1}


async def test_a_broker_that_cannot_check_gets_only_forced_messages(tmp_path, run, file):
    async with two_sites(tmp_path) as sites:
        await sites.send(b"first")
        routes = sites.context("n0").routes.by_code
        del routes[site_resend.CheckLostMessages.code], routes[site_resend.ListFingerprints.code]
        write(file, LINE, END)
        assert (await run(sites, "resend", file, code=1))[0]["sent"] == 0
        assert (await run(sites, "resend", file, "--force", "*"))[0]["sent"] == 1


async def test_a_resend_works_through_a_follower_under_access_control(tmp_path, file, monkeypatch):
    ClusterKeys.create(key := tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(key))
    async with two_sites(tmp_path, 2, 1, access=access) as sites:
        await sites.admin.create_user("ops", "secret word", super_user=True)
        await sites.admin.create_user("guest", "secret word")
        await sites.admin.update_topic("kv", attributes=COMPACTED)
        await sites.wait_replicated()
        (follower,) = set(sites.main) - {await sites.leader()}
        address = sites.context(follower).config.advertised
        monkeypatch.setattr(site_resend, "preferred_address", lambda _group: address)
        write(file, *(line(value, {"KEYS": "a"}, topic="kv") for value in (b"1", b"2")), END)
        ops = Admin(sites.addresses["main"], access_key="ops", secret_key="secret word")
        await wait_until(ops.cluster_info, retry_on=ResponseError)
        for count in (2, 0):
            await (resender := Resender(path=file)).run(ops)
            assert (resender.sent, resender.failures) == (count, {})
        request = SendIfUnchanged(producer_group="pg", topic="kv", queue_id=0, since_position=0)
        guest = evolve(ops, access_key="guest", secret_key="secret word")
        with pytest.raises(ResponseError) as refusal:
            await ask(guest, address, request, b"x")
        assert refusal.value.code == ResponseCode.NO_PERMISSION
