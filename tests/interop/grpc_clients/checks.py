"""The checks of the basic features. `Deliveries.problems` also verifies each of them."""

import math
import random
import re
import time

import trio

from chaos.apache.driver import CallFailed, Json
from grpc_clients.application import INVISIBLE_S, Application
from tests.polling import wait_until

STREAM_COUNT = 20
"""The number of sends before the kills, and again after them."""

STREAM_INTERVAL_S = 0.2
RETRIES = 2
TAGS = "a || b"
OVER_THE_KILLS_S = 25
"""A time longer than a check's wait at the halfway point for the other checks and a new leader."""

HELD_S = 600
"""An invisible time that does not expire during a check."""

UNAUTHORIZED = re.compile(r"(40100|UNAUTHORIZED)\W+((?i:message)\W+)?access denied")


async def simple(app: Application, groups: int = 0) -> None:
    async def consume() -> None:
        while not sent.is_set():
            await app.receive_and_ack()
        await app.drain()
        last_s = app.deliveries.consumed[-1]["at_s"]
        await app.drain(last_s + INVISIBLE_S + 1)  # A lost ack shows by then.

    sent = trio.Event()
    await start_with_simple_consumer(app, tags=TAGS)
    await _send_unwanted(app, groups)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume)
        await send_stream(app, groups)
        sent.set()


async def push(app: Application, groups: int = 0, *, fails: bool = False) -> None:
    """Consume with a push consumer that filters out one message by its tag.

    If a message fails once, the rest of its message group must wait for it.
    """

    def listener(message: Json) -> str:
        if message["key"] not in to_fail:
            return app.consume(message)
        to_fail.clear()
        return "FAILURE"

    to_fail = {"m4"} if fails else set()
    await app.open("producer")
    await app.open("push", listener, tags=TAGS)
    await app.start()
    await _send_unwanted(app, groups)
    await send_stream(app, groups)
    await app.wait_consumed()


async def _send_unwanted(app: Application, groups: int) -> None:
    if app.is_lite:  # Lite consumers have no filters.
        await app.send("other-lite-topic", expected=False, group="other")
    else:
        await app.send("other-tag", expected=False, tag="c", group="g0" if groups else "")


async def send_stream(app: Application, groups: int) -> None:
    number, remaining = 0, STREAM_COUNT
    while remaining:
        await app.send(f"m{number}", group=f"g{number % groups}" if groups else "")
        number += 1
        if number >= STREAM_COUNT and app.deliveries.consumed:
            app.schedule.halfway.arrived.add(app.name)  # Sending continues during the kill.
            remaining -= app.schedule.kills_done.is_set()
        await trio.sleep(STREAM_INTERVAL_S)


async def backlog(app: Application, result: str = "FAILURE") -> None:
    """Check that a message that fails or is suspended once is not overtaken by a backlog."""

    def listener(message: Json) -> str:
        calls.append(message["key"])
        return result if calls == ["m0", "m1"] else app.consume(message)

    calls = []
    await app.open("producer")
    for number in range(4):
        await app.send(f"m{number}", group="g0")
    await app.open("push", listener)
    await app.start()
    await app.halfway()
    await app.wait_consumed()
    if not app.schedule.killed:
        app.expect("listener calls", calls, ["m0", "m1", "m1", "m2", "m3"])


async def new_group(app: Application) -> None:
    """Check that a group that its consumers create for a FIFO topic is ordered."""
    await app.open("producer")
    for client in ("simple", "second"):
        await app.open(client, kind="simple")
    await app.start()
    await app.send("held", group="g0")
    held = []
    while not held:
        held = await app.receive(HELD_S)
    await app.send("successor", group="g0")
    await app.halfway()
    await app.receive_and_ack(client="second")
    app.consume(held[0], "simple")
    await app.call("ack", "simple", message_id=held[0]["message_id"])
    await app.drain()


async def sql(app: Application) -> None:
    await start_with_simple_consumer(app, sql="TAGS = 'a' AND note IN ('yes', 'also')")
    await app.send("other-note", expected=False, note="no")
    await app.send("before", note="yes")
    await app.halfway()
    await app.send("other-tag", expected=False, note="yes", tag="b")
    await app.send("after", note="also")
    await app.drain(time.time() + 1)


async def batch(app: Application) -> None:
    """Check that each message of a request gets its own receipt, and that their order is kept."""
    await start_with_simple_consumer(app)
    for prefix in ("before", "after"):
        messages = [app.message(f"{prefix}-{number}", group="g0") for number in range(5)]
        receipts = await app.call("send_batch", "producer", messages=messages)
        app.expect("receipts", len(receipts), len(messages))
        for message, receipt in zip(messages, receipts, strict=False):
            app.deliveries.expected[message["key"]] = message | receipt
        await app.halfway()
    await app.drain()


async def first_send(app: Application) -> None:
    await start_with_simple_consumer(app)
    await app.halfway()
    await app.send("first")
    await app.drain()


async def large(app: Application) -> None:
    await start_with_simple_consumer(app)
    await app.send("large", body=random.randbytes(3 << 19).hex())
    await app.halfway()
    while app.deliveries.missing():
        await app.receive_and_ack(OVER_THE_KILLS_S)  # The transfer is slow on a busy machine.


