"""Tests that a retiring broker group gives up its keys, lists what it holds, and drains."""

import json
import time

import pytest
import structlog
from attrs import evolve

from dledger_py.admin import groups, retention
from dledger_py.admin.broker_groups import removal, retirement
from dledger_py.admin.consumers.unread_queues import unread_queues
from dledger_py.client import Queue
from dledger_py.client.errors import Refused, ResponseError
from dledger_py.client.transport.route_tables import parse_route
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import DiscardMember
from dledger_py.remoting.commands.peers import SetRetirement, Stage
from dledger_py.remoting.commands.relays import ConsumerStatus, GetConsumerStatus
from dledger_py.remoting.commands.resizes import Phase, Resize, StepResize
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.send import SendMessage
from tests.admin.broker_groups import Groups
from tests.broker.peers.cluster import A, B, open_cluster
from tests.broker.running_brokers import brokers, dial
from tests.broker.waiting.processes import Processes
from tests.polling import wait_until
from tests.transactional import TRANSACTIONAL

RETIRE = f"retireBrokerGroup -b {B} --route-wait 0 --json"
HOUR_S = 3600


@pytest.fixture(autouse=True)
def no_log_lines():
    with structlog.testing.capture_logs():  # They would be mixed with a command's output.
        yield


async def retire(cluster, options="", code=0):
    result = await Groups(cluster.admin).run(f"{RETIRE} {options}", code)
    return json.loads(result.stdout) if result.stdout else str(result.exception)


async def send_to_b(cluster, topic, **fields):
    """Send as a producer with an outdated route does."""
    await cluster.ask(B, SendMessage(producer_group="p", topic=topic, queue_id=0, **fields), b"x")


def rows(report):
    return {(row["kind"], row["topic"], row["group"]): row for row in report["left"]}


