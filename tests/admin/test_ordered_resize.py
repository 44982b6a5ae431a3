"""Tests the resize that pauses a topic, and its ways back."""

import json
import shutil
from collections import defaultdict
from itertools import count

import pytest
import trio
from attrs import evolve

from dledger_py.admin import GroupsMissing
from dledger_py.admin.broker_groups import retirement
from dledger_py.admin.messages.dead_letters import dead_letters, resend_dead_letter
from dledger_py.admin.queues import ordered_resize, resizing
from dledger_py.admin.queues.ordered_resize import Resizer, Survey, plan, prepare, survey
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Queue, connect
from dledger_py.client.errors import Indefinite, Refused, ResponseError, SendRefused
from dledger_py.proxy.produce.send_handler import _queue_number
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.commands.resizes import Phase, Resize, StepResize
from tests.admin.broker_groups import open_groups
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import PATIENCE_S, wait_until
from tests.sites.two_sites import two_sites
from tests.transactional import TRANSACTIONAL

OLD, NEW = "broker-a:4;broker-b:4", "broker-a:6;broker-b:6"
STEP = StepResize(topic="T", read_queue_nums=4, write_queue_nums=4)


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(ordered_resize, "POLL_S", 0.06)


async def resizer_for(admin, queues=6, *, add=(), remove=(), **options):
    found = await survey(admin, "T")
    resize = await plan(found, queues=queues, add=add, remove=remove)
    await prepare(found, resize)
    defaults = {"timeout_s": PATIENCE_S, "route_wait_s": 0, "report": lambda *_: None}
    return Resizer(admin=admin, topic="T", resize=resize, **defaults | options)


async def run_until(resizer, text):
    """Kill the command once it waits for `text`."""

    def report(phase, waits):
        if text in f"{phase.name}: {waits}":
            scope.cancel()

    resizer.report, resizer.route_wait_s = report, PATIENCE_S
    with trio.CancelScope() as scope:
        await resizer.run()
    assert scope.cancelled_caught, f"it did not wait for {text}"
    resizer.route_wait_s = 0


async def undelivered(admin):
    return await (await survey(admin, "T")).undelivered()


async def wait_drained(admin):
    async def is_drained():
        return not await undelivered(admin)

    await wait_until(is_drained)


def paused(cluster):
    return [name for name in (A, B) if "T" in cluster.leader(name).state.resizes.paused]


async def add_backlog(client):
    async with client.consumer("billing", "T", ordered=True):
        pass
    await client.send("T", b"x", group="key")


