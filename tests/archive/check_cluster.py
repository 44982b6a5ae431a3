"""Apache's Java client reads archived messages from a real cluster, also after an outage."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from tests.archive.small_cluster import describe, open_scene
from tests.migration.apache.application import (
    JavaError,
    eventually,
)
from toolchain.seaweed import open_seaweed

TRIMS = 5


@pytest.mark.parametrize("place", ["folder", "bucket"])
async def test_java_reads_from_the_first_offset_after_many_trims(
    place: str, tmp_path: Path
) -> None:
    async with AsyncExitStack() as stack:
        seaweed = None
        if place == "bucket":
            seaweed = await stack.enter_async_context(open_seaweed(tmp_path / "seaweed"))
        scene = await stack.enter_async_context(open_scene(tmp_path, seaweed))
        for _ in range(TRIMS):
            for queue in (0, 1, 0, 0, 0):
                await scene.send("Orders", queue)
            await scene.push_out_of_the_log()
        await scene.send("Orders", 0)

        assert await scene.read("Orders", 0) == scene.sent["Orders", 0]
        found = await scene.java.call("query", topic="Orders", key="Orders-1-3")
        assert [describe(item) for item in found] == [scene.sent["Orders", 1][3]]
        assert bool(scene.local_chunks()) == (place == "folder")

        await scene.cluster.wait_leader(other_than=await scene.cluster.kill_leader())
        for queue in (0, 1):
            assert await scene.read("Orders", queue) == scene.sent["Orders", queue]


async def test_java_reads_the_newest_message_of_each_key(tmp_path: Path) -> None:
    async with open_scene(tmp_path, None) as scene:
        await scene.create("State", "+cleanup.policy=COMPACTION")
        rounds = [["a", "b", "c", "a", "d"], ["b", "e", "b"], ["a", "f", "e"]]
        for keys in rounds:
            await scene.send("State", 0, keys)
            await scene.push_out_of_the_log()
        keys = [key for keys in rounds for key in keys]
        newest = sorted(dict(zip(keys, scene.sent["State", 0], strict=True)).values())

        async def is_compacted() -> bool:
            found = await scene.read("State", 0)
            assert set(newest) <= set(found) <= set(scene.sent["State", 0])
            return found == newest

        await eventually(is_compacted, "compaction")


async def test_an_outage_delays_trimming_and_loses_nothing(tmp_path: Path) -> None:
    async with (
        open_seaweed(tmp_path / "seaweed") as seaweed,
        open_scene(tmp_path, seaweed) as scene,
    ):
        await scene.send("Orders", 0)
        await scene.push_out_of_the_log()
        await seaweed.kill()
        await scene.send("Orders", 0)
        clicks_before = len(scene.sent["Clicks", 0])
        await scene.fill()

        async def is_reported() -> bool:
            return "cannot write s3://" in await trio.to_thread.run_sync(scene.logs)

        await eventually(is_reported, "a failed upload to be logged")
        assert await scene.log_start() <= clicks_before
        with pytest.raises(JavaError):
            await scene.java.read("Orders", 0)
        await scene.send("Orders", 0)

        await seaweed.start()
        await scene.wait_trimmed_beyond(clicks_before)
        assert await scene.read("Orders", 0) == scene.sent["Orders", 0]
        assert "PRIVATE" not in scene.logs()
