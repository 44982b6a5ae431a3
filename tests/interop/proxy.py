"""Tests a RocketMQ 5 client through Apache's proxy in front of a cluster."""

import json
import os
import subprocess
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio
from attrs import frozen
from programs import BUILD, HERE
from scenario import Result

from dledger_py.admin import Admin
from dledger_py.admin.groups import update as update_group
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from toolchain import maven
from toolchain.java import JAVA

CLIENT = "java5"
CHECKS: Mapping[str, str] = {
    "acknowledge": "NORMAL",
    "order": "FIFO",
    "delay": "DELAY",
    "transaction": "TRANSACTION",
}
"""The client's checks and their topic types. Each has a topic and a consumer group of its name."""

START_LIMIT_S = 180
CHECK_LIMIT_S = 150
STARTED = b"rocketmq-proxy startup successfully"


def build() -> None:
    """Build the proxy with its dependencies, and the client program."""
    fetch_jars("proxy")
    maven.package(HERE / CLIENT, BUILD / CLIENT)


def fetch_jars(project: str) -> None:
    """Copy the dependencies of a Maven project to the build directory of the same name."""
    maven.copy_dependencies(HERE / project, BUILD / project)


@frozen(kw_only=True)
class ProxyRun:
    """Runs every check in order through one proxy."""

    cluster: LocalCluster
    folder: Path

    async def run(self) -> list[Result]:
        self.folder.mkdir(parents=True)
        await self._make_topics_and_groups()
        async with open_proxy(self.cluster.namesrv_address, self.folder) as endpoint:
            return [await self._check(name, endpoint) for name in CHECKS]

    async def _make_topics_and_groups(self) -> None:
        admin = Admin(self.cluster.namesrv_address)
        for name, kind in CHECKS.items():
            attributes = f"+message.type={kind}"
            await admin.update_topic(name, cluster="DefaultCluster", attributes=attributes)
            ordered = {"consume_message_orderly": kind == "FIFO"}
            await update_group(admin, name, ordered, cluster="DefaultCluster")

    async def _check(self, name: str, endpoint: str) -> Result:
        started_at = time.monotonic()
        jars = f"{BUILD / CLIENT / 'interop5.jar'}:{BUILD / CLIENT / 'lib'}/*"
        home = f"-Duser.home={self.folder}"
        command = [*JAVA, "-Xmx128m", home, "-cp", jars, "interop.Checks", name, endpoint]
        problems: tuple[str, ...] = (f"no end within {CHECK_LIMIT_S} s",)
        with trio.move_on_after(CHECK_LIMIT_S):
            done = await trio.run_process(
                command, capture_stdout=True, capture_stderr=True, check=False
            )
            (self.folder / f"{name}.err").write_bytes(done.stderr)
            output_lines = done.stdout.decode(errors="replace").splitlines()
            problems = (
                tuple(output_lines) or (f"exit code {done.returncode}",) if done.returncode else ()
            )
        return Result(
            client=f"{CLIENT} by proxy",
            scenario=name,
            history=None,
            duration_s=time.monotonic() - started_at,
            problems=problems,
        )


@asynccontextmanager
async def open_proxy(
    namesrv: str, folder: Path, jars: Path = BUILD / "proxy"
) -> AsyncIterator[str]:
    """Run Apache's proxy and yield its client endpoint."""
    ports = PortReservations()
    grpc, remoting = ports.reserve_any(), ports.reserve_any()
    settings = {
        "rocketMQClusterName": "DefaultCluster",
        "namesrvAddr": namesrv,
        "proxyMode": "CLUSTER",
        "grpcServerPort": grpc,
        "remotingListenPort": remoting,
    }
    path = folder / "rmq-proxy.json"
    path.write_text(json.dumps(settings))
    ports.close()
    command = [
        *(*JAVA, "-Xmx512m", f"-Duser.home={folder}", "-cp", f"{jars}/*"),
        *("org.apache.rocketmq.proxy.ProxyStartup", "-pc", str(path)),
    ]
    async with trio.open_nursery() as nursery:
        start = partial(
            trio.run_process,
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={"PATH": os.environ["PATH"], "ROCKETMQ_HOME": str(folder)},
            check=False,
            deliver_cancel=_kill,  # A graceful shutdown takes a long time.
        )
        process = await nursery.start(start)
        assert process.stdout is not None
        output = b""
        with trio.fail_after(START_LIMIT_S):
            while STARTED not in output:
                chunk = await process.stdout.receive_some()
                assert chunk, f"the proxy ended: {output.decode(errors='replace')[-2000:]}"
                output += chunk
        yield f"127.0.0.1:{grpc}"
        nursery.cancel_scope.cancel()


async def _kill(process: trio.Process) -> None:
    process.kill()
