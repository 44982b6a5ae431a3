"""Tests of running, cancelling and purging jobs, and of marking dead letters, on real brokers."""

import json
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from dledger_py.admin import Admin, UnknownName, groups, job_actions
from dledger_py.admin.job_actions import JobGone
from dledger_py.admin.messages import dead_letters, resender
from dledger_py.broker.admin import job_actions as job_handler
from dledger_py.broker.jobs import waiting_jobs
from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state import pops
from dledger_py.client import ClientError, ResponseError, SendRefused, connect, job_requests
from dledger_py.embedded import Options, ThreadedCluster, open_cluster
from dledger_py.remoting.commands.job_actions import DiscardDeadLetters
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from tests.admin.shop import HOUR_S, Shop
from tests.polling import wait_until

NUMBERS = count()
ORDERED = {"ordered": True, "order_by": "message_group"}
BY_QUEUE = {"ordered": True, "order_by": "queue"}


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@pytest.fixture
async def shop(cluster):
    async with connect(cluster.address, timeout_s=30) as client:
        name = f"shop{next(NUMBERS)}"
        await client.create_topic(name, queues=1)
        yield Shop(cluster, Admin(cluster.address), client, name)


async def in_table(shop, monkeypatch):
    await shop.send("a", "b", "c")
    await shop.fail(3)
    return "retrying", JobPlace.POPPED


async def in_wheel(shop, monkeypatch):
    monkeypatch.setattr(pops, "FAILED_KEPT_MAX", 1)
    await shop.send("a", "b", "c")
    await shop.fail(3)

    async def have_moved():
        return all(":t" in job_id for job_id in (await shop.ids("retrying")).values())

    await wait_until(have_moved)
    return "retrying", JobPlace.TIMER


async def in_order(shop, monkeypatch):
    for body in "abc":
        await shop.send(body, group=body)
    await shop.fail(3, **ORDERED)
    return "retrying", JobPlace.POPPED


async def in_level(shop, monkeypatch):
    await shop.send("a", "b", "c")
    async with shop.client.consumer(shop.name, shop.name, from_="first") as consumer:
        for _ in range(3):
            (await anext(consumer)).nack(retry_after=HOUR_S)
    return "retrying", JobPlace.LEVEL


async def scheduled(shop, monkeypatch):
    await shop.receive(0)
    await shop.send("a", "b", "c", delay=HOUR_S)
    return "scheduled", JobPlace.TIMER


PLACES = pytest.mark.parametrize("wait", [in_table, in_wheel, in_order, in_level, scheduled])


@PLACES
async def test_a_job_that_is_run_now_arrives_once_and_a_cancelled_one_never(
    shop, monkeypatch, wait
):
    state, place = await wait(shop, monkeypatch)
    ids, arguments = await shop.ids(state), (shop.admin, shop.name)
    assert {place} == {JobId.parse(job_id).place for job_id in ids.values()}
    preview = await job_actions.cancel(*arguments, ids["a"], dry_run=True)
    assert (state == "scheduled", {state: 3}) == (preview.is_scheduled, await shop.counts())

    await job_actions.cancel(*arguments, ids["b"])
    await job_actions.run_now(*arguments, ids["c"])

    await shop.wait_for(ready=1, **{state: 1})
    assert ["a"] == list(await shop.ids(state))
    for action in (job_actions.run_now, job_actions.cancel):
        for body in "bc":
            with pytest.raises(JobGone, match="is not waiting"):
                await action(*arguments, ids[body])
    await shop.advance(2 * HOUR_S)
    assert {"ready": 2} == await shop.counts()
    if wait is not in_level:
        assert ["a", "c"] == await shop.receive(2, **(ORDERED if wait is in_order else {}))


@PLACES
async def test_a_purge_drops_waiting_jobs_but_not_later_ones(shop, monkeypatch, wait):
    state, _place = await wait(shop, monkeypatch)
    await shop.send("ready")
    purge = partial(job_actions.purge, shop.admin, shop.name, shop.name, scheduled=True)
    assert 4 == (await purge(dry_run=True)).total

    assert 4 == (await purge()).total

    assert ({}, {}) == (await shop.counts(), await shop.ids(state))
    await shop.send("later", delay=HOUR_S)
    await shop.advance(2 * HOUR_S)
    assert {"ready": 1} == await shop.counts()


