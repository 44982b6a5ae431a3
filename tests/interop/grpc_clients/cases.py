"""The valid and invalid calls that are made through both proxies. Each script has its own topic."""

import gzip
from datetime import UTC, datetime, timedelta

from grpc_clients.caller import Caller
from grpc_clients.resources import Resources

ACK, CHANGE = "AckMessage", "ChangeInvisibleDuration"
FORWARD = "ForwardMessageToDeadLetterQueue"
BAD_NAMES = {"empty": "", "illegal": "a b", "long": "n" * 256}
BAD_TOPICS = BAD_NAMES | {"system": "rmq_sys_x", "unknown": "no-such-topic"}
BAD_GROUPS = BAD_NAMES | {"system": "CID_RMQ_SYS_x"}


async def routes(caller: Caller) -> None:
    here = caller.endpoints
    await route(caller, "normal")
    for case, name in BAD_TOPICS.items():
        topic = {"name": name}
        await caller.call("QueryRoute", f"{case} topic", topic=topic, endpoints=here)
        await caller.in_group("QueryAssignment", f"{case} topic", topic=topic, endpoints=here)
    for case, name in BAD_GROUPS.items():
        group = {"name": name}
        await caller.in_group("QueryAssignment", f"{case} group", group=group, endpoints=here)
    resource = caller.resource
    await caller.call("QueryRoute", "no client id", client_id="", topic=resource, endpoints=here)
    await caller.call("QueryRoute", "no endpoints", topic=resource)
    spaced = resource | {"resource_namespace": "space"}
    await caller.call("QueryRoute", "namespace", topic=spaced, endpoints=here)


async def route(caller: Caller, case: str) -> None:
    await caller.call("QueryRoute", case, topic=caller.resource, endpoints=caller.endpoints)
    await caller.in_group("QueryAssignment", case, endpoints=caller.endpoints)


async def sessions(caller: Caller) -> None:
    await caller.call("Heartbeat", "no settings", client_type="PRODUCER")
    await caller.call("NotifyClientTermination", "no settings")
    for kind in ("PRODUCER", "SIMPLE_CONSUMER", "PUSH_CONSUMER"):
        client, group = f"{caller.name}-{kind}", None if kind == "PRODUCER" else caller.resource
        await caller.settings(kind, kind, client)
        await caller.call("Heartbeat", kind, client_id=client, client_type=kind, group=group)
        await caller.call("NotifyClientTermination", kind, client_id=client, group=group)
    await caller.settings("no topics", "PRODUCER", publishing={})
    await caller.settings("no role", "PRODUCER", publishing=None)
    await caller.settings("illegal topic", "PRODUCER", publishing={"topics": [{"name": "a b"}]})
    await caller.settings("illegal group", "PUSH_CONSUMER", subscription={"group": {"name": "a b"}})


async def sends(caller: Caller) -> None:
    await caller.call("SendMessage", "batch", messages=[caller.message(), caller.message()])
    await caller.call("SendMessage", "no messages")
    mixed = [caller.message(), caller.message(topic="other")]
    await caller.call("SendMessage", "two topics", messages=mixed)
    cases = {
        **{f"{case} topic": {"topic": name} for case, name in BAD_TOPICS.items()},
        "largest body": {"body": bytes(4 << 20)},
        "large body": {"body": bytes((4 << 20) + 1)},
        "blank tag": {"tag": " "},
        "tag with a bar": {"tag": "a|b"},
        "control character in the tag": {"tag": "a\x01"},
        "blank key": {"keys": [" "]},
        "control character in a key": {"keys": ["a\x02"]},
        "no message id": {"message_id": ""},
        "reserved property": {"user": {"TAGS": "a"}},
        "control character in a property name": {"user": {"a\x01": "b"}},
        "control character in a property value": {"user": {"a": "b\x02"}},
        "128 properties": {"user": {f"p{n}": "v" for n in range(128)}},
        "129 properties": {"user": {f"p{n}": "v" for n in range(129)}},
        "large properties": {"user": {"a": "v" * (16 << 10)}},
        "FIFO to a normal topic": {"message_type": "FIFO", "message_group": "g"},
        "delay to a normal topic": {"message_type": "DELAY", "delivery_timestamp": after(60)},
        "transaction to a normal topic": {"message_type": "TRANSACTION"},
        "empty body": {"body": b""},
    }
    for case, message in cases.items():
        await caller.send(case, **message)


async def receipts(caller: Caller) -> None:
    await caller.settings("receipts", "SIMPLE_CONSUMER")
    await caller.send("all fields", tag="a", keys=["k", "l"], user={"p": "é"}, trace_context="t")
    first = await caller.receive("all fields")
    await caller.in_group(CHANGE, "too long", **first, invisible_duration="43201s")
    changed = await caller.in_group(CHANGE, "valid", **first, invisible_duration="1s")
    expired = first | {"receipt_handle": changed.get("receipt_handle")}
    second = await caller.receive("second attempt", long_polling_timeout="15s")
    await caller.in_group(ACK, "expired and valid handle", entries=[expired, second])
    await caller.in_group(ACK, "again", entries=[second])
    await caller.in_group(ACK, "no entries")
    await caller.in_group(ACK, "illegal group", entries=[second], group={"name": "a b"})
    await caller.in_group(ACK, "illegal topic", entries=[second], topic={"name": "a b"})
    for case, entry in (("expired", expired), ("malformed", first | {"receipt_handle": "x"})):
        await caller.in_group(ACK, f"{case} handle", entries=[entry])
        await caller.in_group(CHANGE, f"{case} handle", **entry, invisible_duration="20s")
        await caller.in_group(FORWARD, f"{case} handle", **entry)
    await caller.send("gzip", body=gzip.compress(b"body", mtime=0), body_encoding="GZIP")
    await caller.in_group(ACK, "valid", entries=[await caller.receive("gzip")])


