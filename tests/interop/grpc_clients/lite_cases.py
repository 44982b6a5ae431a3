"""The calls for priorities and lite topics that are made to Apache's servers and to ours."""

from collections.abc import Iterable
from typing import Any

import trio
from attrs import evolve

from grpc_clients.apache import LITE_TOPICS_MAX
from grpc_clients.caller import Caller, entry_of
from grpc_clients.cases import ACK, CHANGE, FORWARD, after, route
from grpc_clients.resources import Resources

PUSH, SIMPLE = "LITE_PUSH_CONSUMER", "LITE_SIMPLE_CONSUMER"
BAD_NAMES = {"blank": " ", "illegal": "a.b", "separator in the": "a$b", "long": "n" * 65}

INDEXING_S = 1
"""The time allowed for Apache's broker to index a message, which it does after responding."""

NOTIFICATION_S = 5
REDELIVERY = {"long_polling_timeout": "20s"}


async def priority_sends(caller: Caller) -> None:
    await route(caller, "priority")
    await caller.settings("priority producer", "PRODUCER")
    cases = {
        "priority 0": {"priority": 0},
        "priority above the last queue": {"priority": 99},
        "negative priority": {"priority": -1},
        "priority without its type": {"priority": 1, "message_type": "NORMAL"},
        "no priority to a priority topic": {},
        "priority and message group": {"priority": 1, "message_group": "g"},
        "priority and delay": {"priority": 1, "delivery_timestamp": after(60)},
        "priority as a user property": {"priority": 1, "user": {"_SYS_MSG_PRIORITY_": "2"}},
        "priority and lite topic": {"priority": 2, "lite_topic": "a"},
    }
    for case, message in cases.items():
        await caller.send(case, **{"message_type": "PRIORITY"} | message)


async def priority_batch(caller: Caller) -> None:
    batch = [caller.message(message_type="PRIORITY", priority=level) for level in (1, 3)]
    await caller.call("SendMessage", "batch with priorities", messages=batch)


async def priority_order(caller: Caller) -> None:
    await caller.settings("priority order", "SIMPLE_CONSUMER")
    for number, level in enumerate((0, 2, 1, 9, 3, 0, 2)):
        tag = f"p{level}.{number}"
        await caller.send(tag, message_type="PRIORITY", priority=level, tag=tag)
    await trio.sleep(INDEXING_S)
    await caller.in_group(ACK, "priority", entries=[await caller.receive("highest", batch_size=1)])
    await caller.drain("priority order", batch_size=2)


async def priority_retries(caller: Caller) -> None:
    await caller.settings("priority retries", "SIMPLE_CONSUMER")
    await caller.send("priority to retry", message_type="PRIORITY", priority=3)
    entry = await caller.receive("priority to retry")
    await caller.in_group(CHANGE, "priority", **entry, invisible_duration="1s")
    entry = await caller.receive("priority, second attempt", **REDELIVERY)
    await caller.in_group(
        CHANGE, "suspend priority", **entry, invisible_duration="1s", suspend=True
    )
    await caller.receive("priority after a suspension", **REDELIVERY)


async def ordinary(caller: Caller) -> None:
    """Use the new features with an ordinary topic and an ordinary group."""
    await caller.send("priority to a normal topic", message_type="PRIORITY", priority=1)
    await _send(caller, "lite to a normal topic", "a")
    await _sync(caller, "ordinary group", "PARTIAL_ADD", "a")
    await caller.settings("lite consumer in an ordinary group", PUSH)
    await caller.receive("lite consumer in an ordinary group")


async def lite_sends(caller: Caller) -> None:
    await route(caller, "lite")
    await caller.settings("lite producer", "PRODUCER")
    names = BAD_NAMES | {"no": "", "longest": "n" * 64, "first": "A_z-9", "repeated": "A_z-9"}
    for case, name in names.items():
        await _send(caller, f"{case} lite topic name", name)
    cases = {
        "lite without its type": {"message_type": "NORMAL"},
        "lite and message group": {"message_group": "g"},
        "lite and delay": {"delivery_timestamp": after(60)},
        "lite and priority": {"priority": 1},
        "lite transaction": {"message_type": "TRANSACTION"},
        "lite topic as a user property": {"user": {"__LITE_TOPIC": "b"}},
    }
    for case, message in cases.items():
        await _send(caller, case, "a", **message)


