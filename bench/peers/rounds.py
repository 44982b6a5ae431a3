"""Runs the rounds. In each round, every system is measured in turn on a new cluster.

Only one system runs at a time, because idle systems still use page cache and CPU time (a few per
cent of a core for each Erlang node or JVM). The machine's speed drifts from minute to minute. This
affects all systems in a round about equally, so ratios are computed within a round.

Each cluster is warmed up first, so that a JVM can compile its hot code. Each measurement also
starts with an extra 10% of messages, which are not counted. A short trial run in the first round
determines the number of messages, and later rounds use the same number.
"""

import json
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio
from attrs import define, field, frozen

from bench.errors import LoadFailed, PeerMissing
from bench.measure import Usage, rss_mb, sample_usage, start_sample, usage_between
from bench.peers.peer import Peer, RunningCluster
from bench.peers.rows import Row, describe_system, problem_row
from bench.peers.workloads import Workload, e2e_args, send_args
from bench.report import print_progress
from toolchain.children import ChildFailed

WARM_UP_S = 10.0
"""The warm-up time for each new cluster. The warm-up keeps 64 messages of 1 KiB in flight."""

WARM_UP_MESSAGES = 5_000
"""The number of messages per generator run during the warm-up."""

SEQUENTIAL_WARM_UP_MESSAGES = 1_000
"""The number of messages per generator run during the sequential part of the warm-up."""

WARM_UP_ATTEMPTS_MAX = 10
"""The maximum number of warm-up attempts. RocketMQ rejects requests that have been queued for 200
ms, as often happens during JIT compilation on a slow machine. A rejection restarts the warm-up.
"""

BACKLOG_BATCHES_IN_FLIGHT = 5
"""The number of batches in flight when writing the backlog for the `drain` workload.

With hundreds in flight, batches are queued for so long that RocketMQ rejects them.
"""

MESSAGE_COUNT_MAX = 2_000_000
"""The message limit per measurement, so that a fast machine does not fill its disk. The limit
corresponds to 2 GB on each node.
"""

LOAD_TIMEOUT_S = 180.0
"""The time limit for one generator run. It is sixty times the intended duration."""

RESPONSE_TIMEOUT_S = 60
"""The generator fails if it receives no response for this long."""


SAMPLE_INTERVAL_S = 0.1
"""The interval at which CPU time is sampled during a workload. Each sample takes 0.2 ms."""

ATTEMPTS_MAX = 2
RETRY_DELAY_S = 2.0
"""The pause before the second attempt, which is long enough for a few elections."""


@frozen(kw_only=True)
class Plan:
    """The systems, workloads and parameters of a benchmark run."""

    rounds: int
    peers: Sequence[Peer]
    workloads: Sequence[Workload]
    scale: float
    seconds: float
    """The target duration of a measurement that has no fixed message count."""
    generator: Path
    all_topics: bool = False
    """Whether to ignore each system's `topics_max`."""
    scratch: Path
    """The directory for the data of all systems, so that they use the same file system."""


@define(eq=False)
class Rounds:
    """One benchmark run. `write` is called with each row as soon as it is available."""

    plan: Plan
    write: Callable[[Row], None]
    _counts: dict[tuple[str, str], int] = field(factory=dict, init=False)

    async def run(self) -> None:
        """Run all rounds. If a system is missing or fails, write a row with the reason."""
        peers = [peer for peer in self.plan.peers if await self._try_prepare(peer)]
        for number in range(1, self.plan.rounds + 1):
            for peer in peers:
                print_progress(f"round {number} of {self.plan.rounds}: {peer.name}")
                scratch = Path(tempfile.mkdtemp(prefix="bench-peers-", dir=self.plan.scratch))
                try:
                    await self._run_cluster(peer, number, scratch)
                except ChildFailed as error:
                    self.write(problem_row(peer, "failed", str(error)) | {"round": number})
                finally:
                    shutil.rmtree(scratch, ignore_errors=True)

    async def _try_prepare(self, peer: Peer) -> bool:
        try:
            await peer.prepare()
        except PeerMissing as error:
            self.write(problem_row(peer, "skipped", str(error)))
            return False
        return True

    async def _run_cluster(self, peer: Peer, number: int, scratch: Path) -> None:
        start_s = trio.current_time()
        async with peer.running(scratch) as running:
            common_fields = {
                "round": number,
                **describe_system(peer, running),
                "start_s": round(trio.current_time() - start_s, 1),
            }
            cluster = _Cluster(plan=self.plan, peer=peer, running=running, counts=self._counts)
            await cluster.warm_up()
            for workload in self.plan.workloads:
                if running.one_producer_only and (
                    workload.kind != "send" or workload.connections > 1
                ):
                    continue
                start_s = trio.current_time()
                common_fields |= {"workload": workload.name, "title": workload.title}
                row = common_fields | await _measure_with_retry(cluster, workload)
                row["took_s"] = round(trio.current_time() - start_s, 1)
                self.write(row)
                print_progress(f"  {workload.title}: {_summarise(row)} ({row['took_s']:.0f} s)")