async def test_a_purge_spares_other_groups_and_scheduled_messages(shop, monkeypatch):
    await in_wheel(shop, monkeypatch)
    await shop.fail(3, group=f"other-{shop.name}")
    await shop.send("scheduled", delay=HOUR_S)

    await job_actions.purge(shop.admin, shop.name, shop.name)

    await shop.send("later")
    await shop.fail(1)
    await shop.advance(2 * HOUR_S)
    assert ["later", "scheduled"] == await shop.receive(2)
    assert ({}, {"ready": 5}) == (await shop.counts(), await shop.counts(f"other-{shop.name}"))


async def test_a_message_that_fails_after_its_purge_is_not_retried(shop):
    await shop.send("a")
    async with shop.client.pop_consumer(shop.name, shop.name, from_="first") as consumer:
        message = await anext(consumer)
        await job_actions.purge(shop.admin, shop.name, shop.name)
        message.nack(retry_after=1)
    assert {} == await shop.counts()


async def test_skipping_the_backlog_drops_the_failed_messages_in_the_wheel(shop, monkeypatch):
    await in_wheel(shop, monkeypatch)

    await groups.reset(shop.admin, shop.name, shop.name, force=True)

    await shop.advance(2 * HOUR_S)
    assert {} == await shop.counts()


async def test_an_id_follows_its_job_into_the_wheel_and_through_its_rings(shop, monkeypatch):
    # A timer that is due at the very start of an outer slot would leave that slot too late.
    slot_s = HOUR_S / 2
    await shop.advance((slot_s / 2 - shop.cluster.clock.now().timestamp()) % slot_s)
    await shop.send("retry")
    await shop.fail(1)
    await shop.send("far", delay=30 * HOUR_S)
    await shop.send("near", delay=HOUR_S)
    ids = await shop.ids("retrying") | await shop.ids("scheduled")
    monkeypatch.setattr(pops, "FAILED_KEPT_MAX", 1)
    await shop.send("trigger")
    await shop.fail(1)
    await shop.advance(HOUR_S - 15)
    current = await shop.ids("retrying") | await shop.ids("scheduled")
    assert ids["retry"] != current["retry"]
    assert ids["near"] != current["near"]

    await job_actions.cancel(shop.admin, shop.name, ids["near"])
    await job_actions.cancel(shop.admin, shop.name, ids["retry"])
    await shop.advance(13 * HOUR_S)
    assert ids["far"] != (await shop.ids("scheduled"))["far"]
    await job_actions.run_now(shop.admin, "", ids["far"])

    assert ["far", "trigger"] == await shop.receive(2)
    assert {} == await shop.counts()


@pytest.mark.parametrize("wait", [in_table, in_wheel, in_level])
async def test_an_id_does_not_reach_the_job_of_another_group_or_topic(shop, monkeypatch, wait):
    await wait(shop, monkeypatch)
    job_id = JobId.parse((await shop.ids("retrying"))["a"])

    for group, forged in [
        ("intruder", job_id),
        ("", job_id),
        ("intruder", evolve(job_id, topic=f"%RETRY%{shop.name}+{shop.name}")),
        (shop.name, evolve(job_id, topic="other")),
        (shop.name, evolve(job_id, queue_id=9_999_999_999, offset=10**17, digest=1)),
    ]:
        with pytest.raises(JobGone):
            await job_actions.cancel(shop.admin, group, forged)
    assert {"retrying": 3} == await shop.counts()


@pytest.mark.parametrize("action, expected", [("run_now", [2, 1]), ("cancel", [1])])
async def test_an_action_frees_the_messages_behind_an_ordered_job(shop, action, expected):
    await shop.send("a", "b", group="key")
    await shop.fail(1, **ORDERED)

    await getattr(job_actions, action)(shop.admin, shop.name, (await shop.ids("retrying"))["a"])

    attempts = []

    def finish(message):
        attempts.append(message.delivery_attempt)
        message.ack()

    await shop.receive(len(expected), finish, **ORDERED)
    assert expected == attempts