async def test_keys_leave_a_retiring_group_until_it_is_reopened(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        assert "empty" == (await retire(cluster, "--dry-run"))["state"]
        early = await Groups(cluster.admin).run(f"{RETIRE} --remove", 1)
        assert "first run the command without" in early.stderr
        assert [A, B] == cluster.writable("T")

        await retire(cluster)
        await cluster.settle()
        await cluster.stop(B)  # The other group must know it too.
        client = await cluster.client()
        await client.create_topic("created")
        await client.send("automatic", b"x")
        topics = ("T", "created", "automatic")
        assert [[A]] * 3 == [list(cluster.queue_list(topic)) for topic in topics]
        await cluster.start(B)
        await cluster.admin.wipe_write_perm(B)
        await cluster.create_topic("ordered", order=True)
        for key in "abcdefgh":  # Periodic jobs use both kinds of key.
            assert A == (await client.send("T", b"x", group=key, idempotency_key=key)).broker
            assert A == (await client.send("T", b"x", idempotency_key=key * 2)).broker
        assert {A: 4} == cluster.queue_list("ordered")

        await retire(cluster, "--reopen", code=1)
        await retire(cluster, "--reopen --force")
        assert [A, B] == cluster.writable("T")
        assert [{A: 4, B: 4}, {A: 4}] == [cluster.queue_list(topic) for topic in ("T", "ordered")]
        await send_to_b(cluster, "T")


async def test_health_shows_a_retirement_and_add_write_perm_does_not_end_it(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        await retire(cluster, "--force")

        with pytest.raises(ResponseError, match=f"retireBrokerGroup -b {B} --reopen"):
            await cluster.admin.add_write_perm(B)
        assert [A] == cluster.writable("T")
        report = (await Groups(cluster.admin).run("health --json")).stdout
        assert [False, True] == [group["retiring"] for group in json.loads(report)["groups"]]
        assert f"{B} is being retired" in report
        assert "addWritePerm" not in report


async def test_a_retirement_that_would_strand_or_reorder_keys_is_refused(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("ordered", order=True)
        await cluster.create_topic("alone", B)

        refusal = await retire(cluster, "--force", code=1)
        assert (
            f"in it: ordered. For each, run: dledger admin resizeTopic -t TOPIC --remove {B}"
            in refusal
        )
        assert "these topics: alone. Delete them or, for each, run: dledger admin spread" in refusal
        with pytest.raises(ResponseError, match="ordered topic 'ordered' has queues"):
            await (await retirement.find(cluster.admin, B)).set_stage(Stage.RETIRING)
        await cluster.admin.wipe_write_perm(A)
        assert "no other open broker group" in await retire(cluster, code=1)
        assert [B] == cluster.writable("ordered")


async def test_a_retirement_names_the_resize_that_it_must_wait_for(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        step = StepResize(topic="T", read_queue_nums=4, write_queue_nums=4)
        await cluster.ask(B, step, encode_body(Resize(version=1, phase=Phase.DRAINING)))

        assert "being resized: T. Wait for resizeTopic" in await retire(cluster, code=1)


async def test_simultaneous_retirements_leave_a_group_open(tmp_path, monkeypatch):
    async def preview_while_the_other_group_closes(admin, *_):
        await (await retirement.find(admin, A)).set_stage(Stage.RETIRING)
        return []

    monkeypatch.setattr(removal, "preview_topics", preview_while_the_other_group_closes)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")

        assert "no other open broker group" in await retire(cluster, code=1)
        assert [B] == cluster.writable("T")


async def test_moving_a_periodic_job_needs_confirmation(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("periodic-report")

        result = await Groups(cluster.admin).run(f"retireBrokerGroup -b {B} --route-wait 0", 1)

        assert "It belongs to a periodic job" in result.stderr
        assert "resizeTopic" not in result.stderr
        assert {A: 4, B: 4} == cluster.queue_list("periodic-report")


async def test_the_output_reveals_a_typo(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        await send_to_b(cluster, "T")

        result = await Groups(cluster.admin).run(f"{RETIRE} --dry-run --abandon T --abandon typo")
        assert "queues of T " in result.stderr
        assert "nothing that is left matches --abandon typo\n" in result.stderr


@pytest.mark.parametrize("cause", ["resized", "drained"])
async def test_a_broadcasting_consumer_has_no_lag_in_queues_that_it_has_left(
    tmp_path, monkeypatch, cause
):
    monkeypatch.setattr("dledger_py.client.consume.assignment.REBALANCE_INTERVAL_S", 0.1)
    monkeypatch.setattr("dledger_py.client.transport.routes.REFRESH_INTERVAL_S", 0.2)

    async def has_left():
        request = GetConsumerStatus(topic="T", group="caches")
        status = await (await group.read()).query(request, ConsumerStatus)
        return all(q.broker_name != B for table in status.consumer_table.values() for q in table)

    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T", queues=1)
        await send_to_b(cluster, "T")
        client, group = await cluster.client(), await retirement.find(cluster.admin, B)
        async with client.consumer("caches", "T", broadcast=True, from_="first") as consumer:
            (await anext(consumer)).ack()
            await wait_until(lambda: cluster.leader(B).client_table.consumer_groups_of("T"))
            if cause == "resized":
                await Groups(cluster.admin).run(f"resizeTopic -t T --remove {B} --route-wait 0")
            else:
                assert await is_empty(cluster)
            await wait_until(has_left)

            unread = await unread_queues(cluster.admin, "T")
            assert ((), []) == (unread, (await retire(cluster))["left"])


async def test_everything_that_a_group_holds_is_listed_and_blocks_its_removal(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        for topic in ("T", "periodic-report", "kept", "for-ever", "recalled"):
            await cluster.create_topic(topic, B, queues=1)
        await cluster.create_topic("rooms", B, attributes="+message.type=LITE")
        await groups.update(cluster.admin, "chat", {}, attributes="+lite.bind.topic=rooms")
        await groups.update(cluster.admin, "billing", {})
        await retention.set_rule(cluster.admin, "kept", "7d")
        await retention.set_rule(cluster.admin, "for-ever", "forever")
        client = await cluster.client()
        await client.send("rooms", b"x", lite_topic="lobby")
        for topic in ("T", "T", "T", "kept", "for-ever"):
            await client.send(topic, b"x")
        await client.commit_offset("billing", "T", 0, 1)
        await client.send("T", b"x", delay=HOUR_S)
        await client.send("T", b"x", delay=48 * HOUR_S)
        await client.send("periodic-report", b"x", delay=HOUR_S)
        await client.recall(await client.send("recalled", b"x", delay=HOUR_S))
        half = "TRAN_MSG\x01true\x02PGROUP\x01p\x02UNIQ_KEY\x01U\x02"
        await send_to_b(cluster, "T", sys_flag=4, properties=half)
        await Groups(cluster.admin).run("spreadTopics --all --force")
        await Groups(cluster.admin).run("spreadTopics -t rooms -t periodic-report --force")
        await cluster.admin.update_topic_perm("rooms", 4, cluster="DefaultCluster")

        await retire(cluster, "--force")
        await send_to_b(cluster, "%RETRY%billing")  # A sealed group still accepts these.
        await send_to_b(cluster, "%RETRY%billing", reconsume_times=99)
        left = rows(await retire(cluster, "--remove", code=1))

        def hours(row):
            time_ms = row["last_due_ms"] or row["last_expiry_ms"]
            return time_ms and round((time_ms / 1000 - time.time()) / HOUR_S)

        assert {
            ("lag", "T", "billing"): (2, None),
            ("lag", "rooms", "chat"): (1, None),
            ("lag", "kept", ""): (1, None),
            ("lag", "for-ever", ""): (1, None),
            ("retries", "%RETRY%billing", "billing"): (1, None),
            ("dead letters", "%DLQ%billing", ""): (1, None),
            ("delayed messages", "T", ""): (2, 48),
            ("periodic job", "periodic-report", ""): (1, 1),
            ("half messages", "", ""): (1, cluster.leader(B).config.transaction_hours_max),
            ("history", "kept", ""): (1, 7 * 24),
            ("history", "for-ever", ""): (1, None),
        } == {key: (row["count"], hours(row)) for key, row in left.items()}
        assert Stage.SEALED == cluster.leader(B).state.closure.stage
        report = await retire(cluster, "--abandon history --abandon billing --abandon rooms")
        assert 5 == sum(row["abandoned"] for row in report["left"])
        assert "draining" == report["state"]
        await Groups(cluster.admin).run("resendDeadLetters -g billing --all")
        assert not any(kind == "dead letters" for kind, *_ in rows(await retire(cluster)))


async def test_dead_letters_block_a_removal_even_if_a_group_has_read_them(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        for group in ("billing", "alerts"):
            await groups.update(cluster.admin, group, {})
        await send_to_b(cluster, "%RETRY%billing", reconsume_times=99)
        await (await cluster.client()).commit_offset("alerts", "%DLQ%billing", 0, 1, broker=B)

        assert [("dead letters", "%DLQ%billing", "")] == list(rows(await retire(cluster)))


async def test_consumers_get_no_queues_of_drained_topics(tmp_path):
    """Java assigns adjacent queues, so empty ones would leave whole consumers without work."""
    async with open_cluster(tmp_path) as cluster:
        topics = ("drained", "unread", "delayed", "dead")
        for topic in topics:
            await cluster.create_topic(topic)
        for group in ("billing", "audit"):
            await groups.update(cluster.admin, group, {})
        client = await cluster.client()
        for topic in ("drained", "unread"):
            await client.send(topic, b"x", queue=Queue(topic, B, 0))
        await client.commit_offset("billing", "drained", 0, 1, broker=B)
        await client.commit_offset("audit", "dead", 0, 0, broker=B)
        await client.send("delayed", b"x", queue=Queue("delayed", B, 0), delay=HOUR_S)
        await send_to_b(cluster, "%RETRY%audit", reconsume_times=99)

        def read_at_b():
            routes = (parse_route(topic, encode_body(cluster.route(topic))) for topic in topics)
            return [r.topic for r in routes if any(queue.broker == B for queue in r.read_queues)]

        await (await retirement.find(cluster.admin, B)).set_stage(Stage.RETIRING)
        for _ in range(2):  # Outdated routes still work, and the fast path caches the topic.
            await client.send("unread", b"x", queue=Queue("unread", B, 0))
        await retire(cluster, "--force")
        assert ["unread", "delayed", "dead"] == read_at_b()
        with pytest.raises(Refused):
            await client.send("unread", b"x", queue=Queue("unread", B, 0))
        with pytest.raises(ResponseError, match="closed to producers"):
            await send_to_b(cluster, "unread")

        await client.commit_offset("billing", "drained", 0, 0, broker=B)
        await retire(cluster, "--force")
        assert list(topics) == read_at_b()


async def test_a_retiring_group_delivers_what_it_has_accepted(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T", B, queues=1)
        client = await cluster.client(**TRANSACTIONAL)
        async with client.transaction("T", b"committed"):
            await client.send("T", b"delayed", delay=2)
            await cluster.create_topic("T", A, queues=1)
            await retire(cluster)

        bodies = []
        async with (await cluster.client()).pop_consumer("billing", "T") as consumer:
            async for message in consumer:
                bodies.append(message.body)
                message.nack(retry_after=0) if len(bodies) == 1 else message.ack()
                if len(bodies) == 3:
                    break

        assert {b"committed", b"delayed"} == set(bodies)
        await wait_until(lambda: is_empty(cluster), interval_s=0.1)


async def is_empty(cluster):
    return "empty" == (await retire(cluster))["state"]


async def test_a_message_that_follows_the_inspection_prevents_the_removal(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, 3)
        follower, _ = await cluster.groups[B].wait_followers()
        async with dial(follower) as connection:
            await connection.call(SetRetirement(stage=1), encode_body(TopicList()))
        group = await retirement.find(cluster.admin, B)
        with pytest.raises(ResponseError, match="has been reopened"):
            await group.set_stage(Stage.RETIRED)
        await group.set_stage(Stage.SEALED)
        holdings = await retirement.inspect(group)
        await send_to_b(cluster, "%RETRY%billing")

        with pytest.raises(ResponseError, match="has stored messages since it was inspected"):
            await group.set_stage(Stage.RETIRED, (), holdings.messages_total)


async def test_a_group_that_is_down_is_not_empty(tmp_path, monkeypatch):
    monkeypatch.setattr(retirement, "POLLS_MAX", 1)
    async with open_cluster(tmp_path) as cluster:
        await retire(cluster, "--force")
        await cluster.stop(B)

        assert "what it holds is unknown" in await retire(cluster, "--remove --force", code=1)
        assert [B] == [peer.name for peer in cluster.leader(A).state.peers.members()]


async def discard(processes, name):
    directory_id = (await processes.runtime(name))["raftDirectoryId"]
    await processes.ask(name, DiscardMember(directory_id=directory_id, configuration_index=0))


@pytest.mark.parametrize("killed_after", [None, "the decision", "one member"])
async def test_a_removed_group_stays_forgotten(tmp_path, killed_after):
    voters = ("n0", "n1", "n2")
    async with open_cluster(tmp_path, A) as cluster:
        settings = {"broker_name": B, "namesrv": (cluster.address,)}
        group = await cluster.stack.enter_async_context(brokers(tmp_path / B, 4, **settings))
        processes = Processes(group, cluster.name_server)
        configs = {name: processes.config(name, *voters) for name in voters}
        configs["n3"] = processes.config("n3", "n0", "n3", join=True)
        await processes.start(*configs.values())
        await wait_until(lambda: cluster.queue_list("TBW102").keys() == {A, B})
        await cluster.admin.add_member("n3", group.peer("n3"), site="west", broker_name=B)
        await wait_until(lambda: processes["n3"].context.ledger.sites.state == "standby")
        await wait_until(lambda: cluster.leader(A).state.peers.members())
        await wait_until(processes[processes.leader].context.state.peers.members)
        await cluster.admin.update_topic("T", cluster="DefaultCluster")
        await (await cluster.client()).send("T", b"x", queue=Queue("T", B, 0))
        leader = processes.leader
        dead = min({*voters} - {leader})
        await processes.stop(dead)

        await retire(cluster, "--force")
        assert [("lag", "T", "")] == list(rows(await retire(cluster, "--remove", code=1)))
        await retire(cluster, "--remove --abandon T", code=1)
        for name in processes.nodes:
            with pytest.raises(ResponseError, match="keeps its data"):
                await discard(processes, name)
        if killed_after:
            total = processes[leader].context.state.queues.messages_total
            await (await retirement.find(cluster.admin, B)).set_stage(Stage.RETIRED, (), total)
            assert "has been retired" in await retire(cluster, "--reopen", code=1)
        if killed_after == "one member":
            await removal.remove(cluster.admin, frozenset({B}), is_retired=True)
            states = [processes[name].context.state for name in processes.nodes]
            await wait_until(lambda: all(s.closure.stage == Stage.RETIRED for s in states))
            await discard(processes, leader)
        report = await retire(cluster, "--remove --abandon T --force")

        def have_no_data():
            return all(processes[name].monitor.is_waiting() for name in processes.nodes)

        async def has_findings(*severities):
            findings = (await cluster.admin.health()).findings
            assert [*severities] == [item.severity.name for item in findings], findings
            return True

        assert "removed" == report["state"]
        assert configs[dead].advertised in report["membersWithData"]
        await wait_until(have_no_data)
        await wait_until(has_findings, retry_on=AssertionError)

        await processes.stop(*processes.nodes)
        await cluster.stop(A)
        await cluster.restart_name_server()
        await cluster.start(A)
        await processes.start(*(evolve(config, join_wait_ms=0) for config in configs.values()))
        await wait_until(lambda: has_findings("NOTE"), retry_on=AssertionError)
        assert [A] == [other.broker_name for other in await cluster.admin.broker_groups()]
        assert "--force" in (await retire(cluster, "--remove"))["membersWithData"].popitem()[1]

        assert {} == (await retire(cluster, "--remove --force"))["membersWithData"]
        await wait_until(have_no_data)
        await wait_until(has_findings, retry_on=AssertionError)
        assert "removed" == (await retire(cluster, "--remove"))["state"]