async def lite_batch(caller: Caller) -> None:
    batch = [caller.message(message_type="LITE", lite_topic="batch") for _ in range(2)]
    await caller.call("SendMessage", "batch of lite messages", messages=batch)


async def lite_sessions(caller: Caller) -> None:
    for kind in (PUSH, SIMPLE, "PUSH_CONSUMER", "SIMPLE_CONSUMER"):
        client, case = f"{caller.name}-{kind}", f"{kind} in a lite group"
        await caller.settings(case, kind, client)
        group = {"client_id": client, "group": caller.resource}
        await caller.call("Heartbeat", case, client_type=kind, **group)
        await caller.call("NotifyClientTermination", case, **group)
    subscriptions = [{"topic": {"name": "other"}, "expression": {"type": "TAG", "expression": "*"}}]
    subscription = {"group": caller.resource, "subscriptions": subscriptions}
    await caller.settings("another parent", PUSH, subscription=subscription)


async def invalid_syncs(caller: Caller) -> None:
    await caller.settings("invalid syncs", PUSH)
    for case, name in (BAD_NAMES | {"empty": ""}).items():
        await _sync(caller, f"add {case} name", "PARTIAL_ADD", name)
    await _sync(caller, "replace with an illegal name", "COMPLETE_ADD", "a.b")
    await _sync(caller, "remove an illegal name", "PARTIAL_REMOVE", "a.b")
    await _sync(caller, "remove an unknown name", "PARTIAL_REMOVE", "unknown")
    await _sync(caller, "add nothing", "PARTIAL_ADD")
    cases = {
        "another parent": {"topic": {"name": "other"}},
        "illegal parent": {"topic": {"name": "a b"}},
        "illegal group": {"group": {"name": "a b"}},
        "unknown group": {"group": {"name": "no-such-group"}},
        "no client id": {"client_id": ""},
        "no settings": {"client_id": "unknown-client"},
        "empty offset option": {"offset_option": {}},
        "negative offset": {"offset_option": {"offset": -1}},
        "negative tail": {"offset_option": {"tail_n": -1}},
    }
    for case, changes in cases.items():
        await _sync(caller, case, "PARTIAL_ADD", "a", **changes)


async def actions(caller: Caller) -> None:
    await caller.settings("actions", PUSH)
    steps = {
        "PARTIAL_ADD": "ab",
        "PARTIAL_REMOVE": "a",
        "COMPLETE_ADD": "ac",
        "COMPLETE_REMOVE": "",
    }
    for number, (action, names) in enumerate(steps.items()):
        await _sync(caller, action, action, *names)
        await _fill(caller, action, "abc", [number])
        await caller.drain(f"after {action}")


async def offset_options(caller: Caller) -> None:
    """Subscribe with each option, both before and after the group has consumed the lite topic."""
    options = {
        "none": None,
        **{policy: {"policy": policy} for policy in ("LAST", "MIN", "MAX")},
        "offset": {"offset": 1},
        "beyond": {"offset": 99},
        "tail": {"tail_n": 2},
        "timestamp": {"timestamp": 1},
    }
    await caller.settings("offset options", PUSH)
    for case, numbers in {"new": range(3), "consumed": [3]}.items():
        await _fill(caller, case, options, numbers)
        for name, option in options.items():
            await _sync(caller, f"{name}, {case}", "PARTIAL_ADD", name, offset_option=option)
        await caller.drain(f"offset options, {case}")
        await _sync(caller, f"offset options, {case}", "PARTIAL_REMOVE", *options)