@define(eq=False)
class _Cluster:
    """Runs the workloads against one new cluster."""

    plan: Plan
    peer: Peer
    running: RunningCluster
    counts: dict[tuple[str, str], int]
    """The message counts, keyed by system and workload. All rounds use the same counts."""

    async def warm_up(self) -> None:
        sequential = Workload(name="cold", title="")
        args = send_args(
            sequential, topic="WarmUp", topics=1, count=SEQUENTIAL_WARM_UP_MESSAGES, warm=0
        )
        try:
            for _ in range(0, self.running.sequential_warm_up_sends, SEQUENTIAL_WARM_UP_MESSAGES):
                await self._run_generator(args)
        except LoadFailed as error:
            # The next phase retries, and fails if the problem persists.
            print_progress(f"  warm-up: {error}")
        workload = Workload(name="warm-up", title="", in_flight=64)
        args = send_args(workload, topic="WarmUp", topics=1, count=WARM_UP_MESSAGES, warm=0)
        start_s, attempts_left = trio.current_time(), WARM_UP_ATTEMPTS_MAX
        while trio.current_time() - start_s < WARM_UP_S * min(1.0, self.plan.scale):
            try:
                await self._run_generator(args)
            except LoadFailed as error:
                attempts_left -= 1
                if not attempts_left:
                    raise ChildFailed(f"the warm-up of {self.peer.name} failed: {error}") from error
                start_s = trio.current_time()

    async def measure(self, workload: Workload) -> Row:
        match workload.kind:
            case "send":
                return await self._send(workload)
            case "drain":
                return await self._drain(workload)
            case "e2e":
                seconds = max(1.0, workload.seconds * self.plan.scale)
                args = e2e_args(workload, topic=_topic(workload), seconds=seconds)
                return await self._run_and_measure(args)
            case "gap":
                return await self._gap(workload)

    async def _send(self, workload: Workload) -> Row:
        topics = workload.topics
        if not self.plan.all_topics:
            topics = min(topics, self.peer.topics_max)
        topic = _topic(workload)
        if topics > 1:
            prepare_args = ["prepare", "--topic", topic, "--topics", str(topics)]
            await self._run_generator(prepare_args)
        key = (self.peer.name, workload.name)
        if key not in self.counts:
            args = send_args(workload, topic=topic, topics=topics, count=workload.probe, warm=0)
            rate = (await self._run_generator(args))["per_s"]
            target_count = int(rate * self.plan.seconds * self.plan.scale)
            self.counts[key] = min(MESSAGE_COUNT_MAX, max(workload.probe // 3, target_count))
        count = self.counts[key]
        warm = count // 10
        args = send_args(workload, topic=topic, topics=topics, count=count, warm=warm)
        row = await self._run_and_measure(args)
        return row | {"topics": topics} if workload.topics > 1 else row

    async def _drain(self, workload: Workload) -> Row:
        count = max(1_000, int(workload.count * self.plan.scale))
        topic = _topic(workload)
        fill = Workload(name="fill", title="", in_flight=256)
        if self.peer.batches:
            fill = Workload(name="fill", title="", in_flight=BACKLOG_BATCHES_IN_FLIGHT, batch=32)
            count -= count % fill.batch
        await self._run_generator(send_args(fill, topic=topic, topics=1, count=count, warm=0))
        return await self._run_and_measure(["drain", "--topic", topic, "--count", str(count)])

    async def _gap(self, workload: Workload) -> Row:
        topic = _topic(workload)
        await self._run_generator(["prepare", "--topic", topic])
        leader = await self.running.find_leader(topic)
        others = [address for address in self.running.pids if address != leader]
        args = ["gap", "--topic", topic, "--in-flight", str(workload.in_flight)]
        seconds = workload.seconds + self.running.leader_kill_extra_s
        args += ["--seconds", f"{seconds:g}"]
        command = self._command(args, ",".join([leader, *others]))
        pipe = subprocess.PIPE
        load = await trio.lowlevel.open_process(command, stdout=pipe, stderr=pipe)
        try:
            with trio.move_on_after(LOAD_TIMEOUT_S):
                stderr = await _read_until_ready(load)
                if b"ready" in stderr:
                    await self.running.kill(leader)
                row = _parse_result(await _read_all(load), stderr)
                return row | {"gap_ended": row["gap_ms"] < (seconds - 1) * 1_000}
            raise LoadFailed(f"the load generator timed out after {LOAD_TIMEOUT_S:g} s")
        finally:
            # The wait is bounded, because the process is killed first.
            with trio.CancelScope(shield=True):
                load.kill()
                await load.wait()

    async def _run_and_measure(self, args: list[str]) -> Row:
        """Run the generator, and return its results together with the CPU and memory usage.

        The usage figures exclude connection setup, topic creation and the warm-up.
        """
        samples = [self._sample_usage()]

        async def sample() -> None:
            with suppress(ChildFailed):  # The generator reports the same failure.
                while True:
                    await trio.sleep(SAMPLE_INTERVAL_S)
                    samples.append(self._sample_usage())

        async with _in_background(sample):
            row = await self._run_generator(args)
            samples.append(self._sample_usage())
        usage = usage_between(
            start_sample(samples, seconds=row["seconds"]), samples[-1], load_s=row["client_cpu_s"]
        )
        per_message = 1e6 / (row["per_s"] * usage.seconds)
        row["server_us"] = usage.server_cpu_s * per_message
        row["client_us"] = row["client_cpu_s"] * 1e6 / row["count"]
        row["rss_mb"] = max(rss_mb(pid) for pid in self.running.pids.values())
        row["foreign_cpu"] = usage.background_cpu_share
        return row

    def _sample_usage(self) -> Usage:
        try:
            return sample_usage(self.running.pids.values())
        except OSError as error:
            raise ChildFailed(f"{self.peer.name}: a server has exited: {error}") from error

    async def _run_generator(self, args: list[str]) -> Row:
        command = self._command(args, await self.running.find_client_address())
        with trio.move_on_after(LOAD_TIMEOUT_S):
            process = await trio.run_process(
                command, capture_stdout=True, capture_stderr=True, check=False
            )
            return _parse_result(process.stdout, process.stderr)
        raise LoadFailed(f"the load generator timed out after {LOAD_TIMEOUT_S:g} s")

    def _command(self, args: list[str], addresses: str) -> list[str]:
        named_addresses = ",".join(
            f"{name}={address}" for address, name in self.running.names.items()
        )
        command = [str(self.plan.generator), *args, "--dialect", self.peer.dialect]
        command += [
            "--address",
            addresses,
            "--addresses",
            named_addresses,
            "--timeout",
            str(RESPONSE_TIMEOUT_S),
        ]
        return command


@asynccontextmanager
async def _in_background(fn: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Run a background task for the duration of the block.

    A LoadFailed or ChildFailed from the block propagates without being wrapped in an exception
    group.
    """
    failure: LoadFailed | ChildFailed | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fn)
        try:
            yield
        except (LoadFailed, ChildFailed) as error:
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def _measure_with_retry(cluster: _Cluster, workload: Workload) -> Row:
    """Measure a workload. A failure may be due to a leader change, so retry once.

    The row's `tries` field records the number of attempts.
    """
    for tries in range(1, ATTEMPTS_MAX + 1):
        try:
            return await cluster.measure(workload) | {"tries": tries}
        except (LoadFailed, ChildFailed) as error:
            failure = str(error)
            print_progress(f"  {workload.title}: {failure}")
            await trio.sleep(RETRY_DELAY_S)
    return {"failed": failure, "tries": ATTEMPTS_MAX}


def _topic(workload: Workload) -> str:
    return "Bench-" + workload.name


async def _read_until_ready(load: trio.Process) -> bytes:
    assert load.stderr is not None, "stderr is a pipe"
    output = b""
    while b"ready" not in output:
        chunk = await load.stderr.receive_some()
        if not chunk:
            break
        output += chunk
    return output


async def _read_all(load: trio.Process) -> bytes:
    assert load.stdout is not None, "stdout is a pipe"
    return b"".join([part async for part in load.stdout])


def _parse_result(stdout: bytes, stderr: bytes) -> Row:
    try:
        row: Row = json.loads(stdout)
    except ValueError:
        raise LoadFailed(stderr.decode(errors="replace").strip()[-600:] or "no output") from None
    return row


def _summarise(row: Row) -> str:
    if "failed" in row:
        return f"failed: {row['failed']}"
    if "gap_ms" in row:
        return f"{row['gap_ms']:.0f} ms"
    return (
        f"{row['per_s']:,.0f}/s, p50 {row['p50_ms']:.2f} ms, "
        f"server CPU {row['server_us']:.0f} µs, background CPU {row['foreign_cpu']:.0%}"
    )
