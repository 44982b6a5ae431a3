"""Tests that `dledger health` names the keys that have been blocked for long."""

from functools import partial

import pytest

from dledger_py.admin import Admin
from dledger_py.broker.monitoring.blocked_keys import KEYS_PER_GROUP_MAX
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.monitoring.lag import LagSurvey
from dledger_py.client import connect
from dledger_py.embedded import Options, open_cluster
from dledger_py.monitoring.blocked_keys import BlockedKey
from dledger_py.remoting.commands.heartbeats import MessageModel
from tests.broker.consume.lock_requests import lock
from tests.broker.pop.ordering_harness import LITE_GROUP, PARENT, OrderingHarness
from tests.broker.pop.pop_harness import GROUP
from tests.polling import wait_until


@pytest.fixture
def broker(tmp_path):
    return OrderingHarness(tmp_path).populate().with_lite()


async def blocked_for(broker, seconds: int) -> tuple[BlockedKey, ...]:
    survey = LagSurvey(broker.context, Events(broker.context))
    await survey.refresh()
    broker.ticks_ms += seconds * 1000
    await survey.refresh()
    return broker.context.blocked_keys.keys


@pytest.mark.parametrize("kind", ["unordered", "per key", "per queue", "locked"])
async def test_only_an_ordered_message_counts_as_blocking(broker, kind):
    broker.send_keyed("a1 a2")
    if kind == "locked":
        broker.beat(GROUP, "orders")
        lock(broker, "c1", 0, group=GROUP)
    else:  # A gRPC consumer's pops keep order per queue.
        broker.pop(order=kind != "unordered", by_message_group=kind == "per key")

    assert () == await blocked_for(broker, 299)
    blocked = BlockedKey(GROUP, "orders", 0, 0, 300, blocks_queue=kind != "per key")
    assert (blocked,) * (kind != "unordered") == await blocked_for(broker, 300)


@pytest.mark.parametrize(
    ("reason", "delay_s", "other_fails", "is_stuck"),
    [
        ("postponed: rate limit", 600, False, False),
        ("postponed: rate limit", 600, True, True),
        ("postponed: rate limit", 0, False, True),
        ("unknown task", 600, False, True),
    ],
)
async def test_a_postponed_key_is_not_stuck_until_it_is_due(
    broker, reason, delay_s, other_fails, is_stuck
):
    broker.send_keyed("a1 b1")
    first, second = broker.pop_keyed().handles
    broker.change(first, delay_s * 1000, suspend=True, reason=reason)
    if other_fails:
        broker.change(second, 600_000, retry=True)

    assert is_stuck == bool(await blocked_for(broker, 300))


@pytest.mark.parametrize(
    ("others", "is_stuck"),
    [("finished", False), ("retrying", False), ("in flight", True), ("ready", True)],
)
async def test_an_unordered_message_that_waits_for_its_retry_is_not_stuck(broker, others, is_stuck):
    broker.send_keyed("a1 b1")
    first, second = broker.pop(invisible_time=900_000).handles
    broker.change(first, 600_000, retry=True)
    if others == "retrying":
        broker.change(second, 600_000, retry=True)
    elif others != "in flight":
        broker.ack(second)
    if others == "ready":
        broker.send_keyed("c1")
    survey = LagSurvey(broker.context, Events(broker.context))

    await survey.refresh()
    broker.ticks_ms += 300_000
    await survey.refresh()

    assert is_stuck == any(lag.stuck for lag in survey.lags)


async def test_blocked_lite_topics_are_reported_up_to_a_limit(broker):
    broker.beat(LITE_GROUP, PARENT, model=MessageModel.LITE_SELECTIVE)
    broker.send_lite("a1 b1 c1 d1")
    for name in "abcd":
        broker.subscribe("c1", name)
    broker.pop_lite("c1")

    names = {key.lite_topic for key in await blocked_for(broker, 300)}

    assert KEYS_PER_GROUP_MAX == len(names & set("abcd"))
    assert broker.context.blocked_keys.has_more


async def health_if_blocked(address):
    health = await Admin(address).health()
    return health if any("blocked" in finding.text for finding in health.findings) else None


async def test_health_names_the_key_and_stays_healthy():
    options = Options(settings={"metrics.consumer_stuck_s": "1"})
    async with open_cluster(options) as cluster, connect(cluster.address) as mq:
        await mq.create_topic("Payments", queues=1, message_type="FIFO")
        await mq.send("Payments", "deposit", group="alice")
        async with mq.pop_consumer("booking", "Payments") as messages:
            (await anext(messages)).nack(3600)
            health = await wait_until(partial(health_if_blocked, cluster.address), interval_s=0.2)

    [text] = [finding.text for finding in health.findings if "blocked" in finding.text]
    assert text.startswith("consumer group booking has been blocked by key 'alice' of topic Paym")
    assert health.healthy
