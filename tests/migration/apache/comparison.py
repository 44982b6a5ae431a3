"""Checks, with Apache's Java client, that an imported group continues where the old one stopped."""

from collections import defaultdict
from functools import partial

from tests.migration.apache.application import (
    Application,
    Json,
    eventually,
    label_of,
    wait_until_empty,
)
from tests.migration.apache.workload import POP_REQUEST_MODES, Consumer, Expected

STORED_FIELDS = (
    "topic", "queue", "offset", "id", "flag", "body_crc32", "born_ms", "born_host", "stored_ms",
    "reconsume_times",
)  # fmt: skip

CLIENT_PROPERTIES = {"MIN_OFFSET", "MAX_OFFSET"}
"""The client adds these properties to the messages that it pulls."""

LITE_PROPERTIES = {"INNER_MULTI_DISPATCH", "INNER_MULTI_QUEUE_OFFSET"}
"""These properties refer to Apache's storage of lite topics, so the import removes them."""

DELAY_PROPERTIES = {"DELAY", "TIMER_DELIVER_MS", "TIMER_DELAY_SEC"}
"""A broker may remove these properties when it delivers a message."""

TIMER_PRECISION_MS = 1000
"""Apache rounds a timer's delivery time down by up to this much."""

INVISIBLE_MS = 600_000
"""Long enough that no popped message is redelivered during a test."""


async def compare_queues(app: Application, expected: Expected) -> None:
    """Check that every queue starts with the old messages. Pending ones may follow them."""
    for name, old in expected.queues.items():
        topic, queue = name.rsplit("/", 1)
        if topic == "%RETRY%revived_revived":  # This topic is renamed, and is checked by popping.
            continue
        new = await eventually(partial(app.read, topic, int(queue)), f"the route of {topic}")
        retained = new["messages"][: len(old["messages"])]
        assert list(map(_stored, retained)) == list(map(_stored, old["messages"])), name
        assert (new["min"], new["max"] - len(new["messages"]) + len(retained)) == (
            old["min"],
            old["max"],
        ), name


async def compare_offsets(app: Application, expected: Expected) -> None:
    for group, topic, queue, offset in expected.offsets:
        if expected.consumers[group].mode in ("push", "orderly"):
            first_offset = expected.queues[f"{topic}/{queue}"]["min"]
            committed = await app.committed(group, topic, queue)
            assert max(committed, first_offset) == max(offset, first_offset), (group, topic, queue)


async def check_key_query(app: Application) -> None:
    by_key = await app.call("query", topic="plain", key="订单7")
    assert sorted(map(label_of, by_key)) == ["plain-early-7", "plain-late-7"]


async def compare_deliveries(app: Application, expected: Expected) -> None:
    """Start the consumers and the producer, and check what they receive."""
    for label, verdict in expected.verdicts.items():
        await app.call("decide", label=label, verdict=verdict)
    await app.call("heartbeat", topic="transactions")
    for group, consumer in expected.consumers.items():
        if consumer.mode not in POP_REQUEST_MODES:
            subscription = {"topic": consumer.topic, "tags": consumer.tags, "mode": consumer.mode}
            await app.call("subscribe", group=group, **subscription)

    received = await _receive_all(app, expected)
    labels = {group: list(map(label_of, received[group])) for group in expected.consumers}
    assert {group: sorted(found) for group, found in labels.items()} == {
        group: sorted(consumer.unconsumed) for group, consumer in expected.consumers.items()
    }
    assert set(await app.call("checked")) & _committed_before(expected) == set()
    for group, consumer in expected.consumers.items():
        _check_order(consumer, received[group])
        for message in received[group]:
            _check_contents(message, consumer, expected)
    retries = {label_of(message): message["reconsume_times"] for message in received["retried"]}
    assert retries == {"retried-1": 1, "retried-3": 1, "retried-4": 0}


async def _receive_all(app: Application, expected: Expected) -> dict[str, list[Json]]:
    """Receive until the expected messages have arrived and no group has anything left."""
    received: dict[str, list[Json]] = defaultdict(list)
    pushes: list[Json] = []

    async def receive() -> None:
        for push in await app.call("received", start=len(pushes)):
            pushes.append(push)
            received[push["group"]] += push["messages"]
        for group, consumer in expected.consumers.items():
            if consumer.mode in POP_REQUEST_MODES:
                options = {"invisible_ms": INVISIBLE_MS, "ordered": consumer.mode == "ordered pop"}
                while popped := await app.pop(group, consumer.topic, count=1, **options):
                    received[group] += popped
                    await app.acknowledge(group, popped[0])

    async def missing() -> list[str]:
        await receive()
        unchecked = set(expected.undecided) - set(await app.call("checked"))
        return [f"a check of {label}" for label in unchecked] + [
            f"{label} for {group}"
            for group, consumer in expected.consumers.items()
            for label in set(consumer.unconsumed) - set(map(label_of, received[group]))
        ]

    async def lagging() -> list[str]:
        return [
            f"{group} to reach the end of {topic}/{queue}"
            for group, topic, queue, _ in expected.offsets
            if expected.consumers[group].mode not in POP_REQUEST_MODES
            and await app.committed(group, topic, queue) < (await app.read(topic, queue))["max"]
        ]

    await wait_until_empty(missing)
    await wait_until_empty(lagging)
    await receive()
    return received


def _committed_before(expected: Expected) -> set[str]:
    """Return the transactions that must not be checked. A kill can lose a recent rollback."""
    committed = {label for label, state in expected.verdicts.items() if state == "COMMIT_MESSAGE"}
    return committed - set(expected.undecided)


def _check_order(consumer: Consumer, messages: list[Json]) -> None:
    if consumer.mode in ("ordered pop", "priority pop"):
        assert list(map(label_of, messages)) == consumer.unconsumed
    elif consumer.mode == "orderly":
        for queue in {message["queue"] for message in messages}:
            labels = [label_of(message) for message in messages if message["queue"] == queue]
            assert labels == [label for label in consumer.unconsumed if label in labels]


def _check_contents(message: Json, consumer: Consumer, expected: Expected) -> None:
    label = label_of(message)
    sent = expected.sent[label]
    assert message["topic"] == consumer.topic, label
    assert (message["body_crc32"], message["flag"]) == (sent["body_crc32"], sent["flag"]), label
    assert sent["id"] in (None, message["id"]), label  # An inner batch has one id for all messages.
    properties = {
        key: sent["properties"][key] for key in sent["properties"].keys() - DELAY_PROPERTIES
    }
    assert {key: message["properties"].get(key) for key in properties} == properties, label
    assert ("POP_CK" in message["properties"]) == consumer.mode.endswith("pop"), label
    if consumer.mode == "push":  # Unacknowledged pops become visible immediately.
        assert message["received_ms"] >= expected.due_ms.get(label, 0) - TIMER_PRECISION_MS, label


def _stored(message: Json) -> Json:
    properties = message["properties"]
    kept = {key: properties[key] for key in properties.keys() - CLIENT_PROPERTIES - LITE_PROPERTIES}
    return {key: message[key] for key in STORED_FIELDS} | {"properties": kept}