async def invisible(app: Application) -> None:
    """Check that receipt handles outlive the leader and the proxy that issued them."""
    await start_with_simple_consumer(app)
    for key in ("acked", "changed", "left"):
        await app.send(key, expected=key != "acked")
    ids = {}
    app.deliveries.expected["left"]["due_s"] = time.time() + OVER_THE_KILLS_S - 1
    while len(ids) < 3:
        ids |= {
            message["key"]: message["message_id"] for message in await app.receive(OVER_THE_KILLS_S)
        }
    visible_s = time.time() + OVER_THE_KILLS_S
    await app.halfway()
    await app.call("ack", "simple", message_id=ids["acked"])
    await app.call("change", "simple", message_id=ids["changed"], invisible_s=1)
    await app.drain(visible_s + 2)
    first = app.deliveries.consumed[0]
    app.expect("first to return", (first["key"], first["at_s"] < visible_s - 1), ("changed", True))
    app.expect("second attempt", first["attempt"] >= 2, True)


async def delay(app: Application) -> None:
    await start_with_simple_consumer(app)
    for delay_s in (3, 8, 15):
        await app.send(f"after-{delay_s}", due_s=int(time.time()) + delay_s)
    await app.halfway()
    while missing := app.deliveries.missing():
        late_s = time.time() - min(app.deliveries.expected[key]["due_s"] for key in missing)
        await app.receive_and_ack()
        if late_s > 0 and missing == app.deliveries.missing() and not app.schedule.killed:
            app.problems.append(f"a receive found nothing {late_s:.1f} s after the delivery time")


async def recall(app: Application) -> None:
    await start_with_simple_consumer(app)
    due_s = int(time.time()) + OVER_THE_KILLS_S
    before = await app.send("recalled-before", expected=False, due_s=due_s)
    after = await app.send("recalled-after", expected=False, due_s=due_s)
    await app.send("kept", due_s=due_s)
    await app.call("recall", "producer", topic=app.name, handle=before["handle"])
    await app.halfway()
    await app.call("recall", "producer", topic=app.name, handle=after["handle"])
    await app.drain(due_s + 2)


async def transactions(app: Application) -> None:
    """Check commit and rollback with a checker that always reports an unknown outcome."""
    await app.open("producer", lambda message: "UNKNOWN")
    await app.open("simple")
    await app.start()
    ends = ("rollback", "commit")
    receipts = [await app.send(end, expected=end == "commit", half=True) for end in ends]
    await app.send("undecided", expected=False, half=True)
    await app.halfway()
    for end, receipt in zip(ends, receipts, strict=True):
        await app.call(end, "producer", message_id=receipt["message_id"])
    await app.drain(time.time() + 3)


async def check_back(app: Application) -> None:
    """Check that a new leader sends check-backs. The outcome is unknown until the last kill."""
    answered = set()

    def checker(message: Json) -> str:
        if not app.schedule.kills_done.is_set():
            return "UNKNOWN"
        answered.add(message["key"])
        return message["key"]

    await app.open("producer", checker)
    await app.open("simple")
    await app.start()
    for key in ("ROLLBACK", "COMMIT"):
        await app.send(key, expected=key == "COMMIT", half=True)
    await app.halfway()
    await wait_until(lambda: len(answered) == 2, timeout_s=math.inf)
    await app.drain(time.time() + 3)


async def dead_letters(app: Application, group: str = "") -> None:
    """Check that a message that always fails is dead-lettered and the next one is consumed."""
    attempts = []

    def listener(message: Json) -> str:
        if message["key"] != "failing":
            return app.consume(message)
        attempts.append(message["attempt"])
        return "FAILURE"

    await app.open("producer")
    await app.open("push", listener)
    await app.open("simple", topic=f"%DLQ%{app.name}", group=f"{app.name}-reader")
    await app.start()
    await app.send("failing", group=group)
    await wait_until(lambda: attempts, timeout_s=math.inf)
    await app.halfway()
    await app.drain()
    await app.send("next", group=group)
    await app.wait_consumed()
    if not app.schedule.killed:
        app.expect("attempts", len(attempts), RETRIES + 1)
        if not group:  # With FIFO, the client retries and counts the attempts itself.
            app.expect("their numbers", attempts, list(range(1, RETRIES + 2)))


async def refused(app: Application) -> None:
    """Check that unauthorised clients can neither send nor receive, and are told why.

    The Python client reports the reason only in its log.
    """
    await start_with_simple_consumer(app)
    await app.send("allowed")
    logins = {
        "a wrong secret": {"secret": "not-the-secret"},
        "an unknown user": {"user": "unknown-user"},
        "no permission": {"topic": "forbidden"},
    }
    for title, login in logins.items():
        message = app.message("refused", topic=login.get("topic", app.name))
        uses = (("producer", "send", message), ("simple", "receive", {"invisible_s": HELD_S}))
        for kind, op, arguments in uses:
            logged = len(app.driver.logs())
            try:
                await app.open(f"{op} {title}", kind=kind, **login)
                await app.call_once(op, f"{op} {title}", **arguments)
                app.problems.append(f"{op} with {title} succeeded")
            except CallFailed as error:
                if not UNAUTHORIZED.search(f"{error} {app.driver.logs()[logged:]}"):
                    app.problems.append(f"{op} with {title} failed for another reason: {error}")
    await app.drain(time.time() + 1)


async def start_with_simple_consumer(app: Application, **filters: str) -> None:
    await app.open("producer")
    await app.open("simple", **filters)
    await app.start()
