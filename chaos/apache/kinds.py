"""Apache's Java clients send and consume every kind of message that their protocol has.

One JVM runs the remoting client and one the gRPC client. Each kind of message has its own topic,
consumer group and `KindStream`. A message's key and body end with its number, which determines
what happens to it. A send that fails is not repeated, so its message may or may not arrive.
Like our client, the programs use the credentials and the CA certificate in the environment.
"""

import os
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, Final, Protocol

import trio
from attrs import define, field

from chaos.apache.driver import CallFailed, Json, open_driver
from chaos.apache.programs import DRIVERS
from chaos.checkers import transactions
from chaos.checkers.history import Found, Outcome, Tried
from chaos.checkers.kinds import BATCH_SIZE, KindStream
from chaos.checkers.streams import MESSAGE_GROUPS
from chaos.load import RECOVERY_TIMEOUT_S, Cluster
from chaos.recorder import Recorder
from chaos.workloads.attempts import now_ms
from chaos.workloads.topic_reader import read_to_end
from dledger_py.admin import Admin, groups, retention
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Client, ClientError
from dledger_py.client.credentials import find_credentials
from dledger_py.client.transport.tls import CA_VARIABLE
from dledger_py.remoting.commands.assignments import RequestMode, SetRequestMode
from dledger_py.remoting.commands.attribute_names import LITE_PARENT, MESSAGE_TYPE, ORDER_SCOPE
from dledger_py.remoting.commands.json_bodies import encode_body

CONSUMER_KINDS: Final[Mapping[str, Mapping[str, str]]] = {
    "remoting": {
        "backlog": "push",
        "batch": "push",
        "ordered": "orderly",
        "delayed": "push",
        "transactional": "push",
        "retried": "push",
        "priority": "pop",
    },
    "grpc": {
        "backlog": "push",
        "ordered": "simple",
        "grouped": "simple",
        "delayed": "simple",
        "transactional": "simple",
        "retried": "simple",
        "priority": "simple",
        "lite": "lite-simple",
    },
}
"""The kinds of messages of each protocol, and the consumers that receive them.

`backlog` has plain messages, whose consumer stops for a long time. `ordered` keeps order per queue,
and `grouped` per message group.
"""

TOPIC_TYPES: Final = {"ordered": "FIFO", "grouped": "FIFO", "priority": "PRIORITY", "lite": "LITE"}
ORDERED_KINDS: Final = ("ordered", "grouped", "lite")
RULE: Final = "until consumed, 1d"
QUEUES: Final = 2
SEND_INTERVAL_S: Final = 0.3
RETRY_DELAY_S: Final = 0.5
INVISIBLE_S: Final = 10  # The proxy accepts nothing shorter.
RETRIES_MAX: Final = {"retried": 2}
DEFAULT_RETRIES_MAX: Final = 16
DELAYS_S: Final = (2, 5, 8, 40)
"""The last delay outlasts the log, so that pending messages move to the archive."""
DRAIN_TIMEOUT_S: Final = 120.0
"""A gRPC push consumer that loses its proxy receives its messages again within 60 s."""


class ProxiedCluster(Cluster, Protocol):
    """A cluster that also serves gRPC clients."""

    @property
    def grpc_endpoints(self) -> str: ...


class Program(Protocol):
    """A `Driver`, or anything else that performs its commands."""

    callbacks: dict[str, Callable[[Json], str]]

    async def call(self, op: str, **arguments: Any) -> Any: ...


