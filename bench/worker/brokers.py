"""Starts the brokers that the job libraries use."""

import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial
from typing import Final

from bench.cluster import TIMEOUT_S, open_bench, wait_feature_level
from bench.peers.peer import require_tool
from bench.peers.rabbitmq import RabbitMQ
from bench.runner import Run
from bench.security import secure_settings
from bench.worker import meter
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.cluster.ports import PortReservations
from toolchain.children import open_children, run_tool, wait_until

type Environment = Mapping[str, str]
"""The variables with which a program reaches a broker."""


@asynccontextmanager
async def _open_plain(run: Run) -> AsyncIterator[Environment]:
    async with open_bench(run) as bench:
        await wait_feature_level(bench.cluster.admin(), await bench.leader())
        yield {meter.ADDRESS: f"dledger://{bench.cluster.namesrv_address}"}


@asynccontextmanager
async def _open_secure(run: Run) -> AsyncIterator[Environment]:
    folder = run.new_directory()
    ClusterKeys.create(folder / "cluster.key")
    async with open_bench(run, settings=secure_settings(folder)) as bench:
        await wait_feature_level(bench.cluster.admin(), await bench.leader())
        url = f"dledgers://{bench.cluster.namesrv_address}"
        env = {meter.ADDRESS: url, "DLEDGER_TLS_CA": str(folder / "ca")}
        words = f"-m dledger_py.cli access init --key-file cluster.key --save user -n {url}".split()
        await run_tool([sys.executable, *words], timeout_s=TIMEOUT_S, folder=folder, env=env)
        yield env | {"DLEDGER_CREDENTIALS_FILE": str(folder / "user")}


@asynccontextmanager
async def _open_redis(run: Run, fsync: str) -> AsyncIterator[Environment]:
    require_tool("redis-server", install="apt-get install redis-server")
    with closing(PortReservations()) as ports:
        port = ports.reserve_any()
        async with open_children() as children:
            command = f"redis-server --bind 127.0.0.1 --port {port} --appendonly yes"
            words = [*command.split(), "--appendfsync", fsync]
            children.start("redis", words, folder=run.new_directory())

            async def is_ready() -> bool:
                children.check()
                return "Ready to accept connections" in children.tail("redis")

            await wait_until(is_ready, what="Redis", explain=children.tails)
            yield {meter.ADDRESS: f"redis://127.0.0.1:{port}"}


@asynccontextmanager
async def _open_rabbitmq(run: Run) -> AsyncIterator[Environment]:
    rabbitmq = RabbitMQ()
    await rabbitmq.prepare()
    async with rabbitmq.running(run.new_directory()) as cluster:
        run.report.header["RabbitMQ"] = cluster.version
        yield {meter.ADDRESS: f"amqp://{await cluster.find_client_address()}"}


BROKERS: Final[Mapping[str, Callable[[Run], AbstractAsyncContextManager[Environment]]]] = {
    "plain": _open_plain,
    "secure": _open_secure,
    "redis": partial(_open_redis, fsync="everysec"),
    "redis-always": partial(_open_redis, fsync="always"),
    "rabbitmq": _open_rabbitmq,
}
