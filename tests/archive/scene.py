"""A cluster with a small log, and Apache's Java consumers, for the checks of the topic `Jobs`."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from attrs import define

from dledger_py.admin.requests.requester import ask
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import QueryTopicGroups
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.statistics import GroupList
from tests.archive.java_consumers import JavaConsumer, JavaConsumers, open_java_consumers
from tests.migration.apache.application import eventually

SEGMENT_BYTES = 128 * 1024
SETTINGS = {
    "retention_bytes": str(2 * SEGMENT_BYTES),
    "keep_unfinished": "false",
    "ledger.segment_size_bytes": str(SEGMENT_BYTES),
    "ledger.election_timeout_ms": "3000",  # Two JVMs share the machine.
}
QUEUES = 4


@define(eq=False)
class Scene:
    cluster: LocalCluster
    java: JavaConsumers

    async def create(self, topic: str, broker: str, attributes: str = "") -> None:
        async def attempt() -> bool:
            admin = self.cluster.admin()
            try:  # The group may have no leader yet.
                await admin.update_topic(
                    topic,
                    read_queues=QUEUES,
                    write_queues=QUEUES,
                    attributes=attributes,
                    broker_address=await self.address_of(broker),
                )
            except ClientError:
                return False
            return True

        await eventually(attempt, f"the topic {topic}")

    async def address_of(self, broker: str) -> str:
        return (await self.cluster.admin().cluster_info()).broker_addr_table[broker].broker_addrs[0]

    async def send(self, broker: str, topic: str, queue: int, body: bytes) -> int:
        request = SendMessage(producer_group="shop", topic=topic, queue_id=queue)
        host, port = (await self.address_of(broker)).split(":")
        async with open_connection(host, int(port)) as connection:
            return (await connection.call(request, body, timeout_s=30)).header.queue_offset

    async def wait_subscribed(self, consumers: Sequence[JavaConsumer]) -> None:
        async def have_subscribed() -> bool:
            address = await self.address_of("broker-a")
            reply = await ask(self.cluster.admin(), address, QueryTopicGroups(topic="Jobs"))
            groups = decode_body(GroupList, reply.body).subscribed_ms or {}
            return all(consumer.group in groups for consumer in consumers)

        await eventually(have_subscribed, "the subscriptions")

    async def send_and_archive(self, label: str, broker: str) -> list[bytes]:
        """Send 40 jobs, and wait until they have left the log."""
        bodies = [f"{label} {number}".encode() for number in range(40)]
        filler = f"Clicks-{broker}"
        await self.create(filler, broker)
        for number, body in enumerate(bodies):
            await self.send(broker, "Jobs", number % QUEUES, body)
        last = await self.send(broker, filler, 0, b"last")

        async def is_trimmed() -> bool:
            for _ in range(20):
                await self.send(broker, filler, 0, bytes(3000))
            return (await self.cluster.admin().topic_status(filler))[0].min_offset > last

        await eventually(is_trimmed, "the log to be trimmed")
        return bodies


@asynccontextmanager
async def open_scene(folder: Path, **options) -> AsyncIterator[Scene]:
    async with (
        LocalCluster(folder / "cluster", settings=SETTINGS, **options).running() as cluster,
        open_java_consumers(
            folder / "java", namesrv=cluster.namesrv_address, grpc=cluster.grpc_endpoints
        ) as java,
    ):
        await cluster.wait_leaders()
        yield Scene(cluster, java)
