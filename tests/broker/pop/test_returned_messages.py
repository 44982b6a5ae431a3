"""Tests that a message that one consumer returns reaches another one, wherever that one waits."""

import pytest
import trio

from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.consume.long_polls import HOLD_MS_MAX
from dledger_py.broker.pop import held_pops
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    encode_heartbeat,
    tag_subscription,
)
from dledger_py.remoting.commands.pop import (
    ChangeInvisibleTime,
    Notification,
    Outcome,
    format_group_tags,
    parse_group_tags,
)
from tests.broker.pop.pop_harness import GROUP, PopHarness, PopResult, pop, waiting
from tests.broker.pop.pop_requests import popped, populate
from tests.broker.running_brokers import brokers, dial

YIELD_MS = 250
"""This is longer than a consumer leaves a message to the others."""


def release(handle, after_ms=0, reason="unknown task"):
    topic = handle.real_topic(GROUP, "orders")
    return ChangeInvisibleTime.reporting(
        Outcome.RELEASE, handle, after_ms, group=GROUP, stored_topic=topic, reason=reason
    )


@pytest.mark.parametrize("old_member", [0, 2], ids=["leader", "other follower"])
async def test_a_pop_on_a_follower_receives_what_another_consumer_returns(
    tmp_path, monkeypatch, old_member
):
    # On a busy machine, the follower's round trip can take longer than a pop usually yields.
    monkeypatch.setattr(held_pops, "YIELD_MS_RANGE", (HOLD_MS_MAX, HOLD_MS_MAX))
    async with brokers(tmp_path, 3) as group:
        await group.start()
        await group.wait_initialised()
        members = [await group.wait_leader(), *await group.wait_followers()]
        homes = members[old_member], members[1]
        async with dial(homes[0]) as old, dial(homes[1]) as new, trio.open_nursery() as nursery:
            await populate(old, 1)
            subscriptions = (tag_subscription("orders", "*", 1),)
            data = (ConsumerData(group_name=GROUP, subscription_data_set=subscriptions),)
            for name in ("old", "new"):
                body = encode_heartbeat(HeartbeatData(client_id=name, consumer_data_set=data))
                await old.call(Heartbeat(), body)
            (handle,) = (await popped(old)).handles
            await group.wait_all_applied()
            winners = []

            async def receive(client) -> None:
                if (await popped(client, poll_time=HOLD_MS_MAX)).handles:
                    winners.append(client)

            nursery.start_soon(receive, old)
            nursery.start_soon(receive, new)
            await group.wait_until(lambda: all(m.broker.context.held_pops.waiting for m in homes))
            await old.call(release(handle))
            await group.wait_until(lambda: bool(winners))
            nursery.cancel_scope.cancel()

    assert [new] == winners


def returned(tmp_path, *, consumers=2, reason="unknown task", **how):
    """Return a harness, and the connection of a consumer that returns a message and pops again."""
    harness = PopHarness(tmp_path).populate()
    for number in range(1, consumers):
        harness.beat(GROUP, "orders", client_id=f"other {number}")
    harness.send(b"0")
    old = harness.connect()
    (handle,) = harness.pop(by=old, **how).handles
    harness.ask(release(handle, 1000, reason), by=old)
    harness.ask(pop(poll_time=15_000, **how), by=old)
    old.answers.clear()
    return harness, old


@pytest.mark.parametrize("order", [False, True])
@pytest.mark.parametrize("reason", ["unknown task", None])
def test_a_proxy_can_pop_a_returned_message_first(tmp_path, reason, order) -> None:
    harness, old = returned(tmp_path, reason=reason, order=order)
    proxy = harness.connect()
    how = {"consumer_group": GROUP, "topic": "orders", "queue_id": -1, "order": order}
    harness.ask(Notification(poll_time=15_000, **how), by=proxy)
    harness.advance(1000)

    assert ["true"] == [answer.fields["hasMsg"] for answer in proxy.answers]
    assert [b"0"] == harness.pop(order=order).bodies
    assert not old.answers


@pytest.mark.parametrize("order", [False, True])
def test_a_message_that_no_other_consumer_takes_comes_back(tmp_path, order) -> None:
    harness, old = returned(tmp_path, order=order)
    harness.advance(1000)
    harness.advance(YIELD_MS)

    assert [b"0"] == PopResult(old.answers[0]).bodies


def test_a_lone_consumer_does_not_wait_for_others(tmp_path) -> None:
    harness, old = returned(tmp_path, consumers=1)
    harness.advance(1000)

    assert [b"0"] == PopResult(old.answers[0]).bodies


def test_first_deliveries_and_the_retries_of_other_consumers_do_not_wait(tmp_path) -> None:
    harness, old = returned(tmp_path)
    harness.send(b"1")
    (handle,) = PopResult(old.answers[0]).handles
    poll = waiting(harness)
    harness.change(handle, 0, retry=True)
    harness.advance(1)

    assert [b"1"] == PopResult(poll()).bodies


TAGGED = {"exp": "a", "returns_other_tags": True, "order": True}
"""With order per queue, a pop receives the messages with other tags instead of passing them."""


@pytest.fixture
def tagged(tmp_path) -> PopHarness:
    """A harness whose group has only ever subscribed to the tag `a`."""
    harness = PopHarness(tmp_path).populate()
    harness.beat(GROUP, "orders", "a", version=2)
    harness.advance(IN_FORCE_MS)
    harness.beat(GROUP, "orders", "a", version=2)
    return harness


@pytest.mark.parametrize("order", [False, True])
def test_a_waiting_pop_reports_the_tags_of_a_new_consumer(tagged, order) -> None:
    poll, plain_poll = waiting(tagged, **TAGGED | {"order": order}), waiting(tagged, exp="a")
    tagged.beat(GROUP, "orders", "a || b", client_id="new", version=3)
    named = poll().fields["groupTags"]
    poll = waiting(tagged, group_tags=named, **TAGGED)
    tagged.send(b"b", tag="b")

    assert {"b"} == parse_group_tags(named).keys()
    assert ([b"b"], None) == (PopResult(poll()).bodies, plain_poll())


@pytest.mark.parametrize(
    ("waited_ms", "unanswered", "bodies"),
    [(0, None, [b"b", b"a"]), (IN_FORCE_MS, None, [b"a"]), (IN_FORCE_MS, 1, [b"b", b"a"])],
    ids=["in force", "expired", "expired in an outage"],
)
def test_a_pop_brings_the_tags_that_another_broker_named(tagged, waited_ms, unanswered, bodies):
    named = format_group_tags({"b": tagged.broker.context.now_ms() + IN_FORCE_MS})
    tagged.advance(waited_ms)
    for tag in "cba":
        tagged.send(tag.encode(), tag=tag)
    result = tagged.pop(group_tags=named, unanswered=unanswered, **TAGGED)

    assert bodies == result.bodies
    assert (b"b" in bodies) == bool(result.reply.group_tags)


def test_malformed_group_tags_are_refused(tagged) -> None:
    assert "groupTags" in tagged.ask(pop(group_tags="[1]", **TAGGED)).remark


@pytest.mark.parametrize(("waited_ms", "bodies"), [(0, [b"b", b"a"]), (IN_FORCE_MS, [b"a"])])
def test_a_carried_tag_applies_to_a_new_consumer_for_a_limited_time(tagged, waited_ms, bodies):
    tagged.pop(group_tags=format_group_tags({"b": 2**62}), **TAGGED)
    tagged.advance(waited_ms)
    for tag in "cba":
        tagged.send(tag.encode(), tag=tag)

    assert bodies == tagged.pop(**TAGGED).bodies
