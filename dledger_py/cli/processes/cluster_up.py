"""The `dledger cluster up` command, which starts a cluster, reports its state and stops it."""

import os
import shlex
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio
from attrs import frozen

from dledger_py import console
from dledger_py.child_processes import describe_exit
from dledger_py.cli.options.connection import DATA, NAMESRV
from dledger_py.cli.terminal.output import print_table, program, say, short_path
from dledger_py.cluster import control
from dledger_py.cluster.disk import check_room_to_lead
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import FixedPorts, FreePorts, LocalCluster
from dledger_py.cluster.security import SecurityFiles
from dledger_py.cluster.state import MAIN
from dledger_py.runtime import descriptors, process
from dledger_py.runtime.group_layout import GROUP_STEP
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, listen_at
from dledger_py.runtime.signals import Signals, open_signals

LEADER_POLL_INTERVAL_S = 0.5
"""How often to poll for leader changes once all servers are running.

The result is used only for display, so polling can be infrequent.
"""

FIRST_LEADER_TIMEOUT_S = 30.0

PEERS_TIMEOUT_S = 10.0
"""How long to wait for new broker groups to record each other. This usually takes a second."""

RESERVED_DESCRIPTORS = 384
"""The number of file descriptors reserved for the servers' processes, ports and connections.

The console cannot use these descriptors for browser connections.
"""

PREFERRED_LEADER_TIMEOUT_S = 20.0
"""How long to wait for the preferred node of each broker group to become the leader.

This usually takes a second or two. After the timeout, leader changes are reported as they happen.
"""


@frozen(kw_only=True)
class _Report:
    """The report that is shown when a cluster has started.

    With `--detach`, the report is sent to the launching process instead of being printed.
    """

    cluster: LocalCluster
    leaders: Mapping[str, str]
    """The leader of each broker group."""
    took_s: float
    console: str

    @property
    def leader(self) -> str:
        """The leader of the first broker group."""
        return next(iter(self.leaders.values()))

    def headline(self) -> str:
        count = len(self.cluster.members)
        brokers = "1 broker" if count == 1 else f"{count} brokers"
        name_servers = "2 name servers" if self.cluster.standby else "a name server"
        startup_text = f"and {name_servers} started in {self.took_s:.1f} s"
        if len(self.leaders) == 1:
            return f"{brokers} {startup_text}; {self.leader} is the leader."
        leaders = ", ".join(
            f"{node} is the leader of {group}" for group, node in self.leaders.items()
        )
        return f"{brokers} ({len(self.leaders)} broker groups) {startup_text};\n{leaders}."

    def header(self) -> tuple[str, ...]:
        site = ("Site",) if self.cluster.standby else ()
        if len(self.leaders) == 1:
            return "Server", "Address", "Role", *site
        return "Server", *(f"Address in {group}" for group in self.leaders), *site

    def rows(self) -> list[tuple[str, ...]]:
        """Return a row for each server, with its client address in each broker group."""
        if not self.cluster.standby:
            return self._rows_at(MAIN)
        return [(*row, site) for site in self.cluster.layout.sites for row in self._rows_at(site)]

    def _rows_at(self, site: str) -> list[tuple[str, ...]]:
        layout = self.cluster.layout
        members = layout.members_at(site)
        addresses = [layout.group_addresses(group) for group in self.leaders]
        if len(self.leaders) > 1:
            padding = ("",) * (len(self.leaders) - 1)
            return [
                ("name server", layout.namesrv_at(site), *padding),
                *((m.node, *(by_node[m.node] for by_node in addresses)) for m in members),
            ]
        rows = [("name server", layout.namesrv_at(site), "")]
        other_role = "follower" if site == layout.site_of(self.leader) else ""
        for member in members:
            role = "leader" if member.node == self.leader else other_role
            rows.append((member.node, addresses[0][member.node], role))
        return [*rows]

    def other_addresses(self) -> str:
        """Return the lines that list the remaining addresses and the data directory."""
        layout = self.cluster.layout
        rows = [
            (group, f"{address}, the stable address that clients get from the name server")
            for group, leader in self.leaders.items()
            if (address := layout.stable_addresses_at(layout.site_of(leader)).get(group))
        ]
        rows += [("gRPC", self.cluster.grpc_endpoints), ("console", self.console)]
        for number, (name, address) in enumerate(self.cluster.layout.metrics.items()):
            rows.append(("" if number else "metrics", f"http://{address}/metrics  {name}"))
        if layout.group_processes:
            rows.append(("", f"each further group adds {GROUP_STEP} to a broker's metrics port"))
        rows.append(("data", str(self.cluster.directory)))
        return "\n".join(f"  {name:<12} {value}" for name, value in rows)

    def snippet(self) -> str:
        return (
            "import anyio\n"
            "from dledger_py.client import connect\n"
            "\n"
            "async def main():\n"
            f'    async with connect("{self.cluster.namesrv_address}") as mq:\n'
            '        print(await mq.send("Orders", b"hello"))\n'
            "\n"
            "anyio.run(main)\n"
        )

    def commands(self) -> list[str]:
        """Return suggested next commands, omitting options that are set to their defaults."""
        data = short_path(self.cluster.directory)
        data_option = "" if data == DATA else f" --data {data}"
        address = self.cluster.namesrv_address
        namesrv_option = "" if address == NAMESRV else f" -n {shlex.quote(address)}"
        site_commands = [f"{program()} site status{namesrv_option}"] if self.cluster.standby else []
        return [
            f"{program()} cluster status{data_option}",
            f"{program()} cluster kill-leader{data_option}",
            f"{program()} cluster start {self.leader}{data_option}",
            f"{program()} admin clusterList{namesrv_option}",
            *site_commands,
        ]

    def plain(self) -> str:
        lines = (
            f"  {name:<12} {''.join(f'{c:<22}' for c in cells)}" for name, *cells in self.rows()
        )
        table = "\n".join(line.rstrip() for line in lines)
        return f"{self.headline()}\n{table}\n{self.other_addresses()}\n"


