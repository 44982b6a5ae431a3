"""A local cluster of this checkout under load, and the operations that the benchmarks share."""

import json
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import trio
from attrs import frozen

from bench.load import Template, send_all
from bench.measure import rss_mb, sample_usage, start_sample, usage_between
from bench.peers.workloads import build_generator
from bench.runner import Run
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask, tell_masters
from dledger_py.client.credentials import Credentials
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topics import CreateTopic, CreateTopics, TopicConfig, TopicConfigs
from toolchain.children import wait_until

TIMEOUT_S: Final = 600.0
"""The limit for every wait. It is far above the goals, so that a slow result is still reported."""

SAMPLE_INTERVAL_S: Final = 0.02
TOPICS_PER_REQUEST: Final = 500
QUEUES_PER_TOPIC: Final = 4

Row = dict[str, Any]


@asynccontextmanager
async def open_bench(run: Run, **arguments: Any) -> AsyncIterator[Bench]:
    """Run a cluster that has a leader, and remove it afterwards. See `LocalCluster`."""
    arguments = {"flush": run.policies[0], "grace_s": TIMEOUT_S} | arguments
    cluster = LocalCluster(run.new_directory(), **arguments)
    async with cluster.running():
        bench = Bench(cluster)
        try:
            await bench.leader()
            yield bench
        finally:
            with trio.CancelScope(shield=True):
                await bench.on_all_members(cluster.kill)  # A graceful stop would write a snapshot.
    await trio.to_thread.run_sync(shutil.rmtree, cluster.directory)


@frozen
class Bench:
    """A running cluster."""

    cluster: LocalCluster

    @property
    def pids(self) -> Sequence[int]:
        return [member.pid for member in self.cluster.members.values() if member.pid is not None]

    async def leader(self) -> str:
        """Wait for a leader, and return its address."""
        return self.cluster.members[await self.cluster.wait_leader(timeout_s=TIMEOUT_S)].address

    async def leader_pid(self) -> int:
        pid = self.cluster.members[await self.cluster.wait_leader(timeout_s=TIMEOUT_S)].pid
        assert pid is not None, "a leader is running"
        return pid

    def memory_mb(self) -> list[float]:
        """Return the resident memory of each member."""
        return [rss_mb(pid) for pid in self.pids]

    def log_size_bytes(self) -> int:
        """Return the size of the largest log among the members."""
        sizes = dict.fromkeys(self.cluster.members, 0)
        for node in sizes:
            for segment in (self.cluster.directory / node).glob("*.log"):
                with suppress(FileNotFoundError):  # The segment has just been trimmed.
                    sizes[node] += segment.stat().st_size
        return max(sizes.values())

    def pause(self) -> None:
        for node in self.cluster.members:
            self.cluster.pause(node)

    def resume(self) -> None:
        for node in self.cluster.members:
            self.cluster.resume(node)

    async def on_all_members(self, action: Callable[[str], Awaitable[object]]) -> None:
        async with trio.open_nursery() as nursery:
            for node in self.cluster.members:
                nursery.start_soon(action, node)

    async def create_topic(self, topic: str, *, queues: int, attributes: str = "") -> None:
        await create_topic(self.cluster.admin(), await self.leader(), topic, queues, attributes)

    async def create_topics(self, prefix: str, count: int) -> None:
        """Create topics in batches, because each request makes brokers re-register all topics."""
        queues = QUEUES_PER_TOPIC
        for first in range(0, count, TOPICS_PER_REQUEST):
            configs = tuple(
                TopicConfig(
                    topic_name=f"{prefix}-{n}", read_queue_nums=queues, write_queue_nums=queues
                )
                for n in range(first, min(count, first + TOPICS_PER_REQUEST))
            )
            body = encode_body(TopicConfigs(topic_config_list=configs))
            await tell_masters(self.cluster.admin(), CreateTopics(), None, None, body)

    async def fill(self, templates: Sequence[Template], count: int, in_flight: int = 256) -> float:
        """Send requests from the templates in rotation, and return the duration in seconds."""
        leader, start_s = await self.leader(), trio.current_time()
        await trio.to_thread.run_sync(send_all, leader, templates, count, in_flight)
        return trio.current_time() - start_s

    async def load(self, kind: str, topic: str, *args: object) -> Row:
        """Run the generator against the leader. See `generate`."""
        return await generate(await self.leader(), kind, topic, *args)

    async def cost(self, topic: str, *args: object, count: int) -> Row:
        """Send to existing topics, and add the CPU time per message to the row as `cost_us`.

        The generator's startup is not included.
        """
        samples = []

        async def sample() -> None:
            while True:
                samples.append(sample_usage(self.pids))
                await trio.sleep(SAMPLE_INTERVAL_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sample)
            args += ("--prepared", "--body-bytes", 1024, "--count", count)
            row = await self.load("send", topic, *args)
            nursery.cancel_scope.cancel()
        samples.append(sample_usage(self.pids))
        usage = usage_between(start_sample(samples, seconds=row["seconds"]), samples[-1], load_s=0)
        return row | {"cost_us": usage.server_cpu_s / usage.seconds * 1e6 / row["per_s"]}


async def generate(
    address: str, kind: str, topic: str, *args: object, credentials: Credentials | None = None
) -> Row:
    """Run the C load generator, and return its results.

    **Raises** CalledProcessError if it fails, or PeerMissing if it cannot be built.
    """
    command = [str(build_generator()), kind, "--dialect", "remoting", "--topic", topic]
    command += ["--address", address, *map(str, args)]
    env: Mapping[str, str] = os.environ
    if credentials:
        command += ["--access-key", credentials.access_key]
        env = {**env, "DLEDGER_SECRET_KEY": credentials.secret_key}
    completed = await trio.run_process(command, capture_stdout=True, capture_stderr=True, env=env)
    row: Row = json.loads(completed.stdout) if completed.stdout.strip() else {}
    return row


async def create_topic(
    admin: Admin, leader: str, topic: str, queues: int, attributes: str = ""
) -> None:
    """Wait until the new broker group has raised its feature level, and create a topic."""
    await wait_feature_level(admin, leader)
    request = CreateTopic(
        topic=topic, read_queue_nums=queues, write_queue_nums=queues, perm=6, attributes=attributes
    )
    await ask(admin, leader, request)


async def wait_feature_level(admin: Admin, leader: str) -> None:
    """Wait until a new broker group uses all of its features."""

    async def is_raised() -> bool:
        levels = (await ask(admin, leader, GetFeatureLevel())).header
        return levels.level == levels.highest

    await wait_until(is_raised, what="raising the feature level", explain=str)