async def test_the_next_leader_does_not_deliver_the_jobs_again(monkeypatch):
    async with open_cluster(Options(nodes=3)) as cluster, connect(cluster.address) as client:
        shop = Shop(cluster, Admin(cluster.address), client, "shop")
        await client.create_topic(shop.name, queues=1)
        await scheduled(shop, monkeypatch)
        ids = await shop.ids("scheduled")
        await job_actions.run_now(shop.admin, "", ids["b"])
        await job_actions.cancel(shop.admin, "", ids["c"])

        await cluster.kill_leader()
        await cluster.wait_leader()
        await cluster.clock.advance(timedelta(hours=2))

        await shop.wait_for(ready=2)
        assert ["a", "b"] == await shop.receive(2)


async def test_a_job_without_attempts_runs_instead_of_dying(shop):
    await shop.send("a")
    await shop.fail(1)
    await groups.update(shop.admin, shop.name, {"retry_max_times": 0})

    await job_actions.run_now(shop.admin, shop.name, (await shop.ids("retrying"))["a"])

    assert ["a"] == await shop.receive(1)


async def test_a_job_is_not_run_while_its_topic_has_no_queues(shop):
    await shop.receive(0)
    await shop.send("a", delay=HOUR_S)
    job_id = (await shop.ids("scheduled"))["a"]
    await shop.admin.update_topic(shop.name, read_queues=0, write_queues=0)

    with pytest.raises(ResponseError, match="has no queues"):
        await job_actions.run_now(shop.admin, shop.name, job_id)


async def test_the_jobs_moved_ahead_in_a_slot_are_limited(shop, monkeypatch):
    monkeypatch.setattr(waiting_jobs, "QUEUE_RANGES_MAX", 0)
    await shop.receive(0)
    await shop.send("a", "b", "c", delay=5 * HOUR_S)
    ids = await shop.ids("scheduled")

    with pytest.raises(ResponseError, match="too many single jobs"):
        await job_actions.cancel(shop.admin, "", ids["c"])


async def with_dead_letters(shop):
    await shop.send("a", "b", "c")
    await shop.receive(3, lambda message: message.reject("broken"))
    return await shop.ids("dead")


async def test_discarded_dead_letters_vanish_and_cannot_be_resent(shop):
    ids, arguments = await with_dead_letters(shop), (shop.admin, shop.name)
    letters = [letter async for letter in dead_letters.dead_letters(shop.client, shop.name)]

    await job_actions.discard_dead_letter(*arguments, ids["b"])

    assert (["a", "c"], {"dead": 2}) == (sorted(await shop.ids("dead")), await shop.counts())
    assert ["", ""] == await shop.resend(dry_run=True)
    with pytest.raises(JobGone):
        await job_actions.discard_dead_letter(*arguments, ids["b"])
    preview = await job_actions.discard_all_dead_letters(*arguments, dry_run=True)
    await shop.send("d", queue=evolve(letters[0].queue, topic=shop.name))
    await shop.receive(1, lambda message: message.reject("broken"))
    assert 2 == (await job_actions.discard_all_dead_letters(*arguments, preview=preview)).dead
    assert ["discarded"] * 3 == await shop.resend(letters, again=True)
    assert (["d"], {"dead": 1}) == (list(await shop.ids("dead")), await shop.counts())


async def test_two_operators_resend_each_dead_letter_once_unless_they_ask(shop):
    await with_dead_letters(shop)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(shop.resend)
        nursery.start_soon(shop.resend)

    assert ({"ready": 3}, {}) == (await shop.counts(), await shop.ids("dead"))
    await shop.advance(2 * HOUR_S)
    assert ["resent"] * 3 == await shop.resend()
    assert [""] * 3 == await shop.resend(again=True)
    assert {"ready": 6} == await shop.counts()


@pytest.mark.parametrize("pause_s", [0, 2 * HOUR_S], ids=["by its key", "by its copy"])
async def test_a_resend_that_stopped_before_its_mark_is_recognised(shop, monkeypatch, pause_s):
    async def crash(*_arguments):
        raise InterruptedError

    await with_dead_letters(shop)
    with monkeypatch.context() as patch:
        patch.setattr(job_requests, "mark_resent", crash)
        with pytest.raises(InterruptedError):
            await shop.resend()
    await shop.advance(pause_s)
    if not pause_s:
        monkeypatch.setattr(dead_letters, "SEARCH_TIMEOUT_S", 0)

    await shop.resend()

    assert {"ready": 3} == await shop.counts()