async def test_no_key_is_reordered_while_queues_and_groups_come_and_go(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.client.consume.assignment.REBALANCE_INTERVAL_S", 0.1)
    monkeypatch.setattr("dledger_py.client.transport.routes.REFRESH_INTERVAL_S", 0.2)
    sent, received = defaultdict(list), defaultdict(list)

    async def produce(key):
        for number in count():
            if done.is_set():
                return
            await site.client.send("T", str(number), group=key)
            sent[key].append(number)
            await wait_until(lambda: len(sent[key]) - len(received[key]) < 30)  # Limit the backlog.

    async def note_draining(found, undelivered=Survey.undelivered):
        if any("T" in leader.broker.context.state.resizes.paused for leader in leaders):
            draining.set()
        return await undelivered(found)

    def may_consume():
        """Keep a backlog, which a moved key would overtake, unless the resize waits for it."""
        backlog = sum(map(len, sent.values())) - sum(map(len, received.values()))
        return backlog > 60 or draining.is_set() or done.is_set()

    async def consume():
        async for message in consumer:
            await wait_until(may_consume)
            received[message.group].append(int(message.body))
            message.ack()

    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=2, order=True)
        done, draining = trio.Event(), trio.Event()
        monkeypatch.setattr(Survey, "undelivered", note_draining)
        leaders = [await group.wait_leader() for group in site.groups.values()]
        async with (
            site.client.consumer("billing", "T", ordered=True) as consumer,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(consume)
            async with trio.open_nursery() as producers:
                for key in "pqrstu":
                    producers.start_soon(produce, key)
                for options, after in (("-w 3 --add b", "a:3;b:3"), ("--remove a", "b:3")):
                    total = sum(map(len, sent.values())) + 70
                    await wait_until(lambda total=total: sum(map(len, sent.values())) > total)
                    result = await site.run(f"resizeTopic -t T {options} --route-wait 0.5")
                    assert f"T is open with {after}" in result.stdout
                    draining = trio.Event()
                done.set()
            await wait_until(
                lambda: sum(map(len, received.values())) >= sum(map(len, sent.values()))
            )
            nursery.cancel_scope.cancel()

        assert sent == received
        assert 0 == (await site.config("a", "T")).read_queue_nums, "no consumer is left idle"
        again = await site.run("resizeTopic -t T --remove a --json")
        assert "b:3" == json.loads(again.stdout)["queueList"]


async def test_a_stopped_consumer_group_blocks_a_resize_only_until_its_deadline(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await add_backlog(site.client)
        planned = await site.run("resizeTopic -t T --add b --dry-run")
        assert "1 message for billing (stopped) in a" in planned.stderr
        assert "Order cannot be kept" in planned.stderr
        assert await site.config("b", "T") is None

        failed = await site.run("resizeTopic -t T --add b --timeout 0.2", 1)
        assert "billing (stopped) in a; T is open with a:4" in failed.stderr
        assert "publishing" not in failed.stderr
        await site.client.send("T", b"x", group="key")
        assert "resizeTopic -t T" in (await site.run("spreadTopics -t T --force")).stderr
        await site.wait_listed("T", "a:4;b:4")


async def test_a_paused_topic_rejects_sends_with_a_retryable_error(tmp_path, monkeypatch):
    async def give_up(producer, topic, route, attempts, deadline):
        raise SendRefused(topic, "", attempts.reason, retryable=True)

    async with open_cluster(tmp_path, A) as cluster:
        await cluster.create_topic("T")
        await add_backlog(client := await cluster.client())
        for _ in range(3):  # The fast path caches the topic.
            await client.send("T", b"x")
        await run_until(await resizer_for(cluster.admin), "billing")
        monkeypatch.setattr("dledger_py.client.produce.producer.Producer._pause", give_up)

        with pytest.raises(SendRefused, match="paused while resizeTopic") as refusal:
            await client.send("T", b"x")
        assert refusal.value.retryable


async def test_a_killed_resize_is_reported_and_can_be_aborted(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.wait_listed("T", "a:4;b:4")
        await run_until(await resizer_for(site.admin), "PUBLISHING")

        with pytest.raises(ResponseError, match="is being resized"):
            await site.create("T", "b", queues=9)
        assert "resizeTopic -t T --abort" in (await site.run("health", 1)).output
        assert "is being resized" in str((await site.run("resizeTopic -t T -w 7", 1)).exception)

        aborted = await site.run("resizeTopic -t T --abort --route-wait 0.5")
        assert "restoring: waiting for clients to refresh their routes" in aborted.stderr
        assert "T is open with a:4;b:4" in aborted.stdout
        assert 4 == (await site.config("b", "T")).read_queue_nums
        assert "paused" not in (await site.run("health")).output


async def test_ctrl_c_restores_the_old_list(tmp_path, monkeypatch):
    def interrupt(_progress, phase, _waits):
        if phase is Phase.PUBLISHING:
            raise KeyboardInterrupt

    monkeypatch.setattr("dledger_py.cli.admin.resize._Progress.show", interrupt)
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        result = await site.run("resizeTopic -t T -w 2 --route-wait 0.5", 130)

        assert "it was interrupted; T is open with a:4" in result.stderr
        await site.client.send("T", b"x", queue=3)


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_a_resize_can_be_killed_after_every_request(tmp_path, monkeypatch, is_aborted):
    async def record_and_die(*arguments):
        await record(*arguments)
        scope.cancel()

    record = Resizer._record
    monkeypatch.setattr(Resizer, "_record", record_and_die)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        states = []
        while not states or paused(cluster):
            reason = "aborted" * (is_aborted and len(states) >= 3)
            with trio.CancelScope() as scope:
                await (await resizer_for(cluster.admin, reason_to_abort=reason)).run()
            states.append((len(paused(cluster)), *cluster.queue_list("T").values()))

        back, forward = [(2, 4, 6), (2, 4, 4), (1, 4, 4), (0, 4, 4)], [(1, 6, 6), (0, 6, 6)]
        assert [(1, 4, 4), (2, 4, 4), (2, 6, 4), (2, 6, 6)] == states[:4]
        assert (back if is_aborted else forward) == states[4:]


async def test_two_commands_at_once_leave_one_list(tmp_path):
    async def run(resizer):
        try:
            results.append(await resizer.run())
        except Refused as error:
            results.append(error.args[0])

    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        results, admin = [], cluster.admin
        resizers = [await resizer_for(admin, queues, route_wait_s=0.3) for queues in (6, 6, 2)]
        late = resizers[2].resize
        async with trio.open_nursery() as nursery:
            for resizer in resizers:
                nursery.start_soon(run, resizer)

        winner = (await survey(admin, "T")).queue_list
        assert winner in (NEW, "broker-a:2;broker-b:2")
        assert {winner, f"T is being resized from {OLD} to {winner}"} >= set(results)
        with pytest.raises(ResponseError, match="another command"):
            await cluster.ask(B, STEP, encode_body(late))
        assert [] == paused(cluster)


async def test_a_plan_that_is_out_of_date_pauses_nothing(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        resizer = await resizer_for(cluster.admin)
        await cluster.create_topic("T", B, queues=5)

        with pytest.raises(Refused, match="have changed"):
            await resizer.run()
        assert ([], {A: 4, B: 5}) == (paused(cluster), cluster.queue_list("T"))


async def test_a_reopening_wins_over_a_step_that_a_loss_let_in_beside_it(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        for name, phase, queues in ((A, Phase.RESTORING, 4), (B, Phase.FINISHED, 6)):
            step = evolve(STEP, read_queue_nums=6, write_queue_nums=queues)
            resize = Resize(version=3, phase=phase, before=OLD, after=NEW)
            await cluster.ask(name, step, encode_body(resize))

        assert NEW == await (await resizer_for(cluster.admin)).run()


async def test_the_pause_outlasts_an_election_and_followers_forward_the_steps(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, 3)
        await cluster.create_topic("T")
        await run_until(resizer := await resizer_for(cluster.admin), "PUBLISHING")
        follower, _ = await cluster.groups[B].wait_followers()
        found = await survey(cluster.admin, "T")
        address = follower.broker.context.config.advertised
        reply = await ask(cluster.admin, address, ordered_resize.GetResize(topic="T"))
        assert encode_body(found.statuses[B]) == reply.body

        await cluster.groups[B].stop((await cluster.groups[B].wait_leader()).node)
        await cluster.groups[B].wait_leader()
        assert [A, B] == paused(cluster)
        assert NEW == await resizer.run()


async def test_a_group_that_is_down_does_not_keep_the_others_paused(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        await add_backlog(await cluster.client())
        await run_until(await resizer_for(cluster.admin), "billing")
        await cluster.stop(B)

        with pytest.raises(Indefinite, match=r"may still be paused.*broker-b"):
            await (await resizer_for(cluster.admin, timeout_s=0.5)).run()
        assert not cluster.leader(A).state.resizes.paused
        with pytest.raises(GroupsMissing):
            await resizer_for(cluster.admin)
        await cluster.start(B)
        assert [B] == paused(cluster)
        with pytest.raises(Refused, match="is being resized"):
            await resizer_for(cluster.admin, 8)
        assert OLD == await (await resizer_for(cluster.admin)).run()
        assert [] == paused(cluster)


@pytest.mark.parametrize("loser", [A, B])
@pytest.mark.parametrize("lost", ["pause", "reopening"])
async def test_a_group_that_loses_steps_ends_with_the_same_list(tmp_path, loser, lost):
    async def copy(source, target):
        await cluster.stop(loser)
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)
        await cluster.start(loser)

    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        data, earlier = tmp_path / loser, tmp_path / "earlier"
        resizer = await resizer_for(cluster.admin)
        if lost == "pause":
            await copy(data, earlier)
            await run_until(resizer, "PUBLISHING")
        else:
            await run_until(resizer, "PUBLISHING")
            await copy(data, earlier)
            await resizer.run()
        await copy(earlier, data)

        assert 1 == len(paused(cluster))
        reason = "too late" * (lost == "reopening")  # The other group has accepted new sends.
        assert NEW == await (await resizer_for(cluster.admin, reason_to_abort=reason)).run()
        assert ([], {A: 6, B: 6}) == (paused(cluster), cluster.queue_list("T"))


async def test_a_promoted_standby_site_continues_a_resize(tmp_path):
    async with two_sites(tmp_path) as sites:
        await sites.admin.update_topic("T", read_queues=4, write_queues=4)
        await wait_until(lambda: sites.name_servers["west"].table.topic_route("T"))
        await run_until(resizer := await resizer_for(sites.admin), "PUBLISHING")
        await sites.wait_replicated()
        await sites.stop(*sites.main)
        await sites.promote()

        assert {"T"} == sites.context(await sites.leader()).state.resizes.paused
        assert "broker-a:6" == await resizer.run()
        assert 1 == len(await sites.send(b"x", topic="T"))


async def test_a_resize_waits_for_pops_transactions_and_delayed_messages(tmp_path):
    async with open_groups(tmp_path) as site:
        admin, client = site.admin, site.client
        await site.create("T", "a")
        await site.create("Other", "a")
        async with client.pop_consumer("fifo", "T", ordered=True) as consumer:
            await client.send("T", b"x", group="key")
            message = await anext(consumer)
            assert ["1 message for fifo in a"] == await undelivered(admin)
            message.nack(retry_after=0.2)
            message = await anext(consumer)
            assert ["1 message for fifo in a"] == await undelivered(admin)
            message.ack()
            await wait_drained(admin)

            await client.send("Other", b"x", delay=3600)
            receipt = await client.send("T", b"x", delay=3600)
            assert ["1 delayed message in a"] == await undelivered(admin)
            await client.recall(receipt)
            await wait_drained(admin)

            async with (
                connect(admin.name_servers, **TRANSACTIONAL) as payer,
                payer.transaction("Other", b"x"),
                payer.transaction("T", b"x"),
            ):
                resizer = await resizer_for(admin)
                await run_until(resizer, "DRAINING: ['1 open transaction in a']")
            (await anext(consumer)).ack()
            assert "a:6" == await resizer.run()


async def test_a_group_leaves_the_list_only_when_its_pop_retries_are_done(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        async with site.client.pop_consumer("jobs", "T") as consumer:
            await site.client.send("T", b"x")
            (await anext(consumer)).nack(retry_after=0.1)
            message = await anext(consumer)
            assert ["1 message for jobs in a"] == await undelivered(site.admin)
            message.ack()
            await wait_drained(site.admin)


async def test_a_resize_waits_for_lite_topics(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", attributes="+message.type=LITE")
        await site.run("updateSubGroup -b {a} -g chat --attributes +lite.bind.topic=T")
        async with site.client.lite_consumer("chat", "T", ["room"]) as consumer:
            await site.client.send("T", b"x", lite_topic="room")
            message = await anext(consumer)
            resizer = await resizer_for(site.admin, None, add=["b"], remove=["a"])
            await run_until(resizer, "1 message for chat")
            message.ack()
            assert "b:4" == await resizer.run()
        assert (
            "T"
            == (await site.groups["b"].wait_leader())
            .broker.context.state.groups.options("chat")
            .lite_parent
        )


async def test_a_broadcasting_consumer_finds_new_queues_while_they_are_empty(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.client.consume.assignment.REBALANCE_INTERVAL_S", 0.1)
    monkeypatch.setattr("dledger_py.client.transport.routes.REFRESH_INTERVAL_S", 0.2)
    async with open_groups(tmp_path) as site, trio.open_nursery() as nursery:
        await site.create("T", "a", queues=1)
        async with site.client.consumer("caches", "T", broadcast=True) as consumer:
            await run_until(resizer := await resizer_for(site.admin, 2), "PUBLISHING")
            resizer.route_wait_s, resizer.report = 2, lambda *_: None
            nursery.start_soon(resizer.run)
            async with connect(site.admin.name_servers, timeout_s=30) as producer:
                await producer.send("T", b"first", queue=1)

            assert b"first" == (await anext(consumer)).body


async def test_a_resize_waits_for_a_broadcasting_consumer(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", queues=1)
        await site.client.send("T", b"x")
        async with site.client.consumer("caches", "T", broadcast=True, from_="first") as consumer:
            message = await anext(consumer)
            assert ["1 message for caches (broadcasting) in a"] == await undelivered(site.admin)
            message.ack()
            assert [] == await undelivered(site.admin)


async def test_what_cannot_be_resized_is_refused_before_the_pause(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.create("Table", "a", attributes="+cleanup.policy=COMPACTION")
        await site.admin.wipe_write_perm("b")
        for line, code, text in (
            ("-t Table -w 8", 1, "is compacted"),
            ("-t TBW102 -w 9", 1, "system or retry topic"),
            ("-t T --remove a", 1, "must have write queues"),
            ("-t T --add c", 1, "'c' is not registered"),
            ("-t T --add b", 1, "'b' is closed"),
            ("-t T -w 8 --abort", 2, "specify either"),
        ):
            result = await site.run(f"resizeTopic {line}", code)
            assert text in f"{result.stderr}{result.exception}"
        for resize in (Resize(version=2**70), Resize(version=1, after="a" * 2000)):
            with pytest.raises(ResponseError):
                await ask(site.admin, site.addresses["a"], STEP, encode_body(resize))

        assert Resize() == (await survey(site.admin, "T")).newest


async def test_messages_stay_readable_until_a_topic_has_a_consumer_group(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.wait_listed("T", "a:4;b:4")
        for queue in (Queue("T", "a", 2), Queue("T", "b", 1)):
            await site.client.send("T", queue.broker, queue=queue)

        assert "a:1" == await (await resizer_for(site.admin, 1, remove=["b"])).run()
        assert [3, 2] == [(await site.config(name, "T")).read_queue_nums for name in "ab"]
        async with (
            connect(site.admin.name_servers) as client,
            client.consumer("first", "T", from_="first") as consumer,
        ):
            assert {b"a", b"b"} == {(await anext(consumer)).body for _ in range(2)}


async def test_a_dead_letter_is_popped_after_its_group_has_left_the_list(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.client.consume.assignment.REBALANCE_INTERVAL_S", 0.1)
    monkeypatch.setattr("dledger_py.client.transport.routes.REFRESH_INTERVAL_S", 0.2)
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        async with site.client.pop_consumer("jobs", "T") as consumer:
            await site.client.send("T", b"dead", queue=3)
            (await anext(consumer)).reject()
            await wait_drained(site.admin)
        await (await resizer_for(site.admin, None, add=["b"], remove=["a"])).run()
        move = await resizing.preview(site.admin, "T", {"b": {"writeQueueNums": 6, "perm": 6}})
        assert () == move.unknown, "a preview does not sample unreadable queues"

        await site.run("resendDeadLetters -g jobs --all")

        config = await site.config("a", "T")
        assert (1, 0) == (config.read_queue_nums, config.write_queue_nums)
        async with site.client.pop_consumer("jobs", "T") as consumer:
            assert b"dead" == (await anext(consumer)).body


async def test_a_push_consumer_s_dead_letter_is_popped_after_its_group_has_left_the_list(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("dledger_py.client.consume.assignment.REBALANCE_INTERVAL_S", 0.1)
    monkeypatch.setattr("dledger_py.client.transport.routes.REFRESH_INTERVAL_S", 0.2)
    monkeypatch.setattr("dledger_py.broker.consume.stranded_retries.CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr("dledger_py.client.pop.routes.ROUTE_CHECK_INTERVAL_S", 0.1)
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.wait_listed("T", "a:4")
        async with site.client.consumer("jobs", "T", from_="first") as consumer:
            await site.client.send("T", b"dead", queue=3)
            (await anext(consumer)).reject()
        await wait_drained(site.admin)
        await (await resizer_for(site.admin, None, add=["b"], remove=["a"])).run()

        await site.run("resendDeadLetters -g jobs --all")

        with trio.fail_after(PATIENCE_S):
            async with site.client.pop_consumer("jobs", "T") as consumer:
                assert b"dead" == (await anext(consumer)).body


async def test_a_dead_letter_follows_its_key_when_its_group_has_left_the_list(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T", queues=1)
        client = await cluster.client()
        async with client.pop_consumer("jobs", "T", from_="first") as consumer:
            assert B == (await client.send("T", b"dead", group="a")).broker
            (await anext(consumer)).reject()
            await wait_drained(cluster.admin)
        await (await resizer_for(cluster.admin, None, remove=[B])).run()
        await cluster.settle()

        client = await cluster.client()
        (letter,) = [letter async for letter in dead_letters(client, "jobs")]
        copy = await resend_dead_letter(client, letter, "jobs", None)

        assert (await client.send("T", b"new", group="a")).broker == copy.broker != B


async def test_a_dead_letter_follows_its_key_to_an_added_group(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T", A, queues=1)
        await cluster.settle()
        client = await cluster.client()
        async with client.pop_consumer("jobs", "T", from_="first") as consumer:
            for key in "abcdef":
                await client.send("T", b"remoting", group=key)
                await client.send("T", b"grpc", group=key, properties={"__BORNHOST": "host"})
            for _ in range(12):
                (await anext(consumer)).reject()
            await wait_drained(cluster.admin)
        await (await resizer_for(cluster.admin, None, add=[B])).run()
        await cluster.settle()

        client = await cluster.client()
        async with client.pop_consumer("jobs", "T"):
            await wait_until(lambda: "%RETRY%jobs" in cluster.leader(B).state.topics)
            await cluster.settle()
        letters = [letter async for letter in dead_letters(client, "jobs")]
        assert 12 == len(letters)
        for letter in letters:
            expected = (await client.send("T", b"new", group=letter.group)).broker
            if letter.body == b"grpc":
                expected = (A, B)[_queue_number(letter.group, 2)]
            assert expected == (await resend_dead_letter(client, letter, "jobs", None)).broker


async def test_a_topic_can_be_resized_during_a_retirement(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("T")
        await (await retirement.find(cluster.admin, B)).set_stage(Stage.RETIRING)
        await cluster.settle()

        assert "broker-a:6" == await (await resizer_for(cluster.admin)).run()
        assert 4 == cluster.leader(B).state.topics.get("T").read_queues


async def test_a_resize_warns_before_it_merges_priorities(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a", attributes="+message.type=PRIORITY")
        for queues, is_merged in ((2, True), (5, False)):
            result = await site.run(f"resizeTopic -t T -w {queues} --dry-run")
            assert is_merged == ("priorities from 1 up will merge" in result.stderr)


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
@pytest.mark.parametrize("shrinking, growing", [("-w 1", "-w 4"), ("--remove b", "--add b")])
async def test_queues_that_return_do_not_expose_old_messages(tmp_path, kind, shrinking, growing):
    queue = Queue("T", "b", 3)

    async def resize_and_receive(options, group, body, queue):
        if options:
            await site.run(f"resizeTopic -t T {options} --route-wait 0.01 --timeout 5")
        async with (
            connect(site.admin.name_servers) as client,
            getattr(client, kind)(group, "T", from_="first", ordered=True) as consumer,
        ):
            await client.send("T", body, queue=queue)
            message = await anext(consumer)
            message.ack()
        assert body == message.body

    async with open_groups(tmp_path) as site:
        await site.create("T", "a", "b")
        await site.wait_listed("T", "a:4;b:4")
        await resize_and_receive("", "old", b"v1", queue)
        await site.run(f"resizeTopic -t T {shrinking} --route-wait 0.01")
        await site.run("deleteSubGroup -c DefaultCluster -g old -r true")
        await resize_and_receive("", "new", b"v2", Queue("T", "a", 0))
        state = (await site.groups["b"].wait_leader()).broker.context.state
        await wait_until(lambda: "new" in state.subscribed_groups("T"))

        await resize_and_receive(growing, "new", b"v3", queue)


async def test_keys_do_not_move_before_their_first_consumer_has_read_them(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        await site.client.send("T", b"v1", group="key")

        refused = await site.run("resizeTopic -t T -w 6 --route-wait 0.01", 1)
        assert "has no consumer group, and" in str(refused.exception)
        await site.run("resizeTopic -t T -w 4")

        async with site.client.pop_consumer("first", "T", from_="first") as consumer:
            (await anext(consumer)).ack()
        await site.run("resizeTopic -t T -w 6 --route-wait 0.01")


async def test_a_resize_warns_if_idempotency_keys_can_change_their_group(tmp_path):
    async with open_groups(tmp_path) as site:
        await site.create("T", "a")
        for options, can_move in (("-w 6", False), ("--add b", True), ("--add b --remove a", True)):
            result = await site.run(f"resizeTopic -t T {options} --dry-run")
            assert can_move == ("idempotency key" in result.stderr)