async def receives(caller: Caller) -> None:
    await caller.settings("receives", "SIMPLE_CONSUMER")
    cases = {
        "nothing": {},
        "short invisibility": {"invisible_duration": "0.001s"},
        "long invisibility": {"invisible_duration": "43201s"},
        "short deadline": {"timeout_s": 3},
        "illegal group": {"group": {"name": "a b"}},
        "illegal topic": {"message_queue": caller.queue | {"topic": {"name": "a b"}}},
        "unknown topic": {"message_queue": caller.queue | {"topic": {"name": "no-such-topic"}}},
        "illegal tags": {"filter_expression": {"type": "TAG", "expression": "||"}},
        "illegal SQL": {"filter_expression": {"type": "SQL", "expression": "a >"}},
        "no settings": {"client_id": "unknown-client"},
    }
    for case, changes in cases.items():
        await caller.receive(case, **changes)


async def filters(caller: Caller) -> None:
    await caller.settings("filters", "PUSH_CONSUMER")
    for kind, expression in (("TAG", "b || c"), ("SQL", "p = 'b'")):
        for value in "ab":
            await caller.send(f"{value} for {kind}", tag=value, user={"p": value})
        chosen = {"type": kind, "expression": expression}
        entry = await caller.receive(kind, filter_expression=chosen, auto_renew=True)
        await caller.in_group(ACK, f"renewed, {kind}", entries=[entry])


async def fifo(caller: Caller) -> None:
    await route(caller, "FIFO")
    await caller.settings("FIFO", "PUSH_CONSUMER")
    groups = {"first": "g", "second": "g", "blank": " ", "long": "g" * 64, "no": ""}
    for case, group in groups.items():
        await caller.send(f"{case} message group", message_type="FIFO", message_group=group)
    first = await caller.receive("FIFO", batch_size=1, attempt_id="1")
    await caller.receive("FIFO blocked", batch_size=1, attempt_id="2")
    await caller.in_group(FORWARD, "valid", **first, delivery_attempt=1, max_delivery_attempts=1)
    await caller.receive("FIFO after a dead letter", batch_size=1, attempt_id="3")
    dead = caller.queue | {"topic": {"name": f"%DLQ%{caller.name}"}}
    await caller.receive("dead letter", message_queue=dead)


async def delays(caller: Caller) -> None:
    async def send(case: str, delay_s: int) -> str | None:
        entry = await caller.send(case, message_type="DELAY", delivery_timestamp=after(delay_s))
        return entry.get("recall_handle")

    await route(caller, "delay")
    await caller.settings("delays", "SIMPLE_CONSUMER")
    await send("due already", -5)
    await caller.receive("due already")
    late = await send("delayed", 3)
    await caller.receive("delayed")
    valid = await send("delayed by a minute", 60)
    await send("delayed by two days", 2 * 86400)
    await send("delayed by ten years", 3650 * 86400)
    for case, handle in {"valid": valid, "again": valid, "late": late, "malformed": "x"}.items():
        await caller.call("RecallMessage", case, topic=caller.resource, recall_handle=handle)
    await caller.call("RecallMessage", "illegal topic", topic={"name": "a b"}, recall_handle=valid)


async def transactions(caller: Caller) -> None:
    async def end(case: str, entry: dict[str, str], resolution: str, source: str = "CLIENT"):
        ids = {name: entry.get(name) for name in ("message_id", "transaction_id")}
        request = {"topic": caller.resource, "resolution": resolution, "source": f"SOURCE_{source}"}
        await caller.call("EndTransaction", case, **ids, **request)

    producer, half = f"{caller.name}-producer", {"message_type": "TRANSACTION"}
    await route(caller, "transaction")
    await caller.settings("transactions", "SIMPLE_CONSUMER")
    await caller.settings("checker", "PRODUCER", producer)
    for resolution in ("ROLLBACK", "COMMIT"):
        await end(resolution, await caller.send(f"half, {resolution}", **half), resolution)
    await caller.receive("committed")
    await end("no id", {}, "COMMIT")
    await end("unknown id", {"message_id": "x", "transaction_id": "x"}, "COMMIT")
    await caller.send("half, late check", **half, orphaned_transaction_recovery_duration="3601s")
    entry = await caller.send("half, left open", **half)
    (check_back,) = await caller.driver.call("read", client_id=producer)
    caller.record("Telemetry: check-back", [check_back])
    entry |= check_back.get("recover_orphaned_transaction_command", {})
    await end("check-back", entry, "COMMIT", "SERVER_CHECK")
    await caller.receive("committed on check-back")


async def offsets(caller: Caller) -> None:
    queue = caller.queue | {"id": 0}
    target = {"group": caller.resource, "message_queue": queue}
    await caller.send("to pull")
    await caller.call("PullMessage", "valid", **target, batch_size=1, long_polling_timeout="5s")
    await caller.call("UpdateOffset", "valid", **target, offset=1)
    await caller.call("GetOffset", "valid", **target)
    await caller.call("QueryOffset", "valid", message_queue=queue, query_offset_policy="END")


def after(seconds: int) -> str:
    return f"{datetime.now(UTC) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"


SCRIPTS = {
    routes: Resources("NORMAL", queues=3),
    **dict.fromkeys(
        (sessions, sends, receipts, receives, filters, offsets), Resources("NORMAL", queues=1)
    ),
    fifo: Resources("FIFO", queues=8),
    delays: Resources("DELAY", queues=1),
    transactions: Resources("TRANSACTION", queues=1),
}
"""The scripts with their topics. A topic has one queue where a proxy could choose any queue."""
