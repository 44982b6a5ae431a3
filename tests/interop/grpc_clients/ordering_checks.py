"""The checks of priorities, lite topics and order per message group."""

import math
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import trio

from chaos.apache.driver import CallFailed
from grpc_clients.application import LITE_TOPICS, POLL_S, Application
from grpc_clients.checks import HELD_S, UNAUTHORIZED, send_stream, start_with_simple_consumer
from tests.polling import wait_until

PRIORITY_LEVELS = 5
"""The number of queues. The check sends priorities 1 to 5, because the Node client rejects 0."""

PRIORITY_MESSAGES = 40
"""More than one receive can return, so that the order between receives is also checked."""

FULL_SYNC_S = 32
"""The time within which every lite consumer sends its complete set of subscriptions again."""


async def priority(app: Application, kind: str) -> None:
    """Check that a backlog is consumed from the highest priority down, also from a new leader.

    The order is not checked for push consumers, which run listeners in parallel, or across broker
    groups.
    """
    await app.open("producer")
    await app.start()
    for number in range(PRIORITY_MESSAGES):
        if number == PRIORITY_MESSAGES // 2:
            await app.halfway()
        await app.send(f"m{number}", priority=1 + number % PRIORITY_LEVELS)
    await app.schedule.kills_done.wait()
    await _open_after_kills(app, kind)
    async with _consuming(app, kind, [kind]):
        await app.wait_consumed()
    if kind == "simple" and app.broker_groups == 1:
        keys = dict.fromkeys(message["key"] for message in app.deliveries.consumed)
        sent = app.deliveries.expected
        levels = [min(sent[key]["priority"], PRIORITY_LEVELS - 1) for key in keys]
        app.expect("priorities", levels, sorted(levels, reverse=True))


async def blocked(app: Application) -> None:
    """Check that an unacknowledged message blocks only its own message group or lite topic.

    Its receipt handle must still be valid after the kills.
    """
    held_group = LITE_TOPICS[-1]
    await start_with_simple_consumer(app)
    await app.send("held", group=held_group)
    held = []
    while not held:
        held = await app.receive(HELD_S)
    await app.send("successor", group=held_group)
    async with _consuming(app, "simple", ["simple"]):
        await send_stream(app, len(LITE_TOPICS) - 1)
        await wait_until(
            lambda: set(app.deliveries.missing()) <= {"held", "successor"}, timeout_s=math.inf
        )
        app.expect("waiting", app.deliveries.missing(), ["held", "successor"])
        app.consume(held[0], "simple")
        await app.call("ack", "simple", message_id=held[0]["message_id"])
        await app.wait_consumed()


async def shared(app: Application, kind: str) -> None:
    """Check that two subscribers share lite topics in order, and that one of them can leave."""
    await app.open("producer")
    for client in ("first", "second"):
        await app.open(client, kind=kind)
    await app.start()
    async with _consuming(app, kind, ["first", "second"]):
        await send_stream(app, len(LITE_TOPICS))
        await app.wait_consumed()
        for leaves, stays, name in (("first", "second", "g0"), ("second", "first", "g1")):
            await app.call("unsubscribe", leaves, lite_topic=name)
            await _expect_consumer(app, f"after-{leaves}-left", name, stays)


async def exclusive(app: Application, kind: str) -> None:
    """Check that a new subscriber evicts the old one until the old one subscribes again.

    Neither a kill nor the old subscriber's periodic synchronisation may undo the eviction.
    """
    name = LITE_TOPICS[0]
    await app.open("producer")
    await app.open("first", kind=kind, lite_topics=[name])
    await app.open("second", kind=kind, lite_topics=[])
    await app.start()
    async with _consuming(app, kind, ["first", "second"]):
        await _expect_consumer(app, "before", name, "first")
        await app.call("subscribe", "second", lite_topic=name)
        synced_s = time.time() + FULL_SYNC_S
        await _expect_consumer(app, "evicted", name, "second")
        await app.halfway()
        await app.schedule.kills_done.wait()
        await trio.sleep(max(0, synced_s - time.time()))
        for number in range(4):
            await _expect_consumer(app, f"later-{number}", name, "second")
        if (names := await app.call("subscriptions", "first")) is None:  # It ignores evictions.
            await app.call("unsubscribe", "first", lite_topic=name)
            await _expect_consumer(app, "after-unsubscribing", name, "second")
        else:
            app.expect("lite topics after the eviction", names, [])
        await app.call("subscribe", "first", lite_topic=name)
        await _expect_consumer(app, "taken-back", name, "first")


async def refused(app: Application) -> None:
    """Check that a user without permission for the parent cannot subscribe to its lite topics."""
    await app.start()
    logged = len(app.driver.logs())
    try:
        await app.open("push", topic="forbidden")
        app.problems.append("a subscription without permission succeeded")
    except CallFailed as error:
        if not UNAUTHORIZED.search(f"{error} {app.driver.logs()[logged:]}"):
            app.problems.append(f"the subscription failed for another reason: {error}")


async def _open_after_kills(app: Application, client: str) -> None:
    while client not in app.clients:
        try:
            await app.open(client)
        except CallFailed as error:
            app.tolerate(error)
            await trio.sleep(POLL_S)


async def _expect_consumer(app: Application, key: str, lite_topic: str, client: str) -> None:
    await app.send(key, group=lite_topic)
    await app.wait_consumed()
    app.expect(f"consumer of {key}", app.deliveries.first(key)["by"], client)


@asynccontextmanager
async def _consuming(app: Application, kind: str, clients: Sequence[str]) -> AsyncIterator[None]:
    """Keep simple consumers receiving during the block. Push consumers do that by themselves."""

    async def consume(client: str) -> None:
        while not finished.is_set():
            await app.receive_and_ack(client=client)

    finished = trio.Event()
    async with trio.open_nursery() as nursery:
        for client in clients if kind == "simple" else ():
            nursery.start_soon(consume, client)
        yield
        finished.set()
