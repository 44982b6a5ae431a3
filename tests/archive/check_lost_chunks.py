"""Apache's Java consumers wait at a lost chunk, and continue when it has been given up."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from dledger_py.archive.s3_store import open_bucket
from dledger_py.archive.settings import ArchiveSettings
from tests.archive.small_cluster import open_scene
from tests.migration.apache.application import JavaError, eventually, label_of
from toolchain.seaweed import open_seaweed


@pytest.mark.parametrize("fault", ["damaged files", "missing object"])
async def test_java_consumers_continue_after_a_chunk_is_given_up(fault: str, tmp_path: Path):
    async with AsyncExitStack() as stack:
        seaweed = None
        if fault == "missing object":
            seaweed = await stack.enter_async_context(open_seaweed(tmp_path / "seaweed"))
        scene = await stack.enter_async_context(open_scene(tmp_path, seaweed))
        java, admin = scene.java, scene.cluster.admin()
        await scene.send("Orders", 0)
        await scene.push_out_of_the_log()
        await scene.send("Orders", 0)
        await scene.create("Empty")
        await java.pop("billing", "Empty", count=1, invisible_ms=60_000)  # It creates the group.
        await java.commit("billing", "Orders", 0, 0)
        if seaweed:
            settings, group = ArchiveSettings(**seaweed.settings), scene.cluster.broker_name
            bucket = open_bucket(
                settings, cluster=f"DefaultCluster/{group}", group=group, environ={}
            )
            for stored in await trio.to_thread.run_sync(bucket.list):
                await trio.to_thread.run_sync(bucket.delete, stored.name)
        else:

            async def is_copied() -> bool:
                return len(scene.local_chunks()) == len(scene.cluster.members)

            await eventually(is_copied, "every member to have the chunk")
            for path in scene.local_chunks():
                path.write_bytes(b"damage" + path.read_bytes()[6:])

        await java.call("subscribe", group="billing", topic="Orders", tags="*", mode="pull")
        with pytest.raises(JavaError, match="unreadableChunks"):
            await java.pop("workers", "Orders", count=32, invisible_ms=60_000)
        (chunk,) = await eventually(admin.unreadable_chunks, "the chunk to be listed")
        assert [] == await java.call("received", start=0)
        loss = await admin.give_up_chunk(chunk.broker_name, chunk.chunk, lost_messages_max=10)

        expected = [label for _, label, _ in scene.sent["Orders", 0][loss.lost_messages :]]
        popped: list[str] = []

        async def has_received_the_rest() -> bool:
            popped.extend(map(label_of, await pop()))
            batches = await java.call("received", start=0)
            pulled = [label_of(found) for batch in batches for found in batch["messages"]]
            return expected == popped and sorted(expected) == sorted(pulled)

        async def pop() -> list:
            return await java.pop("workers", "Orders", count=32, invisible_ms=300_000)

        async def is_healthy() -> bool:
            return not (await admin.health()).findings

        assert (10 if seaweed else 6) == loss.lost_messages == loss.unread["billing"]
        await eventually(has_received_the_rest, "both groups to continue")
        await eventually(is_healthy, "the cluster to be healthy")
