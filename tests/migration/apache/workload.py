"""Fills one of Apache's broker groups with every kind of message, and records what must survive.

Each kind has its own topic and consumer group, so that a failure names the kind.
"""

import base64
import zlib
from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any

from attrs import Factory, define

from tests.migration.apache.application import (
    TIMEOUT_MS,
    Application,
    Json,
    eventually,
    label_of,
    message,
    now_ms,
)

FILE_SIZE = 1 << 20
"""The size of a commit log file. The first file is treated as expired."""

PENDING_LEVEL, PENDING_MS = 5, 60_000
"""A delay that outlasts the old broker, but is short enough to wait for."""

LAST_LEVEL, FAR_MS = 18, 60 * 3_600_000

FIRST_LEVEL_COUNT = 5
"""The number of delayed messages and retries that use the first delay level."""

POP_REQUEST_MODES = ("simple pop", "ordered pop", "priority pop")
"""The modes in which the application sends pop requests itself, as Apache's proxy does."""

LITE_TOPIC = "__LITE_TOPIC"

TOPICS = {
    "aged": 2, "plain": 4, "ordered": 2, "delayed": 2, "retried": 1, "transactions": 2,
    "deleted": 1, "recreated": 1, "empty": 3,
}  # fmt: skip
TOPICS_5 = {"timers": 2, "popped": 1, "revived": 1, "popped-in-order": 1}
GROUPS = ("reader", "aged", "plain", "tagged", "ordered", "delayed", "retried", "transactions")
GROUPS_5 = ("timers", "popped", "revived", "popped-in-order", "batches", "priorities")


@define(kw_only=True)
class Consumer:
    """A consumer group, and the labels of the messages that it has not consumed."""

    topic: str
    mode: str = "push"
    """A push consumer's `push`, `orderly` or `pop`, or one of `POP_REQUEST_MODES`."""
    tags: str = "*"
    unconsumed: list[str] = Factory(list)


@define(kw_only=True)
class Expected:
    """What the applications can observe of a broker group before it stops."""

    topics: dict[str, int] = Factory(dict)
    """The number of queues of each topic."""
    queues: dict[str, Json] = Factory(dict)
    """The result of `Application.read` for each `topic/queue`."""
    offsets: list[tuple[str, str, int, int]] = Factory(list)
    """The group, topic, queue and offset of each commit."""
    consumers: dict[str, Consumer] = Factory(dict)
    sent: dict[str, Json] = Factory(dict)
    """The unique `id`, `properties`, `flag` and `body_crc32` of each message, by label."""
    due_ms: dict[str, int] = Factory(dict)
    """The earliest time at which each pending message may be delivered."""
    far_ahead: list[str] = Factory(list)
    """The messages that are not due for hours."""
    verdicts: dict[str, str] = Factory(dict)
    """The final state of each local transaction."""
    undecided: list[str] = Factory(list)
    lite_topics: dict[str, list[str]] = Factory(dict)
    """The labels that the group `gateway` has not consumed in each lite topic of `sessions`."""
    users: dict[str, str] = Factory(dict)
    """The password of each user."""