async def store_dead_letters(shop, bodies):
    """Store dead letters whose message group is the first character of their body."""
    await shop.receive(0)
    await shop.client.create_topic(topic := f"%DLQ%{shop.name}", queues=1)
    origin = {"RETRY_TOPIC": shop.name, "1ST_POP_TIME": "1"}
    for body in bodies.split():
        await shop.client.send(topic, body, group=body[0], tag=body[0], properties=origin)


def refuse_copies(patch, *bodies):
    resend = dead_letters.resend_dead_letter

    async def refusing(client, letter, *arguments, **options):
        if letter.text in bodies:
            raise SendRefused(letter.topic, letter.message_id, "it is bad", retryable=False)
        return await resend(client, letter, *arguments, **options)

    patch.setattr(resender, "resend_dead_letter", refusing)


async def test_a_refused_dead_letter_keeps_only_its_key_dead(shop, monkeypatch):
    monkeypatch.setattr(resender, "WINDOW_OFFSETS", 4)
    await store_dead_letters(shop, "a1 b1 a2 b2 c1 a3 b3 c2 c3")
    with monkeypatch.context() as patch:
        refuse_copies(patch, "a2")
        for _ in range(2):
            with pytest.raises(SendRefused, match=r"it is bad.*2 dead letters were refused"):
                await shop.admin.resend_all_dead_letters(shop.name)
            assert ["a2", "a3"] == sorted(await shop.ids("dead"))

    await shop.admin.resend_all_dead_letters(shop.name)

    copies = []
    await shop.receive(9, lambda message: (copies.append(message.text), message.ack()))
    await shop.wait_for()
    assert sorted(copies) == sorted(copies, key=lambda body: body[0])


async def test_copies_are_found_after_dead_letters_that_were_left_out(shop, monkeypatch):
    async def crash_in_the_last_window(client, group, queue, offsets):
        if max(offsets) - first >= 6:
            raise InterruptedError
        return await mark_resent(client, group, queue, offsets)

    await store_dead_letters(shop, "a b c d e f g h")
    first, mark_resent = JobId.parse((await shop.ids("dead"))["a"]).offset, job_requests.mark_resent
    assert 0 == first % 2
    monkeypatch.setattr(resender, "WINDOW_OFFSETS", 2)
    with monkeypatch.context() as patch:
        refuse_copies(patch, "a")
        patch.setattr(job_requests, "mark_resent", crash_in_the_last_window)
        with pytest.raises(InterruptedError):
            await shop.resend()
    await shop.advance(2 * HOUR_S)

    assert [""] + ["resent"] * 7 == await shop.resend()
    assert {"ready": 8} == await shop.counts()


async def test_a_resend_stops_at_a_window_of_refusals_that_no_mark_follows(shop, monkeypatch):
    monkeypatch.setattr(resender, "WINDOW_OFFSETS", 2)
    await store_dead_letters(shop, "a b c d")
    refuse_copies(monkeypatch, "a", "b")

    with pytest.raises(SendRefused):
        await shop.resend()

    assert {"dead": 4} == await shop.counts()


@pytest.mark.parametrize(("reads_body", "requests"), [(True, 2), (False, 4)], ids=["new", "0.11"])
async def test_scattered_dead_letters_are_discarded_together(
    shop, monkeypatch, reads_body, requests
):
    await store_dead_letters(shop, "a1 a2 b1 a3 b2 a4 b3 a5")
    monkeypatch.setattr(job_actions, "FURTHER_RANGES_MAX", 2)
    monkeypatch.setattr(job_actions, "ask", ask := AsyncMock(side_effect=job_actions.ask))
    if not reads_body:
        monkeypatch.setattr(job_handler, "_further_ranges", lambda _body: ())

    discard = await shop.admin.discard_all_dead_letters(shop.name, task="a", force=True)

    assert (5, requests) == (discard.dead, ask.call_count)
    assert ["b1", "b2", "b3"] == sorted(await shop.ids("dead"))


@pytest.mark.parametrize("ranges", [[[1]], [[1, 2, 3]], [[1, 2]] * 501])
async def test_invalid_ranges_are_not_discarded(shop, ranges):
    (address,) = await shop.admin.masters(None, None)
    request = DiscardDeadLetters(topic=f"%DLQ%{shop.name}", queue_id=0)

    with pytest.raises(ResponseError, match="INVALID_PARAMETER"):
        await job_actions.ask(shop.admin, address, request, json.dumps({"ranges": ranges}).encode())


