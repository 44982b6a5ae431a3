"""`LocalCluster` runs a name server and brokers as child processes on this machine.

    async with LocalCluster(directory, nodes=3).running() as cluster:
        leader = await cluster.wait_leader()
        await cluster.kill_leader()
        await cluster.wait_leader(other_than=leader)
        await cluster.start(leader)

With `groups=3`, there are three broker groups, and each node runs one member of each. While all
nodes are running, each group is led by a different node. A node's members are started, killed and
paused together. They share one process, unless `group_processes` is true.

With `standby=3`, a second site named `west` has three more nodes and its own name server.

Invariants:
- No server outlives the `async with` block. If this process is killed, the servers die too.
- Only one cluster runs in a directory at a time. The kernel releases the directory's lock when the
  process exits.
- Ports stay reserved while a server is down, so that the server can restart at the same address.
- Every wait has a timeout. A timeout error includes the last lines of the relevant log.

The data is kept after the cluster stops, and is reused by the next cluster in that directory.
"""

import fcntl
import os
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Literal

import trio
from attrs import define, field, frozen

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import TIMEOUT_S
from dledger_py.cluster.errors import AlreadyRunning, ClusterError, NoLeader, NotRunning
from dledger_py.cluster.layout import (
    BROKER_BASE_PORT,
    NAMESRV,
    NAMESRV_OF_SITE,
    NAMESRV_PORT,
    AddressMapper,
    Layout,
    MemberPorts,
    direct_address,
    fixed_grpc_ports,
    fixed_stable_ports,
    group_names,
    listen_at_stable_addresses,
    node_names,
    reachable_host,
    reserve_fixed,
    reserve_free_member,
    reserve_free_namesrv,
    reserve_grpc,
    reserve_metrics,
)
from dledger_py.cluster.leaders import cluster_info, groups_that_know, remaining_groups
from dledger_py.cluster.ports import PortReservations
from dledger_py.cluster.processes import ProcessId, check_system
from dledger_py.cluster.security import SecurityFiles, shared_settings
from dledger_py.cluster.servers import ServerProcess
from dledger_py.cluster.standby import add_standby_members
from dledger_py.cluster.state import (
    LOCK_FILE,
    MAIN,
    WEST,
    ClusterState,
    ServerState,
    known_ports,
    known_stable_ports,
    read_state,
    write_state,
)

LEADER_POLL_S = 0.05
"""How often to poll the name server while a broker group has no leader.

An election takes a few hundred milliseconds.
"""


@frozen(kw_only=True)
class FixedPorts:
    """Selects RocketMQ's default ports, or other fixed ports with the same spacing.

    If a port is in use, startup fails with an error that names the process that is using the port.
    """

    namesrv: int = NAMESRV_PORT
    """The port of the name server. The name server of a standby site uses the next port."""
    brokers: int = BROKER_BASE_PORT
    """The client port of the first broker. The port increases by 10 per node and by 100 per group.
    """


@frozen(kw_only=True)
class FreePorts:
    """Lets the kernel choose the ports, so that any number of clusters can run in parallel."""


@frozen(kw_only=True)
class Member:
    """A snapshot of the state of one broker process."""

    node: str
    """The node name, such as `n0`."""
    address: str
    """The client address in the first broker group."""
    pid: int | None
    """The process id, or None if the broker is down."""
    state: Literal["running", "paused", "down"]
    """Whether the process is running, paused by SIGSTOP, or down."""


def _absolute(path: str | Path) -> Path:
    return Path(path).absolute()