async def lite_receipts(caller: Caller) -> None:
    await caller.settings("lite receipts", PUSH)
    await _sync(caller, "lite receipts", "PARTIAL_ADD", "a")
    await _send(caller, "lite, other lite topic", "b")
    await _send(caller, "lite, all fields", "a", tag="t", keys=["k", "l"], user={"p": "é"})
    entry = await caller.receive("lite, all fields")
    await _send(caller, "lite, successor", "a")
    await caller.receive("lite, blocked")
    await caller.in_group(CHANGE, "lite", **entry, invisible_duration="1s")
    entry = await caller.receive("lite, second attempt", batch_size=1, **REDELIVERY)
    await caller.in_group(CHANGE, "suspend lite", **entry, invisible_duration="1s", suspend=True)
    entry = await caller.receive("lite, after a suspension", batch_size=1, **REDELIVERY)
    await caller.in_group(ACK, "lite", entries=[entry])
    await caller.in_group(ACK, "lite, again", entries=[entry])
    await caller.receive("lite, successor", auto_renew=True)


async def lite_receives(caller: Caller) -> None:
    await caller.settings("lite receives", PUSH)
    await _fill(caller, "lite receives", "a", range(3))
    await caller.receive("lite, not subscribed")
    await _sync(caller, "lite receives", "PARTIAL_ADD", "a")
    messages = await caller.receive_all("lite batch", batch_size=64)
    await caller.in_group(ACK, "lite batch", entries=list(map(entry_of, messages)))
    await _fill(caller, "lite filter", "a", [3])
    await caller.receive("lite filter", filter_expression={"type": "TAG", "expression": "other"})


async def split_name(caller: Caller) -> None:
    """Subscribe like the Python client 5.1.2, which sends each character as a separate name."""
    await caller.settings("split name", PUSH)
    await _sync(caller, "split name", "PARTIAL_ADD", "a", "b", language="PYTHON")
    await _fill(caller, "split name", ("a", "ab"), [0])
    await caller.drain("split name")


async def lite_dead_letters(caller: Caller) -> None:
    await caller.settings("lite dead letters", PUSH)
    await _sync(caller, "lite dead letters", "PARTIAL_ADD", "a")
    await _fill(caller, "lite dead letters", "a", range(2))
    entry = await caller.receive("lite, to forward", batch_size=1)
    await caller.in_group(FORWARD, "lite", **entry, delivery_attempt=1, max_delivery_attempts=1)
    await caller.drain("after a lite dead letter")
    reader, group = f"{caller.name}-reader", {"name": f"{caller.name}-reader"}
    await caller.settings("dead letters", "SIMPLE_CONSUMER", reader, subscription={"group": group})
    dead = caller.queue | {"topic": {"name": f"%DLQ%{caller.name}"}}
    await caller.receive("lite dead letter", client_id=reader, group=group, message_queue=dead)


async def shared(caller: Caller) -> None:
    second = await _two_subscribers(caller, "shared")
    await _sync(caller, "shared, second leaves", "COMPLETE_REMOVE", client_id=second)
    await _fill(caller, "shared", "a", [1])
    await caller.drain("shared, first client")


async def exclusive(caller: Caller) -> None:
    second = await _two_subscribers(caller, "exclusive")
    await _notification(caller, "eviction")
    await _fill(caller, "exclusive", "a", [1])
    await caller.drain("exclusive, evicted client")
    await caller.drain("exclusive, new owner", client_id=second)
    await _sync(caller, "evicted client", "COMPLETE_ADD", "a")
    await _notification(caller, "eviction, after COMPLETE_ADD")


async def reset_on_eviction(caller: Caller) -> None:
    second = await _two_subscribers(caller, "reset on eviction")
    await caller.drain("reset on eviction, new owner", client_id=second)


async def reset_on_unsubscribe(caller: Caller) -> None:
    await _consume_first(caller, "reset on unsubscribe")
    for action in ("PARTIAL_REMOVE", "PARTIAL_ADD"):
        await _sync(caller, f"reset on unsubscribe, {action}", action, "a")
    await caller.drain("reset on unsubscribe, again")


