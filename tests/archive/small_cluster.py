"""A cluster of real processes with a small log and a bucket, and the messages that it was sent."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from zlib import crc32

from attrs import define, field

from dledger_py.client.errors import ClientError
from dledger_py.cluster.local import LocalCluster
from tests.migration.apache.application import (
    Application,
    Json,
    eventually,
    label_of,
    message,
    open_application,
)
from toolchain.seaweed import Seaweed

CLIENT_VERSION = "5.5.0"
SEGMENT_BYTES = 128 * 1024
BODY_BYTES = 3000  # The Java client compresses larger bodies.
SETTINGS = {
    "retention_bytes": str(2 * SEGMENT_BYTES),
    "keep_unfinished": "false",
    "ledger.segment_size_bytes": str(SEGMENT_BYTES),
    "ledger.election_timeout_ms": "3000",  # The JVM and the S3 server share the machine.
}


@define(eq=False)
class Scene:
    """A cluster with a small log, the Java client, and what the client has sent."""

    cluster: LocalCluster
    java: Application
    sent: dict[tuple[str, int], list[tuple[int, str, int]]] = field(factory=dict)
    """The offset, label and body CRC of each message, by topic and queue."""

    async def create(self, topic: str, attributes: str = "") -> None:
        async def attempt() -> bool:
            try:  # The group may have no leader yet.
                await self.cluster.admin().update_topic(
                    topic, read_queues=2, write_queues=2, attributes=attributes
                )
                return bool(await self.cluster.admin().topic_route(topic))
            except ClientError:
                return False

        await eventually(attempt, f"the topic {topic}")

    async def send(self, topic: str, queue: int, keys: list[str] | None = None) -> None:
        """Send a batch of ten messages, or of one message for each key."""
        sent = self.sent.setdefault((topic, queue), [])
        messages = []
        for key in keys or [""] * 10:
            label = f"{topic}-{queue}-{len(sent)}"
            body = Random(label).randbytes(BODY_BYTES)
            messages.append(message(topic, label, body, KEYS=key or label))
            sent.append((len(sent), label, crc32(body)))
        await self.java.send(*messages, queue=queue)

    async def fill(self) -> None:
        """Send more than the log may keep, to a topic that has no rule."""
        for _ in range(5 * SEGMENT_BYTES // (10 * BODY_BYTES)):
            await self.send("Clicks", 0)

    async def log_start(self) -> int:
        """Return the first offset of the topic without a rule, which moves with the log's start."""
        return (await self.cluster.admin().topic_status("Clicks"))[0].min_offset

    async def push_out_of_the_log(self) -> None:
        """Wait until the log contains nothing that has been sent so far."""
        end = len(self.sent.get(("Clicks", 0), []))
        await self.fill()
        await self.wait_trimmed_beyond(end)

    async def wait_trimmed_beyond(self, offset: int) -> None:
        async def is_trimmed() -> bool:
            return await self.log_start() > offset

        await eventually(is_trimmed, "the log to be trimmed")

    async def read(self, topic: str, queue: int) -> list[tuple[int, str, int]]:
        """Read a queue from offset 0, retrying while the leader or the archive is unavailable."""
        await self.java.call("heartbeat", topic=topic)
        result = await eventually(lambda: self.java.read(topic, queue), f"a read of {topic}")
        return [describe(found) for found in result["messages"]]

    def logs(self) -> str:
        return "".join(self.cluster.layout.log_path(n).read_text() for n in self.cluster.members)

    def local_chunks(self) -> list[Path]:
        return list(self.cluster.directory.glob("n*/archive/*.chunk"))


def describe(found: Json) -> tuple[int, str, int]:
    return found["offset"], label_of(found), found["body_crc32"]


@asynccontextmanager
async def open_scene(folder: Path, seaweed: Seaweed | None) -> AsyncIterator[Scene]:
    bucket = {f"archive.{k}": value for k, value in seaweed.settings.items()} if seaweed else {}
    async with (
        open_application(CLIENT_VERSION, folder / "java") as java,
        LocalCluster(folder / "cluster", settings=SETTINGS | bucket).running() as cluster,
    ):
        leader = cluster.members[await cluster.wait_leader()]
        await java.connect(cluster.namesrv_address, cluster.broker_name, leader.address)
        scene = Scene(cluster, java)
        await scene.create("Clicks")
        await scene.create("Orders", "+reserve.mode=forever")
        yield scene