@define(eq=False)
class LocalCluster:
    """A cluster of server processes on this machine. It requires Linux and Trio.

    Creating an instance only stores the settings. Use `async with cluster.running()` to start the
    servers, and use the other methods inside that block.
    """

    directory: Path = field(converter=_absolute)
    """The directory for data, configuration files and logs. It is created if necessary."""
    nodes: int = field(default=3, kw_only=True)
    """The number of broker processes, from 1 to 9. They are named `n0`, `n1` and so on."""
    standby: int = field(default=0, kw_only=True)
    """The number of additional broker processes at the standby site `west`.

    Their names continue those of the site `main`. The site's name server is `namesrv-west`.
    """
    ports: FixedPorts | FreePorts = field(factory=FreePorts, kw_only=True)
    """How ports are chosen. The default is `FreePorts()`."""
    host: str = field(default="127.0.0.1", kw_only=True)
    """The host that the servers listen on and clients connect to."""
    cluster_name: str = field(default="DefaultCluster", kw_only=True)
    """The name of the cluster."""
    broker_name: str = field(default="broker-a", kw_only=True)
    """The name of the first broker group. Further groups are called broker-b, broker-c and so on.
    """
    groups: int = field(default=1, kw_only=True)
    """The number of broker groups, from 1 to 9. Each node runs one member of every group."""
    group_processes: bool = field(default=False, kw_only=True)
    """Whether each member has its own process, as with the brokers' `group_count` setting.

    A node's pid is then its supervisor's. A directory that already has data keeps its arrangement.
    """
    flush: Literal["sync", "async"] = field(default="sync", kw_only=True)
    """The flush mode, which determines when a message is acknowledged.

    With `sync`, a majority of members must have the message on disk. With `async`, they only need
    to have it in memory.
    """
    settings: Mapping[str, str] = field(factory=dict, kw_only=True)
    """Additional settings for every broker, with the keys and values that `--set` accepts."""
    namesrv_settings: Mapping[str, str] | None = field(default=None, kw_only=True)
    """The name server's settings. The default is the brokers' `access.*` and `tls.*` settings."""
    stable_address: bool = field(default=False, kw_only=True)
    """Whether each broker group has a single client address that always reaches its leader.

    The addresses are available in `layout.stable_addresses`. A standby site has its own, in
    `layout.west_stable_addresses`.
    """
    metrics: bool = field(default=False, kw_only=True)
    """Whether the servers export metrics. `layout.metrics` lists their loopback addresses."""
    ready_timeout_s: float = field(default=300.0, kw_only=True)
    """How long a broker may take to become ready, in seconds.

    At startup, a broker reads and verifies its entire log. If verification fails, the broker exits
    immediately.
    """
    grace_s: float = field(default=10.0, kw_only=True)
    """How many seconds a server may take to shut down before it is killed."""
    modules: Mapping[str, str] = field(
        factory=lambda: {"namesrv": "dledger_py.namesrv", "broker": "dledger_py.broker"},
        kw_only=True,
    )
    """The server modules that are run with `python -m`. Tests substitute their own modules."""
    dialled: AddressMapper = field(default=direct_address, kw_only=True)
    """A function that returns the address at which one member connects to another.

    Its arguments are the source node, the target node and the target's listening address. Use it to
    put a proxy between the members. By default, members connect directly. The site `main` always
    connects directly to a standby site.
    """
    on_exit: Callable[[str, int | None], None] = field(
        default=lambda name, code: None, kw_only=True
    )
    """A callback that receives the name and exit code of a server that exits unexpectedly."""
    _layout: Layout | None = field(default=None, init=False)
    _reservations: PortReservations | None = field(default=None, init=False)
    _servers: dict[str, ServerProcess] = field(factory=dict, init=False)
    _nursery: trio.Nursery | None = field(default=None, init=False)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[LocalCluster]:
        """Start all servers, wait until they are ready, and stop them when the block exits.

        **Raises** PortTaken if a port is in use, AlreadyRunning if another cluster is using the
        directory, or ServerFailed if a server does not start. No process is left running after an
        error.
        """
        check_system()
        with self._lock(), self._reserved_ports() as layout:
            _check_same_members(layout)
            self._layout = layout
            layout.write_files()
            self._servers = self._create_servers(layout)
            async with self._supervise():
                # The brokers retry until a name server is available.
                await _in_parallel(self._start, self._servers.values())
                if self.standby:
                    await add_standby_members(self.admin(), layout, timeout_s=self.ready_timeout_s)
                yield self

    # -- inspection --------------------------------------------------------------------------------

    @property
    def layout(self) -> Layout:
        """The names, ports and files of the cluster. They are available after startup."""
        assert self._layout is not None, (
            "the layout is available only after the cluster has started"
        )
        return self._layout

    @property
    def namesrv_address(self) -> str:
        """The name server address for clients. With a standby site, it lists both name servers."""
        return self.layout.namesrv_address

    @property
    def grpc_endpoints(self) -> str:
        """The brokers' gRPC addresses in the form that RocketMQ 5 clients use: `host:port;…`."""
        return ";".join(member.grpc_address for member in self.layout.members)

    @property
    def members(self) -> Mapping[str, Member]:
        """The current state of each broker process, keyed by node name."""
        return {member.node: self._member(member) for member in self.layout.members}

    def admin(self) -> Admin:
        """Return an `Admin` with all permissions, using the servers' key and certificate."""
        return self._security().admin(self.namesrv_address, TIMEOUT_S)

    async def leaders(self) -> Mapping[str, str | None]:
        """Return the leader of each broker group according to the name server.

        The value is None if a group has no leader or its leader is not running. A group that has
        been removed from the cluster is omitted, and the methods that wait for all groups skip it.
        """
        security = SecurityFiles.of(self._namesrv_settings())
        info = await cluster_info(self.namesrv_address, security)
        routes = {name: group.members for name, group in info.broker_addr_table.items()}
        members, names = self.members, remaining_groups(self.layout.broker_names, info)
        leaders: dict[str, str | None] = dict.fromkeys(names)
        for group in leaders:
            address = routes.get(group, {}).get(0)
            for node, node_address in self.layout.group_addresses(group).items():
                if node_address == address and members[node].state == "running":
                    leaders[group] = node
        return leaders

    async def leader(self, *, group: str | None = None) -> str | None:
        """Return the leader of *group*, or None. *group* defaults to the first broker group."""
        return (await self.leaders()).get(self._group(group))

    async def wait_leaders(
        self, *, timeout_s: float = 30.0, other_than: str | None = None
    ) -> Mapping[str, str]:
        """Wait until every broker group has a leader, and return the leaders by group.

        If *other_than* is given, also wait until that node is not the leader of any group.

        **Raises** NoLeader if *timeout_s* expires first.
        """
        return await self._wait_leaders(None, timeout_s, other_than)

    async def wait_leader(
        self, *, timeout_s: float = 30.0, other_than: str | None = None, group: str | None = None
    ) -> str:
        """Wait until *group* has a leader, and return the leader's node name.

        *group* defaults to the first broker group. If *other_than* is given, wait until a different
        node is the leader.

        **Raises** NoLeader if *timeout_s* expires first.
        """
        group = self._group(group)
        return (await self._wait_leaders((group,), timeout_s, other_than))[group]

    async def wait_preferred(self, *, timeout_s: float = 30.0) -> bool:
        """Wait until every broker group is led by its preferred node.

        Return False if *timeout_s* expires first. A single group has no preferred node, so in that
        case the method returns True immediately.
        """
        names = self.layout.broker_names
        preferred = {
            (group, self.layout.preferred(group, site))
            for group in names
            for site in self.layout.sites
        }
        with trio.move_on_after(timeout_s):
            while True:
                if len(names) == 1 or preferred.issuperset((await self.leaders()).items()):
                    return True
                await trio.sleep(LEADER_POLL_S)
        return False

    async def wait_peers(self, *, timeout_s: float = 30.0) -> bool:
        """Wait until every broker group has recorded the others. Return False after *timeout_s*.

        Until then, a topic that a send creates may be placed on only some of the groups.
        """
        names = set(await self.leaders())
        with trio.move_on_after(timeout_s):
            while len(names) > 1 and names - await groups_that_know(self.admin(), names):  # noqa: ASYNC110
                await trio.sleep(LEADER_POLL_S)
            return True
        return False

    async def _wait_leaders(
        self, groups: Collection[str] | None, timeout_s: float, other_than: str | None
    ) -> Mapping[str, str]:
        with trio.move_on_after(timeout_s):
            while True:
                known = await self.leaders()
                leaders = {group: known.get(group) for group in groups or known}
                if {None, other_than}.isdisjoint(leaders.values()):
                    return {group: node for group, node in leaders.items() if node is not None}
                await trio.sleep(LEADER_POLL_S)
        raise self._no_leader(timeout_s, other_than)

    # -- control -----------------------------------------------------------------------------------

    async def add_broker(self, node: str) -> MemberPorts:
        """Start an additional broker on ports that the kernel chooses, and return its ports.

        The broker does not serve clients until you add it to the broker group with
        `Admin.add_member`. The next time you start a cluster in this directory, increase `nodes` to
        include the new broker.

        **Raises** ServerFailed if the broker does not start, or ClusterError if the node already
        exists or the cluster has a standby site.
        """
        assert self._reservations is not None, "the cluster must be running"
        if node in self._servers:
            raise ClusterError(f"node {node} already exists")
        if self.standby:
            raise ClusterError("cannot add a broker to a local cluster that has a standby site")
        member = reserve_free_member(
            self._reservations, node, None, groups=self.groups, derived=self.layout.group_processes
        )
        member = reserve_grpc(self._reservations, member)
        layout = self._layout = self.layout.with_joined(member)
        layout.config_path(node).write_text(layout.broker_toml(member))
        self._servers[node] = self._create_servers(layout)[node]
        await self.start(node)
        return member

    async def start(self, name: str) -> None:
        """Start a server that is down, and wait until it is ready.

        *name* is a node name, `"namesrv"`, or a site name, which starts all of that site's servers
        that are down.

        **Raises** ServerFailed if the server does not start, or ClusterError if the server is
        unknown or already running.
        """
        await _in_parallel(self._start, self._select(name, running=False))

    async def stop(self, name: str) -> None:
        """Shut down a server or a site gracefully, and kill what has not exited after `grace_s`."""
        await self._stop_all(self._select(name, running=True))

    async def kill(self, name: str) -> None:
        """Kill a server or a whole site with SIGKILL, and wait until it has exited."""
        await _in_parallel(ServerProcess.kill, self._select(name, running=True))

    async def kill_leader(self, *, group: str | None = None) -> str:
        """Wait until *group* has a leader, kill that node with SIGKILL, and return its name.

        *group* defaults to the first broker group.
        """
        leader = await self.wait_leader(group=group)
        await self.kill(leader)
        return leader

    def pause(self, name: str) -> None:
        """Pause a server with SIGSTOP. It stops responding, but its connections stay open."""
        self._server(name).pause()

    def resume(self, name: str) -> None:
        """Resume a paused server with SIGCONT."""
        self._server(name).resume()

    # -- start and stop ----------------------------------------------------------------------------

    @asynccontextmanager
    async def _supervise(self) -> AsyncIterator[None]:
        """Run the tasks that monitor the servers.

        Exceptions from the block are not wrapped in an exception group.
        """
        manager = trio.open_nursery()
        self._nursery = await manager.__aenter__()
        try:
            yield
        finally:
            # The shielded shutdown cannot hang, because servers are killed after `grace_s`.
            with trio.CancelScope(shield=True):
                await self._stop_all(self._servers.values())
            self._nursery = None
            await manager.__aexit__(None, None, None)

    async def _start(self, server: ServerProcess) -> None:
        assert self._nursery is not None, "the cluster must be running"
        try:
            await server.start(self._nursery, timeout_s=self.ready_timeout_s)
        finally:
            self._write_state()

    async def _stop_all(self, servers: Collection[ServerProcess]) -> None:
        """Stop the brokers in parallel. Stop name servers last, so that brokers can unregister."""
        stop = partial(ServerProcess.stop, grace_s=self.grace_s)
        name_servers = {server for server in servers if server.name in NAMESRV_OF_SITE.values()}
        await _in_parallel(stop, set(servers) - name_servers)
        await _in_parallel(stop, name_servers)

    def _create_servers(self, layout: Layout) -> dict[str, ServerProcess]:
        assert self._reservations is not None, "the cluster must be running"
        options = _options(self.settings)
        name_servers = [NAMESRV_OF_SITE[site] for site in layout.sites]
        plans = dict.fromkeys(
            name_servers, (self.modules["namesrv"], _options(self._namesrv_settings()))
        )
        plans.update({member.node: (self.modules["broker"], options) for member in layout.members})
        return {
            name: ServerProcess(
                name=name,
                module=module,
                arguments=["--config", str(layout.config_path(name)), *extra_arguments],
                log_path=layout.log_path(name),
                on_exit=self._handle_exit,
                listeners=() if name in name_servers else self._reservations.listeners,
            )
            for name, (module, extra_arguments) in plans.items()
        }

    def _handle_exit(self, server: ServerProcess, expected: bool) -> None:
        self._write_state()
        if not expected:
            self.on_exit(server.name, server.exit_code)

    @contextmanager
    def _reserved_ports(self) -> Iterator[Layout]:
        nodes = node_names(self.nodes, self.standby)
        sites, west_port = (MAIN, WEST) if self.standby else (MAIN,), 0
        broker_names = group_names(self.broker_name, self.groups)
        derived = _has_group_processes(self.directory, broker_names, default=self.group_processes)
        if derived and self.dialled is not direct_address:
            raise ClusterError(
                "a process for each group derives its ports, so it cannot use dialled"
            )
        reservations = self._reservations = PortReservations(reachable_host(self.host))
        with closing(reservations), closing(PortReservations()) as loopback:
            match self.ports:
                case FixedPorts(namesrv=namesrv_port, brokers=brokers):
                    members = reserve_fixed(
                        reservations,
                        nodes,
                        groups=self.groups,
                        namesrv_port=namesrv_port,
                        base_port=brokers,
                        derived=derived,
                    )
                    grpc_ports = fixed_grpc_ports(members)
                    stable_ports = {
                        site: fixed_stable_ports(broker_names, members[0], site) for site in sites
                    }
                    if self.standby:
                        west_port = namesrv_port + 1
                        reservations.reserve(west_port, purpose=NAMESRV_OF_SITE[WEST])
                case FreePorts():
                    previous_ports = known_ports(self.directory)
                    namesrv_port = reserve_free_namesrv(reservations, previous_ports.get(NAMESRV))
                    members = tuple(
                        reserve_free_member(
                            reservations,
                            node,
                            previous_ports.get(node),
                            groups=self.groups,
                            derived=derived,
                        )
                        for node in nodes
                    )
                    grpc_ports = {
                        name: previous.grpc_port for name, previous in previous_ports.items()
                    }
                    stable_ports = {
                        site: known_stable_ports(self.directory, site) for site in sites
                    }
                    if self.standby:
                        previous = previous_ports.get(NAMESRV_OF_SITE[WEST])
                        west_port = reserve_free_namesrv(reservations, previous)
            members = tuple(
                reserve_grpc(reservations, member, grpc_ports.get(member.node, 0))
                for member in members
            )
            stable_groups = broker_names if self.stable_address else ()
            stable_addresses = {
                site: listen_at_stable_addresses(
                    reservations, stable_groups, ports, derived=derived
                )
                for site, ports in stable_ports.items()
            }
            metrics = self.metrics and reserve_metrics(loopback, members, sites, derived=derived)
            yield Layout(
                directory=self.directory,
                host=reservations.host,
                namesrv_port=namesrv_port,
                members=members,
                cluster_name=self.cluster_name,
                broker_names=broker_names,
                flush=self.flush,
                dialled=self.dialled,
                group_processes=derived,
                metrics=metrics or {},
                stable_addresses=stable_addresses[MAIN],
                west_nodes=nodes[self.nodes :],
                west_namesrv_port=west_port,
                west_stable_addresses=stable_addresses.get(WEST, {}),
            )

    @contextmanager
    def _lock(self) -> Iterator[None]:
        """Lock the directory, creating it if necessary.

        If this method created the directory and it is still empty on exit, it is removed.
        """
        is_new_directory = not self.directory.exists()
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        path = self.directory / LOCK_FILE
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise self._already_running() from error
            if not _is_same_file(
                path, fd
            ):  # The previous holder removed the lock file in the meantime.
                raise self._already_running()
            try:
                yield
            finally:
                if [LOCK_FILE] == os.listdir(self.directory):
                    path.unlink()
                    if is_new_directory:
                        self.directory.rmdir()
        finally:
            os.close(fd)

    def _already_running(self) -> AlreadyRunning:
        try:
            owner = f"process {read_state(self.directory).keeper.pid}"
        except ClusterError:
            owner = "another process"
        return AlreadyRunning(
            f"{owner} is already running a cluster in {self.directory}",
            hint=f"for details, run: dledger cluster status --data {self.directory}",
        )

    # -- helpers -----------------------------------------------------------------------------------

    def _namesrv_settings(self) -> Mapping[str, str]:
        explicit_settings = self.namesrv_settings
        return shared_settings(self.settings) if explicit_settings is None else explicit_settings

    def _security(self) -> SecurityFiles:
        return SecurityFiles.of(self.settings, self._namesrv_settings())

    def _group(self, name: str | None) -> str:
        group_names = self.layout.broker_names
        if name is not None and name not in group_names:
            raise ClusterError(
                f"the cluster has no broker group {name!r} (groups: {', '.join(group_names)})"
            )
        return group_names[0] if name is None else name

    def _select(self, name: str, *, running: bool) -> list[ServerProcess]:
        """Return the named server, or those servers of the named site that are in this state."""
        if name not in self.layout.sites:
            return [self._server(name)]
        return [
            server
            for server in self._servers.values()
            if self.layout.site_of(server.name) == name and server.running == running
        ]

    def _server(self, name: str) -> ServerProcess:
        if name not in self._servers:
            # For an unknown name, this raises an error that lists the members.
            self.layout.member(name)
        return self._servers[name]

    def _member(self, member: MemberPorts) -> Member:
        server = self._servers[member.node]
        if not server.running:
            return Member(node=member.node, address=member.address, pid=None, state="down")
        state: Literal["running", "paused"] = "paused" if server.paused else "running"
        return Member(node=member.node, address=member.address, pid=server.pid, state=state)

    def _write_state(self) -> None:
        keeper = ProcessId.of(os.getpid())
        assert keeper is not None, "the current process was not found in /proc"
        layout, servers = self.layout, map(self._state_of, self._servers.values())
        write_state(
            self.directory,
            ClusterState(
                keeper=keeper,
                cluster_name=self.cluster_name,
                broker_name=layout.broker_names[0],
                servers=tuple(sorted(servers, key=lambda server: server.site)),
                security=self._security(),
                stable_addresses=layout.stable_addresses,
                west_stable_addresses=layout.west_stable_addresses,
            ),
        )

    def _state_of(self, server: ServerProcess) -> ServerState:
        layout, site = self.layout, self.layout.site_of(server.name)
        state = partial(
            ServerState,
            name=server.name,
            log_path=str(server.log_path),
            process=server.process,
            site=site,
        )
        if server.name == NAMESRV_OF_SITE[site]:
            return state(address=layout.namesrv_at(site), peer_address=None)
        member = layout.member(server.name)
        return state(
            address=member.address,
            peer_address=member.peer_address,
            groups=dict(zip(layout.broker_names, member.addresses, strict=True)),
            grpc_address=member.grpc_address,
        )

    def _no_leader(self, timeout_s: float, other_than: str | None) -> NoLeader:
        problem = "no leader" if other_than is None else f"no leader other than {other_than}"
        states = ", ".join(f"{member.node} {member.state}" for member in self.members.values())
        tails = "\n".join(self._servers[node].tail() for node in self.members)
        return NoLeader(f"{problem} was elected within {timeout_s:g} s ({states})", hint=tails)