def run(
    *,
    directory: Path,
    nodes: int,
    groups: int,
    ports: str,
    namesrv_port: int,
    base_port: int,
    host: str,
    flush: str,
    settings: tuple[str, ...],
    ready_fd: int | None,
    stable_address: bool,
    standby: int,
) -> None:
    """Run the cluster until SIGINT or SIGTERM arrives.

    **Raises** ClusterError if the cluster cannot be started.
    """
    cluster = LocalCluster(
        directory,
        nodes=nodes,
        standby=standby,
        groups=groups,
        group_processes=True,
        ports=FreePorts()
        if ports == "free"
        else FixedPorts(namesrv=namesrv_port, brokers=base_port),
        host=host,
        stable_address=stable_address,
        flush="async" if flush == "async" else "sync",
        settings=dict(setting.split("=", 1) for setting in settings),
        metrics=not any(setting.startswith("metrics.") for setting in settings),
        on_exit=lambda name, code: say(
            f"{name} terminated with {describe_exit(code)}; restart it with: {program()} cluster "
            f"start {name} --data {directory}",
            style="bold red",
        ),
    )
    process.raise_file_limit()
    trio.run(_until_stopped, cluster, ready_fd)


async def _until_stopped(cluster: LocalCluster, ready_fd: int | None) -> None:
    with open_signals() as signals:
        failure: ClusterError | OSError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on_signal, signals, nursery.cancel_scope)
            try:
                await _run_cluster(cluster, ready_fd)
            except (ClusterError, OSError) as error:
                # Raise the error after the nursery exits, to avoid an exception group.
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure


async def _cancel_on_signal(signals: Signals, scope: trio.CancelScope) -> None:
    await signals.wait_stop()
    say("stopping …")
    scope.cancel()


async def _run_cluster(cluster: LocalCluster, ready_fd: int | None) -> None:
    started_s = time.monotonic()
    descriptors.reserve(RESERVED_DESCRIPTORS)
    async with cluster.running():
        first_broker = cluster.layout.members[0].address
        await check_room_to_lead(cluster.directory, cluster.admin(), first_broker)
        await cluster.wait_leaders(timeout_s=FIRST_LEADER_TIMEOUT_S)
        await cluster.wait_preferred(timeout_s=PREFERRED_LEADER_TIMEOUT_S)
        await cluster.wait_peers(timeout_s=PEERS_TIMEOUT_S)
        leaders = await cluster.wait_leaders(timeout_s=FIRST_LEADER_TIMEOUT_S)
        console_socket = _listen_for_console(cluster)
        report = _Report(
            cluster=cluster,
            leaders=leaders,
            took_s=time.monotonic() - started_s,
            console="http://{}:{}/".format(*console_socket.getsockname()),
        )
        _show(report)
        if ready_fd is not None:
            os.write(ready_fd, report.plain().encode())
            os.close(ready_fd)
        async with trio.open_nursery() as nursery:
            # Do not give the console the servers' certificate. Otherwise, any local user could
            # access the cluster through the console.
            tls = SecurityFiles.of(cluster.settings).tls_context(with_certificate=False)
            nursery.start_soon(
                partial(console.serve, console_socket, cluster.namesrv_address, tls=tls)
            )
            await nursery.start(control.serve, cluster)
            await _watch_leaders(cluster, leaders)


def _listen_for_console(cluster: LocalCluster) -> socket.socket:
    """Open the console's listening socket.

    If the cluster uses default ports, the console's default port is tried first. Any free port is
    used as a fallback.
    """
    make_address = partial(ListenAddress, setting="console", host="127.0.0.1")
    if cluster.ports == FixedPorts():
        with suppress(CannotListen):
            return listen_at(make_address(port=console.DEFAULT_PORT))
    return listen_at(make_address(port=0))


async def _watch_leaders(cluster: LocalCluster, leaders: Mapping[str, str | None]) -> None:
    """Report every leader change until the task is cancelled."""
    previous = leaders
    while True:
        await trio.sleep(LEADER_POLL_INTERVAL_S)
        current = await cluster.leaders()
        for group, leader in current.items():
            if leader == previous.get(group):
                continue
            suffix = "" if len(current) == 1 else f" of {group}"
            if leader is None:
                say(f"{group} has no leader" if suffix else "no leader", style="bold red")
            else:
                say(f"{leader} became the leader{suffix}", style="bold green")
        previous = current


def _show(report: _Report) -> None:
    say(report.headline(), style="bold green")
    print_table(report.header(), report.rows())
    say()
    say(report.other_addresses())
    say()
    say("Send a message:", style="bold")
    say()
    for line in report.snippet().splitlines():
        say(f"    {line}".rstrip())
    say()
    say("From another shell:", style="bold")
    say()
    for command in report.commands():
        say(f"    {command}")
    say()
    say("Press Ctrl-C to stop the cluster. Its data is kept.")
