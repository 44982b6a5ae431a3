"""Apache's Java consumers receive what was archived while they were stopped, in every queue."""

from pathlib import Path

import pytest

from tests.archive.java_consumers import PROTOCOLS
from tests.archive.scene import QUEUES, Scene, open_scene

UNTIL_CONSUMED = "+reserve.time=336,+reserve.mode=consumed"


async def consume_one_job_and_stop(scene: Scene) -> None:
    await scene.create("Jobs", "broker-a", UNTIL_CONSUMED)
    await scene.send("broker-a", "Jobs", 0, b"first")
    for protocol in PROTOCOLS:
        consumer = await scene.java.start(protocol, f"jobs-{protocol}", "Jobs")
        await consumer.wait_for([b"first"])
        await consumer.stop()


@pytest.mark.parametrize("stable_address", [False, True])
async def test_stopped_groups_receive_40_of_40_and_new_groups_no_history(
    tmp_path: Path, stable_address: bool
) -> None:
    async with open_scene(tmp_path, stable_address=stable_address) as scene:
        await consume_one_job_and_stop(scene)
        jobs = await scene.send_and_archive("job", "broker-a")
        new = [
            await scene.java.start(protocol, f"new-{protocol}", "Jobs") for protocol in PROTOCOLS
        ]
        await scene.wait_subscribed(new)
        for protocol in PROTOCOLS:
            consumer = await scene.java.start(protocol, f"jobs-{protocol}", "Jobs")
            await consumer.wait_for(jobs)

        later = [f"later {queue}".encode() for queue in range(QUEUES)]
        for queue, body in enumerate(later):
            await scene.send("broker-a", "Jobs", queue, body)
        for consumer in new:
            await consumer.wait_for(later)
            # As in RocketMQ, a pop that starts at the end receives each queue's last message.
            assert set(await consumer.received(jobs)) <= set(jobs[-QUEUES:])


async def test_stopped_groups_receive_40_of_40_from_an_added_broker_group(tmp_path: Path) -> None:
    async with open_scene(tmp_path, nodes=1, groups=2) as scene:
        await consume_one_job_and_stop(scene)
        await scene.create("Jobs", "broker-b", UNTIL_CONSUMED)
        jobs = await scene.send_and_archive("job", "broker-b")

        for protocol in PROTOCOLS:
            consumer = await scene.java.start(protocol, f"jobs-{protocol}", "Jobs")
            await consumer.wait_for(jobs)