@define
class Workload:
    app: Application
    version: str
    has_inner_batches: bool
    expected: Expected = Factory(Expected)

    @property
    def is_release_5(self) -> bool:
        return self.version.startswith("5.")

    async def begin(self) -> None:
        """Create the definitions, and fill more than one commit log file."""
        for group in ("recreated", *GROUPS, *(GROUPS_5 if self.is_release_5 else ())):
            config = {"groupName": group, "retryMaxTimes": 7 if group == "retried" else 16}
            await self.app.request("createSubscriptionGroup", config)
        for topic, queues in (TOPICS | (TOPICS_5 if self.is_release_5 else {})).items():
            await self._create_topic(topic, queues)
        if self.has_inner_batches:
            await self._create_topic("batches", 1, {"+queue.type": "BatchCQ"})
        for topic in self.expected.topics:
            await eventually(partial(self.app.read, topic), f"the route of {topic}")
        await self._fill_first_file()
        await self._send_plain("early")

    async def finish(self) -> None:
        """Send and partly consume the messages that are not sensitive to the time of the stop."""
        if self.is_release_5:
            await self._start_timers()
            await self._start_revival()
            await self._create_user()
        await self._send_plain("late")
        await self._consume_plain()
        await self._send_ordered()
        await self._delete_topics()
        if self.has_inner_batches:
            await self._send_inner_batches()
        if self.version.startswith("5.5."):
            await self._send_priorities()
            await self._send_lite()
        await self._deliver_delayed()
        await self._retry()
        await self._send_transactions()
        if self.is_release_5:
            await self._wait_for_timers()

    async def leave_pending(self) -> None:
        """Leave work that becomes due after `PENDING_MS`, and read all queues."""
        for queue in range(2):
            label = self._pending("delayed", f"delayed-pending-{queue}")
            await self._send(message("delayed", label, DELAY=PENDING_LEVEL, TAGS="a"), queue=queue)
        waiting = (await self.app.read("retried"))["messages"][3]
        self._pending("retried", label_of(waiting))
        await self._send_back(waiting, PENDING_LEVEL)
        if self.is_release_5:
            await self._leave_timers()
            await self._leave_pops()
        await self._transact("undecided-unchecked", "UNKNOW", later="COMMIT_MESSAGE")
        for topic, queues in self.expected.topics.items():
            for queue in range(queues):
                self.expected.queues[f"{topic}/{queue}"] = await self.app.read(topic, queue)

    async def _fill_first_file(self) -> None:
        """After expiry, queue 0 starts above offset 0, and queue 1 has no messages left."""
        await self._send(*(message("aged", f"aged-gone-{n}") for n in range(3)), queue=1)
        for n in range(14):
            await self._send(message("aged", f"aged-{n}", Random(n).randbytes(FILE_SIZE // 10)))
        messages = (await self.app.read("aged"))["messages"]
        retained = [label_of(found) for found in messages if found["position"] >= FILE_SIZE]
        assert 0 < len(retained) < len(messages)
        self.expected.consumers["aged"] = Consumer(topic="aged", unconsumed=retained)
        await self._commit("aged", "aged", 0, 2)
        await self._commit("aged", "aged", 1, 3)

    async def _send_plain(self, phase: str) -> None:
        for n in range(16):
            label = f"plain-{phase}-{n}"
            properties = {"TAGS": "abc"[n % 3], "KEYS": f"{label} 订单{n}", "城市": "杭州"}
            await self._send(message("plain", label, flag=n, **properties), queue=n % 4)
        await self._send(message("plain", f"binary-{phase}", bytes(range(256))), queue=1)
        await self._send(message("plain", f"compressed-{phase}", b"text " * 20_000), queue=2)
        batch = (message("plain", f"batch-{phase}-{n}", TAGS="a") for n in range(5))
        await self._send(*batch, queue=3)

    async def _consume_plain(self) -> None:
        plain = self.expected.consumers["plain"] = Consumer(topic="plain")
        tagged = self.expected.consumers["tagged"] = Consumer(topic="plain", tags="a")
        for queue, offset in enumerate((8, 0, 3, 6)):
            messages = (await self.app.read("plain", queue))["messages"]
            plain.unconsumed += map(label_of, messages[offset:])
            matching = (found for found in messages[1:] if found["properties"].get("TAGS") == "a")
            tagged.unconsumed += map(label_of, matching)
            await self._commit("plain", "plain", queue, offset)
            await self._commit("tagged", "plain", queue, 1)

    async def _send_ordered(self) -> None:
        labels = await self._send_series("ordered", 12, queues=2)
        await self._consumed("ordered", [2, 2], labels[4:], mode="orderly")

    async def _delete_topics(self) -> None:
        for topic in ("deleted", "recreated"):
            await self._send(*(message(topic, f"{topic}-old-{n}") for n in range(5)))
            await eventually(partial(self._has_messages, topic, 5), f"the messages of {topic}")
            await self.app.request("deleteTopicInBroker", topic)
            del self.expected.topics[topic]
        await self._create_topic("recreated", 1)
        labels = await self._send_series("recreated", 3)
        await self._consumed("recreated", [1], labels[1:])

    async def _send_inner_batches(self) -> None:
        labels = [f"batches-{n}" for n in range(10)]
        for batch in (labels[:3], labels[3:7], labels[7:8], labels[8:]):
            await self._send(*(message("batches", label, TAGS="a") for label in batch))
        await self._consumed("batches", [3], labels[3:])

    async def _send_priorities(self) -> None:
        await self._create_topic("priorities", 3, {"+message.type": "PRIORITY"})
        await eventually(partial(self.app.read, "priorities"), "the route of priorities")
        labels = [f"priorities-{level}" for level in range(3)]
        for level, label in enumerate(labels):
            await self._send(message("priorities", label, _SYS_MSG_PRIORITY_=level))
        await self._consumed("priorities", [0, 0, 0], labels[::-1], mode="priority pop")

    async def _send_lite(self) -> None:
        """Fill two lite topics, and consume the first message of one."""
        await self._create_topic("sessions", 1, {"+message.type": "LITE"})
        group = {"groupName": "gateway", "attributes": {"+lite.bind.topic": "sessions"}}
        await self.app.request("createSubscriptionGroup", group)
        await eventually(partial(self.app.read, "sessions"), "the route of sessions")
        for name, consumed in (("alice", 1), ("bob", 0)):
            labels = [f"sessions-{name}-{n}" for n in range(3)]
            for label in labels:
                await self._send(message("sessions", label, **{LITE_TOPIC: name}))
            await self.app.commit("gateway", f"%LMQ%$sessions${name}", 0, consumed)
            self.expected.lite_topics[name] = labels[consumed:]

    async def _deliver_delayed(self) -> None:
        labels = await self._send_series("delayed", 3, DELAY=1)
        await self._send(message("delayed", "delayed-far", DELAY=LAST_LEVEL))
        self.expected.far_ahead.append("delayed-far")
        await eventually(partial(self._has_messages, "delayed", 3), "the delayed messages")
        await self._consumed("delayed", [1, 0], labels[1:])

    async def _retry(self) -> None:
        """Leave a retry that was consumed, a retry that is due, and a dead letter."""
        labels = await self._send_series("retried", 5)
        await eventually(partial(self._has_messages, "retried", 5), "the messages to retry")
        messages = (await self.app.read("retried"))["messages"]
        for failed, level in zip(messages, (1, 1, -1), strict=False):
            await self._send_back(failed, level)
        for topic, count in (("%RETRY%retried", 2), ("%DLQ%retried", 1)):
            await eventually(partial(self._has_messages, topic, count), f"messages in {topic}")
            self.expected.topics[topic] = 1
        await self._commit("retried", "%RETRY%retried", 0, 1)
        await self._consumed("retried", [4], [labels[1], labels[4]])

    async def _send_transactions(self) -> None:
        await self._consumed("transactions", [0, 0], [])
        await self.app.call("heartbeat", topic="transactions")
        await self._transact("committed", "COMMIT_MESSAGE")
        await self._transact("rolled-back", "ROLLBACK_MESSAGE")
        await self._transact("checked-then-committed", "UNKNOW", later="COMMIT_MESSAGE")
        await self._transact("undecided-commit", "UNKNOW", later="COMMIT_MESSAGE")
        await self._transact("undecided-rollback", "UNKNOW", later="ROLLBACK_MESSAGE")

        async def were_checked() -> bool:
            return set(self.expected.undecided) <= set(await self.app.call("checked"))

        async def were_committed() -> bool:
            return sum([(await self.app.read("transactions", n))["max"] for n in range(2)]) >= 2

        await eventually(were_checked, "the transaction checks")
        await self.app.call("decide", label="checked-then-committed", verdict="COMMIT_MESSAGE")
        self.expected.undecided.remove("checked-then-committed")
        await eventually(were_committed, "the committed transactions")

    async def _start_timers(self) -> None:
        for n in range(3):
            await self._send(message("timers", f"timers-{n}", TIMER_DELIVER_MS=now_ms() + 2000))
        await self._send(message("timers", "timers-far", TIMER_DELIVER_MS=now_ms() + FAR_MS))
        self.expected.far_ahead.append("timers-far")

    async def _wait_for_timers(self) -> None:
        async def was_rolled() -> bool:
            timers = (await self.app.read("rmq_sys_wheel_timer"))["messages"]
            return any("TIMER_ROLL_TIMES" in timer["properties"] for timer in timers)

        await eventually(partial(self._has_messages, "timers", 3), "the timers")
        delivered = (await self.app.read("timers"))["messages"]
        await self._consumed("timers", [1, 0], [label_of(timer) for timer in delivered[1:]])
        await eventually(was_rolled, "a timer to be stored again")
        retry_topic = "%RETRY%revived_revived"
        await eventually(partial(self._has_messages, retry_topic, 2), "the pop retries")
        self.expected.topics[retry_topic] = 1

    async def _leave_timers(self) -> None:
        label = self._pending("timers", "timers-pending")
        due_ms = self.expected.due_ms[label]
        await self._send(message("timers", label, TIMER_DELIVER_MS=due_ms, 城市="杭州"), queue=1)
        label = self._pending("timers", "timers-pending-seconds")
        await self._send(message("timers", label, TIMER_DELAY_SEC=PENDING_MS // 1000))
        sent = await self._send(
            message("timers", "timers-recalled", TIMER_DELIVER_MS=due_ms - 2000)
        )
        await self.app.call("recall", topic="timers", handle=sent["recallHandle"])

    async def _start_revival(self) -> None:
        """Let two popped messages time out, so that the broker moves them to the retry topic."""
        labels = await self._send_series("revived", 4)
        popped = await self._pop("revived", 3, invisible_ms=5000)
        await self.app.acknowledge("revived", popped[1])
        del labels[1]
        self.expected.consumers["revived"] = Consumer(
            topic="revived", mode="simple pop", unconsumed=labels
        )

    async def _leave_pops(self) -> None:
        labels = await self._send_series("popped", 8)
        mode = {"topic": "popped", "mode": "pop"}
        self.expected.consumers["popped"] = Consumer(**mode, unconsumed=labels[6:])
        await self.app.request("setMessageRequestMode", "popped", "popped", "POP", 0)
        for n in (1, 3, 4):
            self._pending("popped", labels[n])
        popped = await self._pop("popped", 6, invisible_ms=PENDING_MS)
        for n in (0, 2, 5):
            await self.app.acknowledge("popped", popped[n])
        await self.app.change_invisible_time("popped", popped[3], PENDING_MS + 2000)
        self.expected.offsets.append(("popped", "popped", 0, 6))

        name = "popped-in-order"
        labels = await self._send_series(name, 6)
        popped = await self._pop(name, 4, invisible_ms=PENDING_MS, ordered=True)
        for done in popped[:2]:
            await self.app.acknowledge(name, done)
        consumer = Consumer(topic=name, mode="ordered pop", unconsumed=labels[2:])
        self.expected.consumers[name] = consumer
        self.expected.offsets.append((name, name, 0, 2))

    async def _create_user(self) -> None:
        user = {"username": "alice", "password": "alice-secret", "userType": "Normal"}
        await self.app.request("createUser", user)
        entries = [
            {"resource": "Topic:plain", "actions": ["Pub", "Sub"], "decision": "Allow"},
            {"resource": "Group:pl*", "actions": ["Sub"], "decision": "Allow"},
            {"resource": "Topic:ordered", "actions": ["Pub"], "decision": "Deny"},
        ]
        acl = {"subject": "User:alice", "policies": [{"entries": entries}]}
        await self.app.request("createAcl", acl)
        self.expected.users["alice"] = "alice-secret"

    async def _create_topic(self, topic: str, queues: int, attributes: Json | None = None) -> None:
        config = {"topicName": topic, "readQueueNums": queues, "writeQueueNums": queues}
        await self.app.request("createTopic", "TBW102", config | {"attributes": attributes or {}})
        self.expected.topics[topic] = queues

    async def _send(self, *messages: Json, queue: int = 0) -> Json:
        result = await self.app.send(*messages, queue=queue)
        self._record(messages, result)
        return result

    def _record(self, messages: Sequence[Json], result: Json) -> None:
        ids = result["msgId"].split(",")
        for index, sent in enumerate(messages):
            self.expected.sent[label_of(sent)] = {
                "id": ids[index] if len(ids) == len(messages) else None,
                "properties": sent["properties"],
                "flag": sent["flag"],
                "body_crc32": zlib.crc32(base64.b64decode(sent["body"])),
            }

    async def _send_series(
        self, topic: str, count: int, *, queues: int = 1, **properties: object
    ) -> list[str]:
        labels = [f"{topic}-{n}" for n in range(count)]
        for n, label in enumerate(labels):
            await self._send(message(topic, label, **properties), queue=n % queues)
        return labels

    async def _send_back(self, failed: Json, level: int) -> None:
        broker = (self.app.address, self.app.broker_name)
        arguments = (failed["handle"], "retried", level, TIMEOUT_MS, 7)
        await self.app.api("consumerSendMessageBack", *broker, *arguments)

    async def _transact(self, label: str, verdict: str, *, later: str | None = None) -> None:
        half = message("transactions", label, TAGS="a")
        result = await self.app.call(
            "sendInTransaction", message=half, label=label, verdict=verdict
        )
        self._record([half], result)
        self.expected.verdicts[label] = later or verdict
        if later:
            self.expected.undecided.append(label)
        if self.expected.verdicts[label] == "COMMIT_MESSAGE":
            self.expected.consumers["transactions"].unconsumed.append(label)

    async def _pop(self, name: str, count: int, **options: Any) -> list[Json]:
        await eventually(partial(self._has_messages, name, count), f"the messages of {name}")
        # Apache returns nothing for a request that takes more than 500 ms to reach its handler.
        attempt = partial(self.app.pop, name, name, count=count, **options)
        popped = await eventually(attempt, f"a pop from {name}")
        assert len(popped) == count, popped
        return popped

    async def _has_messages(self, topic: str, count: int) -> bool:
        return (await self.app.read(topic))["max"] >= count

    async def _commit(self, group: str, topic: str, queue: int, offset: int) -> None:
        await self.app.commit(group, topic, queue, offset)
        self.expected.offsets.append((group, topic, queue, offset))

    async def _consumed(
        self, name: str, offsets: list[int], unconsumed: list[str], mode: str = "push"
    ) -> None:
        """Commit the offsets of the group that has the same name as its topic."""
        self.expected.consumers[name] = Consumer(topic=name, mode=mode, unconsumed=unconsumed)
        for queue, offset in enumerate(offsets):
            await self._commit(name, name, queue, offset)

    def _pending(self, group: str, label: str) -> str:
        self.expected.consumers[group].unconsumed.append(label)
        self.expected.due_ms[label] = now_ms() + PENDING_MS
        return label