async def test_a_copy_that_dies_too_is_a_new_dead_letter(shop):
    await shop.send("a", idempotency_key="order-1")
    for again in (False, False, True):
        await shop.receive(1, lambda message: message.reject("broken"))
        assert "" in await shop.resend(again=again)
    assert {"ready": 3} == await shop.counts()


@pytest.mark.parametrize(("message_type", "group"), [(None, "k"), ("PRIORITY", None)])
async def test_a_copy_in_another_topic_keeps_its_message_group(shop, message_type, group):
    await shop.client.create_topic(to := f"{shop.name}-other", queues=1, message_type=message_type)
    await shop.send("a", group="k")
    await shop.receive(1, lambda message: message.reject("broken"))

    await shop.resend(to=to)

    assert [group] == [message.group for message in (await shop.client.pull(to, 0, 0)).messages]


async def test_dead_letters_whose_copies_cannot_have_a_key_are_resent(shop):
    for size in range(32_767, 32_000, -4):
        with suppress(ValueError, ClientError):
            await shop.send("a", properties={"filler": "x" * size, "ORIGIN_MESSAGE_ID": "1"})
            break
    await shop.receive(1, lambda message: message.reject("broken"))
    await shop.client.send(f"%DLQ%{shop.name}", "without an original topic")

    assert (["", ""], ["resent", "resent"]) == (await shop.resend(), await shop.resend())


async def test_a_lite_group_s_retry_can_be_cancelled_and_its_queue_purged(shop):
    shop = evolve(shop, name=f"{shop.name}-lite")
    await shop.client.create_topic(shop.name, message_type="LITE")
    await groups.update(shop.admin, shop.name, {}, attributes=f"+lite.bind.topic={shop.name}")
    async with shop.client.lite_consumer(shop.name, shop.name) as consumer:
        await consumer.subscribe("room")
        await shop.send("a", "b", "c", lite_topic="room")
        (await anext(consumer)).nack(retry_after=HOUR_S)
    await shop.wait_for(retrying=1, blocked=2)

    await job_actions.cancel(shop.admin, shop.name, (await shop.ids("retrying"))["a"])
    assert {"ready": 2} == await shop.counts()
    await job_actions.purge(shop.admin, shop.name, shop.name)
    assert {} == await shop.counts()


async def test_a_push_consumer_drops_what_it_had_prefetched_before_a_purge(shop, caplog):
    await shop.send(*"abcdef", queue=0)
    async with shop.client.consumer(shop.name, shop.name, from_="first") as consumer:
        (await anext(consumer)).ack()
        await shop.wait_for(in_flight=5)
        await job_actions.purge(shop.admin, shop.name, shop.name)
        await wait_until(lambda: "to offset" in caplog.text)
        await shop.send("later", queue=0)

        assert b"later" == (await anext(consumer)).body


async def test_only_a_topic_that_the_group_reads_can_be_purged(shop):
    await in_level(shop, None)
    await shop.client.create_topic(other := f"{shop.name}-other", queues=1)

    with pytest.raises(UnknownName, match="does not read"):
        await job_actions.purge(shop.admin, shop.name, other)
    with pytest.raises(ResponseError, match="purge the original topic"):
        await job_actions.purge(shop.admin, shop.name, f"%RETRY%{shop.name}")
    assert () == await shop.admin.topic_readers(other)


@pytest.mark.parametrize("option", [{"group": "ada"}, {"priority": 2}])
@pytest.mark.parametrize("is_to_topic", [True, False])
async def test_a_resent_dead_letter_keeps_its_message_group_and_priority(shop, option, is_to_topic):
    if "priority" in option:
        await shop.client.ensure_topic(shop.name, queues=4, message_type="PRIORITY")
    await shop.send("a", **option)
    await shop.receive(1, lambda message: message.reject())
    await shop.wait_for(dead=1)
    await shop.resend(to=shop.name if is_to_topic else None)

    await shop.receive(1, (copies := []).append)
    assert option == {name: getattr(copies[0], name) for name in option}


def consumer_of(shop, **options):
    return shop.client.pop_consumer(shop.name, shop.name, from_="first", **options)


