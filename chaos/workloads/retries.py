"""A consumer that fails to handle certain messages and sends them back one or more times."""

from itertools import count

import trio
from attrs import define

from chaos.checkers.history import Outcome, SentBack
from chaos.checkers.retries import GROUP, RETRY_TOPIC, TOPIC
from chaos.workloads.attempts import SingleAttemptClient, now_ms
from chaos.workloads.topic_reader import found_event
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Client, ClientError, Message
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.wire.message import parse_offset_message_id

QUEUES = 2
SEND_INTERVAL_S = 0.1
RETRY_DELAY_S = 0.05
ATTEMPTS_MAX = 1_000  # Enough to outlast any election.
PULL_WAIT_S = 0.5
DELAY_LEVEL = 1
DELAY_LEVEL_MS = 1_000
REDELIVERIES_MAX = 2
"""The number of redeliveries after which a failing message becomes a dead letter."""

MESSAGE_KINDS = ("handled", "once", "twice", "dropped", "hopeless", "handled")
"""The message kinds, which are used in rotation. A `dropped` message is rejected immediately,
and a `hopeless` message fails until it exceeds the retry limit.
"""


async def create_retry_group(admin: Admin, cluster: str) -> None:
    """Create the consumer group, because it sends no heartbeats and may only reach followers."""
    for address in await admin.masters(cluster, None):
        await ask(admin, address, CreateGroup(), encode_body(GroupConfig(group_name=GROUP)))


@define(eq=False, kw_only=True)
class RetryWorkload:
    """The producer and the consumer of the retry workload."""

    attempts: SingleAttemptClient
    client: Client

    async def produce(self, stopped: trio.Event) -> None:
        """Send messages until `stopped` is set. Each value specifies how to handle the message."""
        brokers = self.attempts.brokers
        for number in count():
            if stopped.is_set():
                return
            broker = brokers[number % len(brokers)]
            value = f"{MESSAGE_KINDS[number % len(MESSAGE_KINDS)]}-{number:06d}"
            await self.attempts.send(TOPIC, broker, number % QUEUES, value)
            await trio.sleep(SEND_INTERVAL_S)

    async def consume(self) -> None:
        """Consume the topic and the consumer group's retry topic until cancelled."""
        async with trio.open_nursery() as readers:
            for broker in self.attempts.brokers:
                readers.start_soon(self._read, RETRY_TOPIC, broker, 0)
                for queue_id in range(QUEUES):
                    readers.start_soon(self._read, TOPIC, broker, queue_id)

    async def _read(self, topic: str, broker: str, queue_id: int) -> None:
        offset = 0
        while True:
            try:
                result = await self.client.pull(
                    topic, queue_id, offset, broker=broker, group=GROUP, wait_s=PULL_WAIT_S
                )
            except ClientError:  # There is no leader, or the retry topic does not exist yet.
                await trio.sleep(RETRY_DELAY_S)
                continue
            for message in result.messages:
                self.attempts.recorder.add(found_event(message))
                await self._handle(message)
            # A lagging member may return an earlier offset.
            offset = max(offset, result.next_offset)

    async def _handle(self, message: Message) -> None:
        """Send the message back if it is meant to fail, retrying until the request succeeds."""
        kind = message.body.decode().partition("-")[0]
        failures = {"once": 1, "twice": 2, "dropped": 1, "hopeless": REDELIVERIES_MAX + 1}.get(
            kind, 0
        )
        if message.reconsume_times >= failures:
            return
        for _ in range(ATTEMPTS_MAX):
            if await self._send_back(message, give_up=kind == "dropped") is Outcome.DONE:
                return
            await trio.sleep(RETRY_DELAY_S)

    async def _send_back(self, message: Message, *, give_up: bool) -> Outcome:
        _host, _port, position = parse_offset_message_id(message.offset_message_id)
        dead = give_up or message.reconsume_times >= REDELIVERIES_MAX
        request = SendBack(
            offset=position,
            group=GROUP,
            delay_level=-1 if give_up else DELAY_LEVEL,
            origin_msg_id=message.message_id,
            origin_topic=TOPIC,
            max_reconsume_times=REDELIVERIES_MAX,
            broker_name=message.queue.broker,
        )
        earliest_ms = now_ms() + (0 if dead else DELAY_LEVEL_MS)
        attempt = await self.attempts.call(TOPIC, message.queue.broker, request)
        self.attempts.recorder.add(
            SentBack(
                value=message.body.decode(),
                times=message.reconsume_times,
                dead=dead,
                earliest_ms=earliest_ms,
                outcome=attempt.outcome,
            )
        )
        return attempt.outcome