async def wildcard(caller: Caller) -> None:
    await caller.settings("wildcard", PUSH)
    await _sync(caller, "wildcard, add", "PARTIAL_ADD", "a")
    await _sync(caller, "wildcard", "COMPLETE_ADD")
    await _fill(caller, "wildcard", "ab", range(2))
    await caller.drain("wildcard")


async def client_quota(caller: Caller) -> None:
    await caller.settings("quota of 2", PUSH)
    await _sync(caller, "up to the quota", "PARTIAL_ADD", "a", "b")
    await _sync(caller, "one above the quota", "PARTIAL_ADD", "c")
    await _sync(caller, "far above the quota", "COMPLETE_ADD", *map(str, range(400)))


async def topic_quota(caller: Caller) -> None:
    unrecorded = evolve(caller, responses={})
    await _fill(unrecorded, "quota", map(str, range(LITE_TOPICS_MAX)), [0])
    await _send(caller, "new lite topic above the quota", "new")
    await _send(caller, "existing lite topic at the quota", "0")


async def _send(caller: Caller, case: str, name: str, **changes: Any) -> None:
    await caller.send(case, **{"message_type": "LITE", "lite_topic": name} | changes)


async def _fill(caller: Caller, case: str, names: Iterable[str], numbers: Iterable[int]) -> None:
    """Send one message for each number to each lite topic. The number is the message's tag."""
    for name in names:
        for number in numbers:
            await _send(caller, f"{case}, {name} {number}", name, tag=str(number))
    await trio.sleep(INDEXING_S)


async def _sync(caller: Caller, case: str, action: str, *names: str, **changes: Any) -> None:
    request = {"action": action, "lite_topic_set": names, "language": "JAVA"}
    await caller.in_group("SyncLiteSubscription", case, **request | changes)


async def _consume_first(caller: Caller, case: str) -> None:
    await caller.settings(case, PUSH)
    await _sync(caller, case, "PARTIAL_ADD", "a")
    await _fill(caller, case, "a", [0])
    await caller.drain(case)


async def _two_subscribers(caller: Caller, case: str) -> str:
    """Consume a message, then subscribe a second client to its lite topic and return its id."""
    second = f"{caller.name}-second"
    await _consume_first(caller, case)
    await caller.settings(f"{case}, second client", PUSH, second)
    await _sync(caller, f"{case}, second client", "PARTIAL_ADD", "a", client_id=second)
    return second


async def _notification(caller: Caller, case: str) -> None:
    commands = [{}]
    with trio.move_on_after(NOTIFICATION_S):
        commands = await caller.driver.call("read", client_id=caller.name)
    caller.record(f"Telemetry: {case}", commands)


EXCLUSIVE = {"lite.sub.model": "Exclusive"}

SCRIPTS = {
    **dict.fromkeys(
        (priority_sends, priority_order, priority_retries), Resources("PRIORITY", queues=4)
    ),
    # Apache's proxy sends a batch to any queue, so offsets are comparable only if there is one.
    priority_batch: Resources("PRIORITY", queues=1),
    lite_batch: Resources("LITE", queues=1),
    ordinary: Resources(queues=1),
    **dict.fromkeys(
        (lite_sends, lite_sessions, invalid_syncs, actions, offset_options, shared),
        Resources("LITE", queues=8),
    ),
    **dict.fromkeys(
        (lite_receipts, lite_receives, split_name, lite_dead_letters), Resources("LITE", queues=8)
    ),
    exclusive: Resources("LITE", EXCLUSIVE),
    reset_on_eviction: Resources("LITE", EXCLUSIVE | {"lite.sub.reset.offset.exclusive": "true"}),
    reset_on_unsubscribe: Resources("LITE", {"lite.sub.reset.offset.unsubscribe": "true"}),
    wildcard: Resources("LITE", {"lite.sub.wildcard": "true"}),
    client_quota: Resources("LITE", {"lite.sub.client.quota": "2"}),
}

LAST_SCRIPTS = {topic_quota: Resources("LITE")}
"""The scripts that must run last, because no lite topic can be created after them."""