@pytest.mark.parametrize("end", ["ack", "nack"])
async def test_a_purged_job_blocks_its_key_until_it_ends_and_is_not_retried(shop, end):
    await shop.send("running", group="k")
    async with consumer_of(shop, **ORDERED) as consumer:
        running = await anext(consumer)
        await shop.send("purged", group="k")
        await job_actions.purge(shop.admin, shop.name, shop.name)
        await shop.send("next", group="k")
        await shop.send("other", group="other")
        message = await anext(consumer)
        assert b"other" == message.body
        message.ack()
        await shop.wait_for(blocked=1)
        running.ack() if end == "ack" else running.nack(retry_after=HOUR_S)
        message = await anext(consumer)
        assert b"next" == message.body
        message.ack()
    await shop.wait_for()


@pytest.mark.parametrize("end", ["ack", "nack"])
async def test_a_purged_job_blocks_its_lite_topic_until_it_ends_and_is_not_retried(shop, end):
    shop = evolve(shop, name=f"{shop.name}-lite")
    await shop.client.create_topic(shop.name, message_type="LITE")
    await groups.update(shop.admin, shop.name, {}, attributes=f"+lite.bind.topic={shop.name}")
    async with shop.client.lite_consumer(shop.name, shop.name) as consumer:
        await consumer.subscribe("room")
        await consumer.subscribe("hall")
        await shop.send("running", lite_topic="room")
        running = await anext(consumer)
        await shop.send("purged", lite_topic="room")
        await job_actions.purge(shop.admin, shop.name, shop.name)
        await shop.send("next", lite_topic="room")
        await shop.send("other", lite_topic="hall")
        message = await anext(consumer)
        assert b"other" == message.body
        message.ack()
        await shop.wait_for(blocked=1)
        running.ack() if end == "ack" else running.nack(retry_after=HOUR_S)
        message = await anext(consumer)
        assert b"next" == message.body
        message.ack()
    await shop.wait_for()


@pytest.mark.parametrize(
    ("before", "after"), [({}, ORDERED), ({}, BY_QUEUE), (ORDERED, {}), (BY_QUEUE, {})]
)
async def test_a_retry_does_not_stall_its_queue_when_order_is_switched_on_or_off(
    shop, before, after
):
    await shop.send("failed", group="k")
    await shop.fail(1, **before)
    await shop.send("healthy", group="other")
    assert ["healthy"] == await shop.receive(1, **after)
    await shop.wait_for(retrying=1)
    await shop.advance(HOUR_S)
    assert ["failed"] == await shop.receive(1, **after)
    await shop.wait_for()


async def test_a_retry_does_not_stall_a_deferred_backlog_when_order_is_switched_off(
    shop, monkeypatch
):
    monkeypatch.setattr(keyed_selection, "KEY_SHARE", 1)
    await shop.send("failed", "b", "c", group="k")
    await shop.fail(1, **ORDERED)
    await shop.send("d", group="k")
    assert ["b", "c", "d"] == await shop.receive(3)
    await shop.wait_for(retrying=1)


async def test_a_retry_blocks_only_its_key_after_a_switch_to_order_per_key(shop):
    await shop.send("failed", "successor", group="k")
    await shop.send("prefetched", group="other")
    await shop.fail(1, **BY_QUEUE)
    await shop.send("healthy", group="third")
    assert ["healthy", "prefetched"] == await shop.receive(2, **ORDERED)
    await shop.wait_for(retrying=1, blocked=1)
    await shop.advance(HOUR_S)
    assert ["failed"] == await shop.receive(1, **ORDERED)


@pytest.mark.parametrize("order", [ORDERED, BY_QUEUE])
@pytest.mark.parametrize("first", ["resent", "later"])
async def test_a_resent_dead_letter_does_not_run_beside_another_job_of_its_key(shop, order, first):
    await shop.send("resent", group="k")
    await shop.receive(1, lambda message: message.reject("no"), **order)
    await shop.wait_for(dead=1)
    steps = {"resent": shop.resend, "later": lambda: shop.send("later", group="k")}
    async with consumer_of(shop, **order) as consumer:
        await steps.pop(first)()
        running = await anext(consumer)
        second, step = steps.popitem()
        await step()
        with trio.move_on_after(0.5):
            pytest.fail(f"{(await anext(consumer)).body} runs beside {running.body}")
        if order is ORDERED:
            await shop.send("other", group="other")
            message = await anext(consumer)
            assert b"other" == message.body
            message.ack()
        running.ack()
        message = await anext(consumer)
        assert second == message.body.decode()
        message.ack()
    await shop.wait_for()