@define(eq=False, kw_only=True)
class KindWorkload:
    """The producer and the consumer of one kind of message in one protocol."""

    cluster: ProxiedCluster
    driver: Program
    recorder: Recorder
    protocol: str
    kind: str
    stream: KindStream
    long_delays_until_s: float
    """After this time on Trio's clock, the longest delay would only prolong the run."""
    _unconfirmed_commits: set[str] = field(factory=set)

    @property
    def name(self) -> str:
        """The name of the topic, the consumer group and the consumer."""
        return self.stream.name

    async def create(self) -> None:
        """Create the topic and the consumer group in every broker group.

        Delayed messages stay in one broker group. A client could otherwise repeat a send in another
        group, and a recall would then cancel only one of the two copies.
        """
        admin, name = Admin(self.cluster.namesrv_address), self.name
        topic_type = TOPIC_TYPES.get(self.kind) if self.protocol == "grpc" else None
        topic_type = "PRIORITY" if self.kind == "priority" else topic_type
        await admin.update_topic(
            name,
            broker_address=(await admin.masters(None, None))[0] if self.kind == "delayed" else None,
            read_queues=QUEUES,
            write_queues=QUEUES,
            order=self.kind == "ordered",
            attributes=f"+{MESSAGE_TYPE}={topic_type}" if topic_type else "",
        )
        attributes = {"grouped": f"+{ORDER_SCOPE}=message_group", "lite": f"+{LITE_PARENT}={name}"}
        changes = {
            "consume_message_orderly": self.kind in ORDERED_KINDS,
            "retry_max_times": RETRIES_MAX.get(self.kind, DEFAULT_RETRIES_MAX),
            "group_retry_policy": {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000]}},
        }
        await groups.update(admin, name, changes, attributes=attributes.get(self.kind, ""))
        if CONSUMER_KINDS[self.protocol][self.kind] == "pop":
            mode = encode_body(RequestMode(topic=name, consumer_group=name, mode="POP"))
            for master in await admin.masters(None, None):
                await ask(admin, master, SetRequestMode(), mode)
        if self.kind != "lite":  # A lite topic cannot have a rule.
            await retention.set_rule(admin, name, RULE)
        if self.kind == "retried":
            await admin.update_topic(f"%DLQ%{name}", read_queues=1, write_queues=1)
            await retention.set_rule(admin, f"%DLQ%{name}", "forever")

    async def open_producer(self) -> None:
        """Open the producer that all kinds share. It responds to the checks of this topic."""
        self.driver.callbacks["producer"] = lambda message: decision_of(message["key"])
        await self._open("open", client="producer", kind="producer")

    async def open_consumer(self) -> None:
        self.driver.callbacks[self.name] = self._handle
        await self._open(
            "open",
            client=self.name,
            kind=CONSUMER_KINDS[self.protocol][self.kind],
            group=self.name,
            tags="*",
            retries_max=RETRIES_MAX.get(self.kind, DEFAULT_RETRIES_MAX),
        )
        for number in range(MESSAGE_GROUPS if self.kind == "lite" else 0):
            await self._open("subscribe", client=self.name, lite_topic=f"group{number}")

    async def close_consumer(self) -> None:
        await self.driver.call("close", client=self.name)

    async def _open(self, op: str, **arguments: Any) -> None:
        """Repeat the command until it succeeds, because a client cannot start during an outage."""
        is_grpc = self.protocol == "grpc"
        endpoints = self.cluster.grpc_endpoints if is_grpc else self.cluster.namesrv_address
        if user := find_credentials(None, None, None):
            arguments |= {"user": user.access_key, "secret": user.secret_key}
        deadline = trio.current_time() + RECOVERY_TIMEOUT_S
        while True:
            try:
                await self.driver.call(op, endpoints=endpoints, topic=self.name, **arguments)
            except CallFailed:
                if trio.current_time() > deadline:
                    raise
                await trio.sleep(RETRY_DELAY_S)
            else:
                return

    # --- producing --------------------------------------------------------------------------------

    async def produce(self, stopped: trio.Event) -> None:
        """Send one message or batch at a time until `stopped` is set."""
        special = {"batch": self._batch, "delayed": self._delay, "transactional": self._transact}
        send = special.get(self.kind, self._plain)
        for number in count():
            if stopped.is_set():
                return
            try:
                await send(number)
            except CallFailed as error:
                self.stream.failed.append((time.time(), str(error)))
            await trio.sleep(SEND_INTERVAL_S)

    async def _plain(self, number: int) -> None:
        group = f"group{number % MESSAGE_GROUPS}"
        options: dict[str, Json] = {
            "ordered": {"group": group},
            "grouped": {"group": group},
            "lite": {"lite_topic": group},
            "priority": {"priority": number % QUEUES},
        }
        await self._send(number, **options.get(self.kind, {}))
        self._expect(number)

    async def _batch(self, batch_number: int) -> None:
        numbers = range(batch_number * BATCH_SIZE, (batch_number + 1) * BATCH_SIZE)
        keys = [self._key(number) for number in numbers]
        self.stream.sent.update(keys)
        await self._send(numbers[0], batch=keys)
        for number in numbers:
            self._expect(number)

    async def _delay(self, number: int) -> None:
        """Send a delayed message, and recall every third one."""
        delays_s = DELAYS_S if trio.current_time() < self.long_delays_until_s else DELAYS_S[:-1]
        due_s = int(time.time()) + delays_s[number % len(delays_s)]
        self.stream.due_s[self._key(number)] = due_s
        receipt = await self._send(number, due_s=due_s)
        if number % 3 or time.time() > due_s - 1:  # A message that is due has no recall handle.
            self._expect(number)
            return
        await self.driver.call(
            "recall", client="producer", topic=self.name, handle=receipt["handle"]
        )
        self.stream.withdrawn.add(self._key(number))

    async def _transact(self, number: int) -> None:
        """Commit or roll back a half message, and leave every second pair to a check."""
        key = self._key(number)
        decision, is_checked = decision_of(key), number % 4 >= 2
        if decision == "ROLLBACK":
            self.stream.withdrawn.add(key)
        # If the half message expires, the other workloads' reader finds it.
        self.recorder.add(
            Tried(at_ms=now_ms(), topic=self.name, value=key, outcome=Outcome.UNKNOWN)
        )
        local = "UNKNOWN" if is_checked else decision
        receipt = await self._send(number, half=True, decision=local)
        if decision == "COMMIT":
            self._expect(number)
            self._unconfirmed_commits.add(key)
        if self.protocol == "grpc" and not is_checked:  # The remoting client decides by itself.
            op = decision.lower()
            await self.driver.call(op, client="producer", message_id=receipt["message_id"])
            self._unconfirmed_commits.discard(key)

    async def _send(self, number: int, **options: Any) -> Any:
        key = self._key(number)
        self.stream.sent.add(key)
        message = {"topic": self.name, "key": key, "body": key, "tag": "chaos", "note": "chaos"}
        return await self.driver.call("send", client="producer", **message, **options)

    def _expect(self, number: int) -> None:
        self.stream.acknowledged[self._key(number)] = time.time()

    def _key(self, number: int) -> str:
        return f"{self.name}-{number:06d}"

    # --- consuming --------------------------------------------------------------------------------

    async def receive(self) -> None:
        """Run a simple consumer until cancelled. A push consumer calls `_handle` by itself."""
        while CONSUMER_KINDS[self.protocol][self.kind].endswith("simple"):
            try:
                messages = await self.driver.call(
                    "receive", client=self.name, invisible_s=INVISIBLE_S
                )
                for message in messages:
                    if self._handle(message) == "SUCCESS":
                        await self._acknowledge(message)
            except CallFailed:
                await trio.sleep(RETRY_DELAY_S)

    async def _acknowledge(self, message: Json) -> None:
        await self.driver.call("ack", client=self.name, message_id=message["message_id"])

    def _handle(self, message: Json) -> str:
        """Record a delivery. Of three retried messages, one fails once and one always fails."""
        key = message["key"]
        if message["body"] != key:
            self.stream.errors.append(f"{key} has the body {message['body']!r}")
        fate = _number(key) % 3 if self.kind == "retried" else 0
        if fate == 2 or (fate == 1 and key not in self.stream.failed_on_purpose):
            self.stream.failed_on_purpose.add(key)
            return "FAILURE"
        self._record_delivery(key)
        return "SUCCESS"

    def _record_delivery(self, key: str) -> None:
        self.stream.record({"event": "received", "key": key}, time.time())

    async def collect_dead_and_expired(self, client: Client) -> None:
        """Count a dead letter as delivered, and stop expecting a half message that has expired."""
        for broker in self.cluster.layout.broker_names if self.kind == "retried" else ():
            with suppress(ClientError):  # The caller repeats this until nothing is missing.
                async for message in read_to_end(client, f"%DLQ%{self.name}", broker, 0):
                    if message.body.decode() not in self.stream.delivered:
                        self._record_delivery(message.body.decode())
        if self._unconfirmed_commits.intersection(self.stream.undelivered):
            for found in self.recorder.history().of(Found):
                is_expired = found.topic == transactions.EXPIRED_TOPIC
                if is_expired and found.value in self._unconfirmed_commits:
                    self.stream.acknowledged.pop(found.value, None)


