"""NATS JetStream with three servers, and file-backed streams with three replicas.

On first use, `go install` downloads the source from the module proxy, and builds and caches the
server. Each stream has its own leader, which is not necessarily the server on which the stream was
created. Clients connect to the leader, because the results would otherwise include a hop between
servers.
"""

import json
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Literal

import trio
from attrs import frozen

from bench.errors import PeerMissing
from bench.peers.peer import NODES, RunningCluster, require_tool
from dledger_py.cluster.ports import PortReservations
from toolchain.children import ChildFailed, Children, open_children, run_tool, wait_until

VERSION = "2.15.4"

MODULE = f"github.com/nats-io/nats-server/v2@v{VERSION}"
BUILD_TIMEOUT_S = 600.0
REQUEST_TIMEOUT_S = 5.0

DURABILITY_GUARANTEES = {
    "default": (
        "in memory (page cache) on two of three nodes; fsync every two minutes (the default "
        "sync_interval)"
    ),
    "always": "written and fsync'ed on two of three nodes (sync_interval: always)",
}

Sync = Literal["default", "always"]


@frozen(kw_only=True)
class Nats:
    """NATS with one sync policy."""

    sync: Sync
    cache: Path
    dialect: str = "nats"
    batches: bool = False
    topics_max: int = 1_000

    @property
    def name(self) -> str:
        return "nats" if self.sync == "default" else "nats-sync"

    @property
    def baseline_name(self) -> str:
        return "ours-async" if self.sync == "default" else "ours-sync"

    @property
    def uses_default_settings(self) -> bool:
        return self.sync == "default"

    @property
    def durability(self) -> str:
        return DURABILITY_GUARANTEES[self.sync]

    @property
    def _binary(self) -> Path:
        return self.cache / f"nats-{VERSION}" / "nats-server"

    async def prepare(self) -> None:
        """Build the server, unless it is already cached."""
        if self._binary.exists():
            return
        go = require_tool("go", install="install Go, 1.27 or newer")
        self._binary.parent.mkdir(parents=True, exist_ok=True)
        env = {"GOBIN": str(self._binary.parent)}
        try:
            await run_tool([go, "install", MODULE], timeout_s=BUILD_TIMEOUT_S, env=env)
        except ChildFailed as error:
            raise PeerMissing(f"cannot build nats-server: {error}") from error

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        version = await run_tool([str(self._binary), "--version"], timeout_s=REQUEST_TIMEOUT_S)
        ports = PortReservations()
        try:
            async with open_children() as children:
                clients = {f"n{n}": ports.reserve_any() for n in range(NODES)}
                routes = {name: ports.reserve_any() for name in clients}
                monitors = {name: ports.reserve_any() for name in clients}
                for name in clients:
                    path = scratch / f"{name}.conf"
                    path.write_text(self._config(name, scratch, clients, routes, monitors))
                    command = [str(self._binary), "--config", str(path)]
                    children.start(name, command, folder=scratch)
                await self._wait_ready(children, monitors)
                addresses = {f"127.0.0.1:{port}": name for name, port in clients.items()}

                async def find_client_address() -> str:
                    # Any server will do, because the client looks up the leader of its stream.
                    return next(iter(addresses))

                async def find_leader(topic: str) -> str:
                    name = await _stream_leader(monitors, topic)
                    return f"127.0.0.1:{clients[name]}"

                async def kill(address: str) -> None:
                    await children.kill(addresses[address])

                yield RunningCluster(
                    version=version.split()[-1],
                    pids={address: children.pid(name) for address, name in addresses.items()},
                    names=addresses,
                    find_client_address=find_client_address,
                    find_leader=find_leader,
                    kill=kill,
                    settings={"sync_interval": self.sync, "replicas": str(NODES)},
                )
        finally:
            ports.close()

    def _config(
        self,
        name: str,
        scratch: Path,
        clients: dict[str, int],
        routes: dict[str, int],
        monitors: dict[str, int],
    ) -> str:
        route_urls = ", ".join(f'"nats://127.0.0.1:{port}"' for port in routes.values())
        sync_option = "sync_interval: always" if self.sync == "always" else ""
        return f"""
server_name: {name}
listen: "127.0.0.1:{clients[name]}"
http: "127.0.0.1:{monitors[name]}"
jetstream {{
  store_dir: "{scratch / name}"
  max_memory_store: 1GB
  max_file_store: 50GB
  {sync_option}
}}
cluster {{
  name: bench
  listen: "127.0.0.1:{routes[name]}"
  routes: [{route_urls}]
}}
"""

    async def _wait_ready(self, children: Children, monitors: dict[str, int]) -> None:
        async def ready() -> bool:
            children.check()
            responses = [await _get_monitoring_page(port, "/healthz") for port in monitors.values()]
            jetstream = await _get_monitoring_page(next(iter(monitors.values())), "/jsz")
            meta = (jetstream or {}).get("meta_cluster", {})
            return (
                all(
                    response is not None and response.get("status") == "ok"
                    for response in responses
                )
                and meta.get("cluster_size") == NODES
                and bool(meta.get("leader"))
            )

        await wait_until(ready, what="nats: waiting for all servers", explain=children.tails)


async def _stream_leader(monitors: dict[str, int], topic: str) -> str:
    """Return the leader of a topic's stream.

    The first stream whose name or subjects match the topic is used.
    """
    for port in monitors.values():
        response = await _get_monitoring_page(port, "/jsz?streams=true&config=true&accounts=true")
        for account in (response or {}).get("account_details", []):
            for stream in account.get("stream_detail", []):
                leader = stream.get("cluster", {}).get("leader")
                if leader and topic in (stream["name"], *stream["config"].get("subjects", [])):
                    return str(leader)
    raise ChildFailed(f"nats: stream {topic!r} does not exist or has no leader")


async def _get_monitoring_page(port: int, path: str) -> dict[str, Any] | None:
    """Return a monitoring page as JSON, or None if the server is unreachable or not ready."""

    def get() -> dict[str, Any] | None:
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.1:{port}{path}", timeout=REQUEST_TIMEOUT_S
            ) as page:
                document: dict[str, Any] = json.load(page)
                return document
        except OSError:  # This includes HTTPError.
            return None

    return await trio.to_thread.run_sync(get)
