"""RabbitMQ with quorum queues on three nodes, using Debian's release or another one on the PATH.

The nodes use a private epmd on a separate port, and store nothing in the system's RabbitMQ
directories. By default, a queue's leader is the node on which the queue was created, so clients
connect to that node.
"""

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from attrs import frozen

from bench.peers.peer import NODES, RunningCluster, require_tool
from dledger_py.cluster.ports import PortReservations
from toolchain.children import ChildFailed, Children, open_children, run_tool, wait_until

CTL_TIMEOUT_S = 60.0

DEBIAN_SCRIPTS = Path("/usr/lib/rabbitmq/bin")
"""The directory that contains Debian's unwrapped scripts.

Unlike the wrappers on the PATH, these scripts can be run by any user.
"""

INSTALL_HINT = (
    "apt install rabbitmq-server (and stop the node that the package starts:"
    " service rabbitmq-server stop)"
)
COOKIE = "dledgerbench"

NO_EPMD_OPTION = "-start_epmd false"
"""Prevents Erlang from starting its own epmd, which would keep running after the benchmark."""


@frozen(kw_only=True)
class RabbitMQ:
    """Quorum queues with publisher confirms."""

    name: str = "rabbitmq"
    durability: str = "written and fdatasync'ed to the write-ahead log on two of three nodes"
    dialect: str = "amqp"
    batches: bool = False
    baseline_name: str = "ours-sync"
    uses_default_settings: bool = True
    topics_max: int = 100

    async def prepare(self) -> None:
        """Check that RabbitMQ is installed. The benchmark does not download it."""
        _script("rabbitmq-server")
        require_tool("epmd", install="it comes with Erlang: apt install erlang-base")

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        ports = PortReservations()
        try:
            async with open_children() as children:
                epmd = ports.reserve_any()
                command = ["epmd", "-address", "127.0.0.1", "-port", str(epmd)]
                children.start("epmd", command, folder=scratch)
                await _wait_epmd(epmd, children)
                clients = {f"rabbit{n}": ports.reserve_any() for n in range(NODES)}
                common_env = _write_common_config(scratch, epmd, list(clients))
                for name, port in clients.items():
                    env = common_env | _node_environment(
                        name, scratch / name, port, ports.reserve_any()
                    )
                    children.start(
                        name, [_script("rabbitmq-server")], folder=scratch / name, env=env
                    )
                version = await self._wait_ready(children, common_env)
                addresses = {f"127.0.0.1:{port}": name for name, port in clients.items()}

                async def find_client_address() -> str:
                    # A queue's leader is the node on which the queue was created.
                    return next(iter(addresses))

                async def find_leader(topic: str) -> str:
                    args = ["list_queues", "--quiet", "--formatter", "json", "name", "leader"]
                    queues = json.loads(await _ctl(common_env, args, children))
                    for queue in queues:
                        if queue["name"].startswith(topic) and queue["leader"]:
                            return f"127.0.0.1:{clients[queue['leader'].partition('@')[0]]}"
                    raise ChildFailed(f"rabbitmq: queue {topic!r} does not exist or has no leader")

                async def kill(address: str) -> None:
                    await children.kill(addresses[address])

                yield RunningCluster(
                    version=version,
                    pids={address: children.pid(name) for address, name in addresses.items()},
                    names=addresses,
                    find_client_address=find_client_address,
                    find_leader=find_leader,
                    kill=kill,
                    settings={"queues": "quorum", "replicas": str(NODES)},
                )
        finally:
            ports.close()

    async def _wait_ready(self, children: Children, common_env: Mapping[str, str]) -> str:
        """Wait until all nodes have joined the cluster, and return the version."""

        async def nodes_online() -> bool:
            children.check()
            try:
                await _ctl(
                    common_env, ["await_online_nodes", str(NODES), "--timeout", "5"], children
                )
            except ChildFailed:
                return False
            return True

        await wait_until(
            nodes_online, what="rabbitmq: waiting for three nodes", explain=children.tails
        )
        await _ctl(common_env, ["await_startup", "--timeout", "30"], children)
        status = await _ctl(common_env, ["status", "--quiet", "--formatter", "json"], children)
        return str(json.loads(status)["rabbitmq_version"])


def _script(name: str) -> str:
    debian = DEBIAN_SCRIPTS / name
    if debian.exists():
        return str(debian)
    return require_tool(name, install=INSTALL_HINT)


def _write_common_config(scratch: Path, epmd: int, names: list[str]) -> dict[str, str]:
    """Write the configuration files, and return the environment for all nodes and rabbitmqctl."""
    cookie = scratch / ".erlang.cookie"
    cookie.write_text(COOKIE)
    cookie.chmod(0o400)
    backend = "rabbit_peer_discovery_classic_config"
    lines = [f"cluster_formation.peer_discovery_backend = {backend}"]
    lines += [
        f"cluster_formation.classic_config.nodes.{number} = {name}@localhost"
        for number, name in enumerate(names, 1)
    ]
    lines += ["loopback_users = none", "disk_free_limit.absolute = 100MB"]
    (scratch / "rabbitmq.conf").write_text("\n".join(lines) + "\n")
    (scratch / "enabled_plugins").write_text("[].\n")
    (scratch / "env.conf").write_text("")
    return {
        "HOME": str(scratch),
        "ERL_EPMD_PORT": str(epmd),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "RABBITMQ_CONF_ENV_FILE": str(scratch / "env.conf"),
        "RABBITMQ_CONFIG_FILE": str(scratch / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(scratch / "enabled_plugins"),
        "RABBITMQ_NODENAME": f"{names[0]}@localhost",
        "RABBITMQ_CTL_ERL_ARGS": NO_EPMD_OPTION,
        "LANG": "C.UTF-8",
    }


def _node_environment(name: str, home: Path, port: int, dist_port: int) -> dict[str, str]:
    """Return the environment variables that are specific to one node."""
    return {
        "RABBITMQ_NODENAME": f"{name}@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODE_PORT": str(port),
        "RABBITMQ_DIST_PORT": str(dist_port),
        "RABBITMQ_MNESIA_BASE": str(home / "mnesia"),
        "RABBITMQ_LOG_BASE": str(home / "log"),
        "RABBITMQ_PID_FILE": str(home / "pid"),
        # This makes the script exec the server instead of forking it. As a result, -noinput must be
        # passed explicitly.
        "RABBITMQ_ALLOW_INPUT": "1",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
            f"{NO_EPMD_OPTION} -noinput -kernel inet_dist_use_interface {{127,0,0,1}}"
        ),
    }


async def _wait_epmd(port: int, children: Children) -> None:
    async def is_listening() -> bool:
        children.check()
        try:
            stream = await trio.open_tcp_stream("127.0.0.1", port)
        except OSError:
            return False
        await stream.aclose()
        return True

    await wait_until(is_listening, what="rabbitmq: waiting for epmd", explain=children.tails)


async def _ctl(common_env: Mapping[str, str], args: list[str], children: Children) -> str:
    command = [_script("rabbitmqctl"), *args]
    return await run_tool(command, timeout_s=CTL_TIMEOUT_S, env=common_env, explain=children.tails)
