"""Builds and controls the Java program that runs a load. `src/Driver.java` defines the commands."""

import hashlib
import json
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import trio
from attrs import define, field

from bench.errors import LoadFailed
from bench.measure import FIXED_COMPILER_THREADS
from bench.peers.java.loads import JavaLoad, Library
from bench.peers.maven import fetch_jars
from bench.peers.peer import require_tool
from dledger_py.cluster.servers import log_tail
from toolchain.children import run_tool

SOURCES: Final = Path(__file__).resolve().parent / "src"
SHARED_CLASSES: Final = ("Burst", "Client", "Driver", "Mode")

JVM_OPTIONS: Final = (
    "-Xms512m", "-Xmx1g", "-XX:+UseParallelGC", "-XX:TieredStopAtLevel=1", FIXED_COMPILER_THREADS,
)  # fmt: skip
"""The client uses only the quick JIT compiler, so that it reaches a constant speed in seconds."""

COMPILE_TIMEOUT_S: Final = 120.0

RESPONSE_TIMEOUT_S: Final = 120.0
"""The time limit for starting the program, and for a burst in addition to its sending time."""


async def build(library: Library, cache: Path) -> str:
    """Fetch the library and compile its program if necessary, and return the class path.

    **Raises** PeerMissing if a tool is not installed, or ChildFailed if compilation fails.
    """
    javac = require_tool("javac", install="apt install default-jdk-headless (11 or newer)")
    jars = cache / f"{library.artifact}-{library.version}"
    artifact = f"org.apache.rocketmq:{library.artifact}:{library.version}"
    await fetch_jars([artifact], jars, system=library.artifact)
    sources = [SOURCES / f"{name}.java" for name in (*SHARED_CLASSES, library.main_class)]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sources)).hexdigest()
    classes = jars / f"classes-{digest[:16]}"
    if not (classes / "complete").exists():
        command = [javac, "-encoding", "UTF-8", "-proc:none", "-cp", f"{jars}/*", "-d", classes]
        await run_tool([str(word) for word in (*command, *sources)], timeout_s=COMPILE_TIMEOUT_S)
        (classes / "complete").touch()
    return f"{classes}:{jars}/*"


def java_command(
    load: JavaLoad, class_path: str, addresses: Sequence[str], home: Path
) -> list[str]:
    """Return the command that runs `load` against the systems at `addresses`."""
    options = [*JVM_OPTIONS, f"-Duser.home={home}", "-cp", class_path]
    return ["java", *options, load.library.main_class, load.mode, load.name, *addresses]


@define(eq=False)
class Driver:
    """A running program that is connected to every system."""

    _process: trio.Process
    _log: Path
    _output: bytes = field(default=b"", init=False)

    @property
    def pid(self) -> int:
        return self._process.pid

    async def burst(self, address: str, *, seconds: float, rate_per_s: float) -> dict[str, Any]:
        """Run a burst, and return its results. A rate of 0 means full speed.

        **Raises** LoadFailed if the program fails, or if the system does not finish the messages.
        """
        assert self._process.stdin is not None, "stdin is a pipe"
        try:
            await self._process.stdin.send_all(f"{address} {seconds} {rate_per_s}\n".encode())
        except trio.BrokenResourceError:
            raise self._failure("the Java client has exited") from None
        result = await self.receive(seconds + RESPONSE_TIMEOUT_S)
        if result["unfinished"] or not result["count"]:
            raise self._failure(
                f"{address} finished {result['count']} messages, failed {result['failures']} and "
                f"left {result['unfinished']} unfinished"
            )
        return result

    async def receive(self, timeout_s: float) -> dict[str, Any]:
        """Return the next line of JSON. Other lines come from the libraries and are skipped."""
        assert self._process.stdout is not None, "stdout is a pipe"
        with trio.move_on_after(timeout_s):
            while True:
                while b"\n" not in self._output:
                    if not (chunk := await self._process.stdout.receive_some()):
                        raise self._failure("the Java client has exited")
                    self._output += chunk
                line, _, self._output = self._output.partition(b"\n")
                if line.startswith(b"{"):
                    result: dict[str, Any] = json.loads(line)
                    return result
        raise self._failure(f"the Java client did not respond within {timeout_s:g} s")

    def _failure(self, problem: str) -> LoadFailed:
        return LoadFailed(f"{problem}\n{log_tail(self._log)}")


@asynccontextmanager
async def open_driver(command: Sequence[str], log: Path) -> AsyncIterator[Driver]:
    """Start the program and wait until it is ready. It is killed when the block exits.

    **Raises** LoadFailed if the program does not become ready.
    """
    with log.open("wb") as errors:
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors
        )
    try:
        driver = Driver(process, log)
        await driver.receive(RESPONSE_TIMEOUT_S)
        yield driver
    finally:
        with trio.CancelScope(shield=True):  # The wait is bounded, because the process is killed.
            process.kill()
            await process.wait()
            for pipe in (process.stdin, process.stdout):
                assert pipe is not None, "both streams are pipes"
                await pipe.aclose()
