"""Producers and consumers of message groups, lite topics and a priority topic.

Unlike the other feature workloads, this one uses the public client, including its retries and its
prefetching. The handlers fail some deliveries, so that later messages have to wait.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import count, cycle
from random import Random
from typing import Final

import trio
from attrs import define, field

from chaos.checkers.history import Enqueued, Leased, Returned
from chaos.checkers.sequences import (
    EXCLUSIVE_GROUP,
    GROUP_TOPICS,
    KEYED_GROUP,
    KEYED_TOPIC,
    LITE_TOPIC,
    PRIORITY_GROUP,
    PRIORITY_TOPIC,
    SHARED_GROUP,
)
from chaos.recorder import Recorder
from chaos.workloads.attempts import now_ms
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Client, ClientError, LiteConsumer, PopConsumer, connect
from dledger_py.remoting.commands.attribute_names import LITE_MODEL, LITE_PARENT, MESSAGE_TYPE
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body

TOPIC_TYPES: Final = {KEYED_TOPIC: "FIFO", LITE_TOPIC: "LITE", PRIORITY_TOPIC: "PRIORITY"}
LITE_GROUPS: Final = (
    GroupConfig(group_name=SHARED_GROUP, attributes={f"+{LITE_PARENT}": LITE_TOPIC}),
    GroupConfig(
        group_name=EXCLUSIVE_GROUP,
        attributes={f"+{LITE_PARENT}": LITE_TOPIC, f"+{LITE_MODEL}": "Exclusive"},
    ),
)
QUEUES: Final = 2
MESSAGE_GROUPS: Final = tuple(f"key{number}" for number in range(6))
LITE_NAMES: Final = tuple(f"lite{number}" for number in range(6))
CLIENTS: Final = 2
HANDLERS: Final = 3  # For each client and consumer group.
SEND_INTERVAL_S: Final = 0.05
HANDLER_S: Final = 0.02
TAKEOVER_INTERVAL_S: Final = 0.7
FAILURE_PROBABILITY: Final = 0.15
RETRY_AFTER_S: Final = 0.2
INVISIBLE_S: Final = 4.0
"""The invisible time is longer than an election, so that messages stay in flight across one."""

HELD_MS: Final = 500
"""How long a handler can rely on holding its message. Prefetching uses up some invisible time."""


async def create_topics_and_groups(admin: Admin, cluster: str) -> None:
    """Create the workload's topics, and the consumer groups that need attributes."""
    for topic, message_type in TOPIC_TYPES.items():
        await admin.update_topic(
            topic,
            cluster=cluster,
            read_queues=QUEUES,
            write_queues=QUEUES,
            attributes=f"+{MESSAGE_TYPE}={message_type}",
        )
    for address in await admin.masters(cluster, None):
        for config in LITE_GROUPS:
            await ask(admin, address, CreateGroup(), encode_body(config))


@define(eq=False, kw_only=True)
class SequenceWorkload:
    """The producers and the consumers. The body of a message is its key and its number."""

    namesrv: str
    recorder: Recorder
    _random: Random = field(factory=Random, init=False)

    async def produce(self, client: Client, topic: str, stopped: trio.Event) -> None:
        """Send messages to one of the topics until `stopped` is set."""
        for number, key in enumerate(_keys(topic)):
            if stopped.is_set():
                return
            with suppress(ClientError):  # Consumers may or may not receive this message.
                await client.send(
                    topic,
                    f"{key} {number}".encode(),
                    group=key if topic == KEYED_TOPIC else None,
                    lite_topic=key if topic == LITE_TOPIC else None,
                    priority=number % QUEUES if topic == PRIORITY_TOPIC else None,
                )
                self.recorder.add(Enqueued(topic=topic, key=key, number=number))
            await trio.sleep(SEND_INTERVAL_S)

    async def consume(
        self, name: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run one client with a consumer in each consumer group until cancelled."""
        async with (
            connect(self.namesrv, client_id=name) as client,
            client.pop_consumer(
                KEYED_GROUP,
                KEYED_TOPIC,
                ordered=True,
                order_by="message_group",
                invisible_s=INVISIBLE_S,
            ) as keyed,
            client.pop_consumer(PRIORITY_GROUP, PRIORITY_TOPIC, invisible_s=INVISIBLE_S) as urgent,
            client.lite_consumer(
                SHARED_GROUP, LITE_TOPIC, LITE_NAMES, invisible_s=INVISIBLE_S
            ) as shared,
            client.lite_consumer(
                EXCLUSIVE_GROUP, LITE_TOPIC, LITE_NAMES, invisible_s=INVISIBLE_S
            ) as exclusive,
            trio.open_nursery() as nursery,
        ):
            task_status.started()
            nursery.start_soon(self._take_over_lite_topics, exclusive)
            for consumer in (keyed, urgent, shared, exclusive):
                for number in range(HANDLERS):
                    nursery.start_soon(self._handle, consumer, f"{name}.{number}")

    async def _take_over_lite_topics(self, consumer: LiteConsumer) -> None:
        while True:
            await trio.sleep(self._random.uniform(0, 2 * TAKEOVER_INTERVAL_S))
            with suppress(ClientError):
                await consumer.subscribe(self._random.choice(LITE_NAMES))

    async def _handle(self, consumer: PopConsumer, name: str) -> None:
        group = consumer.group
        async for message in consumer:
            sent_key, text = message.body.decode().split()
            number, start_ms = int(text), now_ms()
            is_ordered = GROUP_TOPICS[group] != PRIORITY_TOPIC
            key = (message.lite_topic or message.group or "") if is_ordered else sent_key
            self.recorder.add(
                Leased(
                    group=group,
                    consumer=name,
                    key=key,
                    numbers=(number,),
                    sent_keys=(sent_key,),
                    began_ms=start_ms,
                    popped_ms=start_ms,
                    until_ms=start_ms + HELD_MS,
                )
            )
            await trio.sleep(self._random.uniform(0, 2 * HANDLER_S))
            succeeds = self._random.random() >= FAILURE_PROBABILITY
            self.recorder.add(
                Returned(group=group, consumer=name, key=key, number=number, acknowledged=succeeds)
            )
            if succeeds:
                message.ack()
            else:
                message.nack(RETRY_AFTER_S)


def _keys(topic: str) -> Iterator[str]:
    if topic == PRIORITY_TOPIC:
        return (f"job{number}" for number in count())
    return cycle(MESSAGE_GROUPS if topic == KEYED_TOPIC else LITE_NAMES)
