"""Tests Apache's producers with write-only names and no stable address while a member is killed.

The killed member is first the leader, and then the follower at the write-only name. It stays down
until the producer has finished. docs/reference/write-only-names.md describes the expected failures.
"""

import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio
from attrs import define
from programs import HERE, Program
from scenario import CONSUME_TIMEOUT_S, END_TIMEOUT_S, Result, Scenario

from dledger_py.cluster.local import LocalCluster

SCENARIO = "write-only-names"
QUEUES = 4
MESSAGES = 90
LIMIT_S = 90
INTERVAL_MS = 20
"""A send interval that is long enough for the member to die between the first and the last send."""

RETRIES_SAME_NAME = frozenset({"go"})
"""Go 2.1.2 retries at the next queue, whatever its broker is (`producer/producer.go:331`)."""

RETRIED_MODES = ("sync", "async", "transaction")
"""Java does not retry one-way sends and sends with a selector."""

IN_FLIGHT_PER_MODE = 1
"""If another thread reconnects first, a Java send that is in flight waits until its timeout."""


async def run(programs: Sequence[Program], folder: Path) -> list[Result]:
    """Run every client against one cluster."""
    cluster = LocalCluster(
        folder / f"cluster-{SCENARIO}", namesrv_settings={"write_only_names": "true"}
    )
    results = []
    async with cluster.running():
        for program in programs:
            for victim in ("leader", "follower"):
                name = f"{SCENARIO}-{victim}"
                run_folder = folder / f"{program.name}-{name}"
                async with _killer(cluster, victim) as kill:
                    results.append(await _producer(program, name, cluster, run_folder, kill).run())
                if program.name.startswith("java"):
                    async with _killer(cluster, victim) as kill:
                        results.append(await _send_modes(program, name, cluster, run_folder, kill))
    return results


@asynccontextmanager
async def _killer(
    cluster: LocalCluster, victim: str
) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Yield a function that kills the victim, and start the victim again after the block."""
    with trio.fail_after(LIMIT_S):
        while True:
            await cluster.wait_leader()
            (group,) = (await cluster.admin().cluster_info()).broker_addr_table.values()
            if 0 in group.members and len(group.members) == len(cluster.members):
                break
            await trio.sleep(0.1)
    address = group.members[sorted(group.members)[0 if victim == "leader" else 1]]
    node = next(node for node, member in cluster.members.items() if member.address == address)
    yield partial(cluster.kill, node)
    if cluster.members[node].state != "running":
        await cluster.start(node)


def _producer(
    program: Program,
    name: str,
    cluster: LocalCluster,
    folder: Path,
    kill: Callable[[], Awaitable[None]],
) -> Scenario:
    return _ProducerScenario(
        program=program,
        name=name,
        namesrv=cluster.namesrv_address,
        folder=folder,
        count=MESSAGES,
        interval_ms=INTERVAL_MS,
        limit_s=LIMIT_S,
        disturb=kill,
    )


@define
class _ProducerScenario(Scenario):
    """A scenario whose consumer starts last, because write-only names do not help consumers."""

    async def _play(self) -> None:
        topic = f"interop-{self.program.name}-{self.name}"
        await self.access.admin(self.namesrv).update_topic(
            topic, cluster="DefaultCluster", read_queues=QUEUES, write_queues=QUEUES
        )
        await self._wait_route(topic)
        async with self._started("producer", topic) as producer:
            await self._wait(lambda: len(self.history.acked) >= self.count // 3, producer)
            assert self.disturb is not None
            await self.disturb()
            await producer.wait_end(self.limit_s + END_TIMEOUT_S)
        async with self._started("consumer", topic) as consumer:
            with trio.move_on_after(CONSUME_TIMEOUT_S):
                await self._wait(lambda: not self.history.missing, consumer)

    def _problems(self, *, failures_allowed: bool) -> list[str]:
        return super()._problems(failures_allowed=self.program.name in RETRIES_SAME_NAME)


async def _send_modes(
    program: Program,
    name: str,
    cluster: LocalCluster,
    folder: Path,
    kill: Callable[[], Awaitable[None]],
) -> Result:
    """Check in each Java send mode that no retried send fails and no key changes its queue."""
    started_at = time.monotonic()
    topic = f"modes-{program.name}-{name}"
    await cluster.admin().update_topic(
        topic, cluster="DefaultCluster", read_queues=QUEUES, write_queues=QUEUES
    )
    *java, _main_class = program.command(folder)
    command = [*java, str(HERE / "java" / "SendModes.java"), cluster.namesrv_address, topic]
    output = b""
    with (folder / "modes.log").open("wb") as stderr, trio.move_on_after(LIMIT_S):
        async with trio.open_nursery() as nursery:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
            start = partial(trio.run_process, [*command, str(QUEUES)], check=False, **pipes)
            process = await nursery.start(start)
            async for chunk in process.stdout:
                output += chunk
                if output.endswith(b"ready\n"):
                    await kill()
                    await process.stdin.send_all(b"\n")
    lines = [line.split() for line in output.decode().partition("ready\n")[2].splitlines()]
    failed = {mode: int(count) for mode, _, count, _ in sorted(lines)}
    print(f"{program.name}: {name}: failed sends by mode: {failed}", flush=True)
    problems = [f"{mode}: {moved} keys moved" for mode, _, _, moved in lines if moved != "0"]
    problems += [
        f"{mode}: {failed.get(mode, 'all')} sends failed; see {folder / 'modes.log'}"
        for mode in RETRIED_MODES
        if mode not in failed or failed[mode] > IN_FLIGHT_PER_MODE
    ]
    return Result(
        client=program.name,
        scenario=f"{name}, send modes",
        history=None,
        duration_s=time.monotonic() - started_at,
        problems=tuple(problems),
    )