def _has_group_processes(directory: Path, broker_names: tuple[str, ...], *, default: bool) -> bool:
    """Check whether each broker group needs its own process. Existing data decides this.

    A shared process keeps the first group's log in a subdirectory, and `group_count` does not.
    """
    if len(broker_names) == 1 or any(directory.glob(f"n[0-9]/{broker_names[0]}/hard-state")):
        return False
    return default or any(directory.glob("n[0-9]/hard-state"))


def _check_same_members(layout: Layout) -> None:
    """Check that the directory's data belongs to the same nodes and broker groups.

    Changing the number of members would change what counts as a majority for the existing logs, and
    could lose messages. Broker groups may be added, and so may a standby site, because its members
    do not vote.
    """
    try:
        previous_state = read_state(layout.directory)
    except NotRunning:
        return
    for site in previous_state.sites:
        previous_nodes = [s.name for s in previous_state.brokers if s.site == site]
        nodes = [member.node for member in layout.members_at(site)]
        if previous_nodes != nodes:
            brokers = "brokers" if site == MAIN else "standby brokers"
            raise ClusterError(
                f"the data in {layout.directory} belongs to {len(previous_nodes)} {brokers} "
                f"({', '.join(previous_nodes)}), not {len(nodes)}",
                hint=f"start the same number of {brokers}, or choose another directory.",
            )
    previous_names = previous_state.broker_names
    if previous_names != layout.broker_names[: len(previous_names)]:
        raise ClusterError(
            f"the data in {layout.directory} belongs to {_describe_groups(previous_names)}, "
            f"not to {_describe_groups(layout.broker_names)}",
            hint="start at least the same broker groups, or choose another directory.",
        )


def _describe_groups(names: tuple[str, ...]) -> str:
    return f"group {names[0]}" if len(names) == 1 else f"groups {', '.join(names)}"


async def _in_parallel(
    action: Callable[[ServerProcess], Awaitable[None]], servers: Iterable[ServerProcess]
) -> None:
    """Apply *action* to all these servers, and then raise the first ClusterError, if any."""
    failures: list[ClusterError] = []

    async def apply(server: ServerProcess) -> None:
        try:
            await action(server)
        except ClusterError as error:
            failures.append(error)

    async with trio.open_nursery() as nursery:
        for server in servers:
            nursery.start_soon(apply, server)
    if failures:
        raise failures[0]  # The servers usually all fail for the same reason.


def _options(settings: Mapping[str, str]) -> list[str]:
    return [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]


def _is_same_file(path: Path, fd: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(fd))
    except FileNotFoundError:
        return False