def _number(key: str) -> int:
    return int(key.rpartition("-")[2])


def decision_of(key: str) -> str:
    return "ROLLBACK" if _number(key) % 2 else "COMMIT"


def _command(protocol: str, home: Path) -> Sequence[str]:
    java, *arguments = DRIVERS[protocol].command(home)
    if ca := os.environ.get(CA_VARIABLE):  # Only the remoting client reads these properties.
        tls = ("enable=true", "test.mode.enable=false", "client.authServer=true")
        arguments[:0] = [f"-Dtls.{option}" for option in (*tls, f"client.trustCertPath={ca}")]
    return [java, *arguments]


@asynccontextmanager
async def open_java_clients(
    cluster: ProxiedCluster, recorder: Recorder, folder: Path, *, only: Collection[str] = ()
) -> AsyncIterator[list[KindWorkload]]:
    """Start both programs, which must already be built. `only` selects kinds of messages."""
    async with AsyncExitStack() as stack:
        workloads = []
        for protocol, kinds in CONSUMER_KINDS.items():
            home = folder / protocol
            driver = await stack.enter_async_context(open_driver(_command(protocol, home), home))
            workloads += [
                KindWorkload(
                    cluster=cluster,
                    driver=driver,
                    recorder=recorder,
                    protocol=protocol,
                    kind=kind,
                    stream=KindStream(client=f"{protocol}-{kind}", ordered=kind in ORDERED_KINDS),
                    long_delays_until_s=0,
                )
                for kind in kinds
                if kind in (only or kinds)
            ]
        for workload in workloads:
            await workload.create()
        async with trio.open_nursery() as nursery:
            for workload in workloads:
                if workload.kind == "transactional":
                    nursery.start_soon(workload.open_producer)
        async with trio.open_nursery() as nursery:
            for workload in workloads:
                nursery.start_soon(workload.open_consumer)
        yield workloads


@asynccontextmanager
async def java_load(
    workloads: list[KindWorkload], client: Client, *, duration_s: float
) -> AsyncIterator[trio.Event]:
    """Run the workloads for about `duration_s`. Set the yielded event to stop the producers.

    Leaving the block waits for the last deliveries. The checkers report those that are missing.
    """
    stopped = trio.Event()
    async with trio.open_nursery() as consumers:
        async with trio.open_nursery() as producers:
            for workload in workloads:
                workload.long_delays_until_s = trio.current_time() + duration_s - DELAYS_S[-1]
                consumers.start_soon(workload.receive)
                producers.start_soon(workload.produce, stopped)
            yield stopped
            stopped.set()
        with trio.move_on_after(DRAIN_TIMEOUT_S):
            for workload in workloads:
                while workload.stream.undelivered:
                    await trio.sleep(RETRY_DELAY_S)
                    await workload.collect_dead_and_expired(client)
        consumers.cancel_scope.cancel()
