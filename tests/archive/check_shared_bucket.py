"""Copies and backups of a real broker share a real bucket with the original, without harm."""

import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from subprocess import CompletedProcess

import pytest
import trio
from attrs import define

from dledger_py.archive import s3_store
from dledger_py.archive.object_store import ObjectExists
from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.broker.archive.bucket import parse_object_name
from dledger_py.broker.archive.merging import CHUNKS_MIN
from dledger_py.client import Client, connect
from dledger_py.client.errors import ClientError
from dledger_py.cluster.local import LocalCluster
from tests.migration.apache.application import eventually
from toolchain.seaweed import Seaweed

SEGMENT_BYTES = 64 * 1024
SETTINGS = {
    "retention_bytes": str(2 * SEGMENT_BYTES),
    "keep_unfinished": "false",
    "ledger.segment_size_bytes": str(SEGMENT_BYTES),
}


@define(eq=False)
class Shop:
    """A single broker with a topic that is kept forever."""

    cluster: LocalCluster
    client: Client

    async def create_topics(self) -> None:
        for topic, attributes in (("Clicks", ""), ("Orders", "+reserve.mode=forever")):

            async def attempt(topic: str = topic, attributes: str = attributes) -> bool:
                with suppress(ClientError):  # The group may have no leader yet.
                    await self.cluster.admin().update_topic(
                        topic, read_queues=1, write_queues=1, attributes=attributes
                    )
                    return bool(await self.cluster.admin().topic_route(topic))
                return False

            await eventually(attempt, f"the topic {topic}")

    async def archive(self, *orders: str) -> None:
        """Send orders, and wait until the log has been trimmed beyond them."""
        for order in orders:
            await self.client.send("Orders", order)
        end = await self.client.max_offset("Clicks", 0)

        async def is_trimmed() -> bool:
            for _ in range(16):
                await self.client.send("Clicks", bytes(3000))
            return await self.client.min_offset("Clicks", 0) > end

        await eventually(is_trimmed, "the log to be trimmed")

    async def archive_until(self, condition: Callable[[], object]) -> None:
        """Create small chunks, which the broker merges."""
        for _ in range(8 * CHUNKS_MIN):
            await self.archive("filler")
            if await trio.to_thread.run_sync(condition):
                return
        raise AssertionError("the condition was not met")

    async def orders(self) -> list[str]:
        orders, offset = [], 0
        while offset < await self.client.max_offset("Orders", 0):
            result = await self.client.pull("Orders", 0, offset)
            orders += [message.text for message in result.messages]
            offset = result.next_offset
        return [order for order in orders if order != "filler"]

    def has_logged(self, key: str) -> bool:
        return key in self.cluster.layout.log_path("n0").read_text()

    @property
    def data(self) -> Path:
        return self.cluster.layout.data_path("n0")


@asynccontextmanager
async def open_shop(
    folder: Path, seaweed: Seaweed, keep_unused_s: int = 3600, group: str = "broker-a"
) -> AsyncIterator[Shop]:
    bucket = seaweed.settings | {"keep_unused_s": str(keep_unused_s)}
    settings = SETTINGS | {f"archive.{name}": value for name, value in bucket.items()}
    cluster = LocalCluster(folder, nodes=1, broker_name=group, settings=settings)
    async with cluster.running(), connect(cluster.namesrv_address) as client:
        await cluster.wait_leader()
        shop = Shop(cluster, client)
        await shop.create_topics()
        yield shop


async def log(*arguments: object) -> CompletedProcess[bytes]:
    command = [sys.executable, "-m", "dledger_py.cli", "log", *map(str, arguments)]
    return await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)


async def restore(backup: Path, folder: Path, *options: str) -> CompletedProcess[bytes]:
    return await log("restore", backup, folder / "n0", "--member=n0", "--members=n0", *options)


def objects(seaweed: Seaweed) -> set[str]:
    settings = ArchiveSettings(**seaweed.settings)
    bucket = open_bucket(settings, cluster="DefaultCluster/broker-a", group="broker-a", environ={})
    return {item.name for item in bucket.list() if parse_object_name(item.name)}


async def test_the_server_refuses_to_replace_an_object(
    seaweed: Seaweed, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, is_stored = seaweed.open("broker-a"), s3_store.is_stored
    store.put("a", [b"first"])
    # Each upload skips the first look, as if the object had appeared just afterwards.
    looks = iter([lambda *_: False, is_stored] * 2)
    monkeypatch.setattr(s3_store, "is_stored", lambda *arguments: next(looks)(*arguments))

    store.put("a", [b"first"])
    with pytest.raises(ObjectExists):
        store.put("a", [b"other"])
    assert store.read("a", 0, 5) == b"first"


async def test_a_copy_at_the_same_address_does_not_harm_the_original(
    seaweed: Seaweed, tmp_path: Path
) -> None:
    orders = [f"order {number}" for number in range(20)]
    place = tmp_path / "cluster"  # A cluster uses the same ports again in the same directory.
    async with open_shop(place, seaweed, 1) as original:
        await original.archive(*orders[:10])
        address = original.cluster.members["n0"].address
    shutil.copytree(place, tmp_path / "copy")
    async with open_shop(place, seaweed, 1) as original:
        await original.archive(*orders[10:])

    shutil.move(place, tmp_path / "original")
    shutil.move(tmp_path / "copy", place)
    async with open_shop(place, seaweed, 1) as copy:
        assert copy.cluster.members["n0"].address == address
        await copy.archive("of the copy")
        await copy.archive_until(lambda: copy.has_logged("archive.objects_deleted"))
        assert await copy.orders() == [*orders[:10], "of the copy"]

    async with open_shop(tmp_path / "original", seaweed, 1) as original:
        assert await original.orders() == orders
        await original.archive("last")


async def test_a_backup_can_be_restored_after_its_objects_were_merged(
    seaweed: Seaweed, tmp_path: Path
) -> None:
    orders, backup = [f"order {number}" for number in range(7)], tmp_path / "backup"
    async with open_shop(tmp_path / "original", seaweed) as original:
        for order in orders:
            await original.archive(order)
        assert b"kept at least until" in (await log("backup", original.data, backup)).stdout
        await original.archive_until(lambda: original.has_logged("archive.rewritten"))
        assert (await log("verify", backup)).returncode == 0
        assert (await restore(backup, tmp_path / "restored")).returncode == 0
        names = ("--cluster=DefaultCluster/broker-b", "--group=broker-b")
        assert (await restore(backup, tmp_path / "renamed", *names)).returncode == 0

    async with open_shop(tmp_path / "original", seaweed, 1) as original:
        await original.archive_until(lambda: original.has_logged("archive.objects_deleted"))
        for folder, group in (("restored", "broker-a"), ("renamed", "broker-b")):
            async with open_shop(tmp_path / folder, seaweed, group=group) as restored:
                assert await restored.orders() == orders


async def test_the_objects_that_an_expired_backup_lacks_are_named(
    seaweed: Seaweed, tmp_path: Path
) -> None:
    backup = tmp_path / "backup"
    async with open_shop(tmp_path / "original", seaweed, 1) as original:
        await original.archive("order")
        (name,) = objects(seaweed)
        assert (await log("backup", original.data, backup)).returncode == 0
        await original.archive_until(lambda: name not in objects(seaweed))

    for result in (await log("verify", backup), await restore(backup, tmp_path / "restored")):
        assert result.returncode == 1
        assert name.encode() in result.stdout + result.stderr
    assert (await restore(backup, tmp_path / "restored", "--accept-data-loss")).returncode == 0
