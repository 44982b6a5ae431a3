"""`dledger cluster up`: starts a cluster, reports its state, and stops it at the end."""

import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio
from attrs import frozen

from dledger_py import console
from dledger_py.cli.connection import DATA, NAMESRV
from dledger_py.cli.exits import DONE
from dledger_py.cli.output import columns, print_table, program, say, short_path
from dledger_py.cluster import control
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import FixedPorts, FreePorts, LocalCluster
from dledger_py.cluster.security import SecurityFiles
from dledger_py.cluster.servers import describe_exit
from dledger_py.runtime import descriptors, process
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, listen_at
from dledger_py.runtime.signals import Signals, open_signals

LEADER_WATCH_S = 0.5
"""How often to look for a change of leadership once all servers run: only a person waits for it."""

FIRST_LEADER_WAIT_S = 30.0

KEEPER_DESCRIPTORS = 384
"""Kept from the console's browsers, for the servers' processes, ports and connections."""

PREFERRED_WAIT_S = 20.0
"""How long to wait until each group is led by its preferred node, which takes a second or two in
most cases. A later change is reported when it happens."""


@frozen(kw_only=True)
class _Report:
    """The state of the cluster once it serves: for a person, or for the process that started this
    one."""

    cluster: LocalCluster
    leaders: Mapping[str, str]
    """Of each group."""
    took_s: float
    console: str

    @property
    def leader(self) -> str:
        """Of the first group."""
        return next(iter(self.leaders.values()))

    def headline(self) -> str:
        count = len(self.cluster.members)
        brokers = "1 broker" if count == 1 else f"{count} brokers"
        serve = f"and a name server serve after {self.took_s:.1f} s"
        if len(self.leaders) == 1:
            return f"{brokers} {serve}; {self.leader} leads."
        led = ", ".join(f"{node} leads {group}" for group, node in self.leaders.items())
        return f"{brokers} with {len(self.leaders)} groups {serve};\n{led}."

    def header(self) -> tuple[str, ...]:
        if len(self.leaders) == 1:
            return "Server", "Address", "Role"
        return "Server", *(f"Address in {group}" for group in self.leaders)

    def rows(self) -> list[tuple[str, ...]]:
        """Each server and its address for clients; for several groups, one column each."""
        places = self.cluster.layout.members
        if len(self.leaders) > 1:
            none = ("",) * (len(self.leaders) - 1)
            return [
                ("name server", self.cluster.namesrv_address, *none),
                *((place.node, *place.addresses) for place in places),
            ]
        rows = [("name server", self.cluster.namesrv_address, "")]
        for place in places:
            role = "leader" if place.node == self.leader else "follower"
            rows.append((place.node, place.address, role))
        return [*rows]

    def others(self) -> str:
        """The further addresses, and the folder."""
        rows = [
            (group, f"{address}, the stable address that clients get from the name server")
            for group, address in self.cluster.layout.stable_addresses.items()
        ]
        rows += [("gRPC", self.cluster.grpc_endpoints), ("console", self.console)]
        for number, (name, address) in enumerate(self.cluster.layout.metrics.items()):
            rows.append(("" if number else "metrics", f"http://{address}/metrics  {name}"))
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
        """Commands to try next; options with default values are left out."""
        data = short_path(self.cluster.directory)
        where = "" if data == DATA else f" --data {data}"
        address = self.cluster.namesrv_address
        asked = "" if address == NAMESRV else f" -n {address}"
        return [
            f"{program()} cluster status{where}",
            f"{program()} cluster kill-leader{where}",
            f"{program()} cluster start {self.leader}{where}",
            f"{program()} admin clusterList{asked}",
        ]

    def plain(self) -> str:
        lines = (
            f"  {name:<12} {''.join(f'{c:<22}' for c in cells)}" for name, *cells in self.rows()
        )
        table = "\n".join(line.rstrip() for line in lines)
        return f"{self.headline()}\n{table}\n{self.others()}\n"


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
    stable_address: bool = True,
) -> int:
    """Run the cluster until SIGINT or SIGTERM; returns the exit code. Raises: ClusterError."""
    cluster = LocalCluster(
        directory,
        nodes=nodes,
        groups=groups,
        ports=FreePorts()
        if ports == "free"
        else FixedPorts(namesrv=namesrv_port, brokers=base_port),
        host=host,
        stable_address=stable_address,
        flush="async" if flush == "async" else "sync",
        settings=dict(each.split("=", 1) for each in settings),
        metrics=not any(each.startswith("metrics.") for each in settings),
        on_exit=lambda name, code: say(
            f"{name} ended with {describe_exit(code)}; start it again: "
            f"{program()} cluster start {name} --data {directory}",
            style="bold red",
        ),
    )
    process.raise_file_limit()
    trio.run(_until_stopped, cluster, ready_fd)
    return DONE


async def _until_stopped(cluster: LocalCluster, ready_fd: int | None) -> None:
    with open_signals() as signals:
        failure: ClusterError | OSError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_at, signals, nursery.cancel_scope)
            try:
                await _keep(cluster, ready_fd)
            except (ClusterError, OSError) as error:  # out of the nursery, not as a group of one
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure


async def _cancel_at(signals: Signals, scope: trio.CancelScope) -> None:
    await signals.wait_stop()
    say("stopping …")
    scope.cancel()


async def _keep(cluster: LocalCluster, ready_fd: int | None) -> None:
    began = time.monotonic()
    descriptors.reserve(KEEPER_DESCRIPTORS)
    async with cluster.running():
        await cluster.wait_leaders(timeout_s=FIRST_LEADER_WAIT_S)
        await cluster.wait_preferred(timeout_s=PREFERRED_WAIT_S)
        leaders = await cluster.wait_leaders(timeout_s=FIRST_LEADER_WAIT_S)
        pages = _listen_for_console(cluster)
        report = _Report(
            cluster=cluster,
            leaders=leaders,
            took_s=time.monotonic() - began,
            console="http://{}:{}/".format(*pages.getsockname()),
        )
        _show(report)
        if ready_fd is not None:
            os.write(ready_fd, report.plain().encode())
            os.close(ready_fd)
        async with trio.open_nursery() as nursery:
            # Without the servers' certificate, which would let every local user in.
            security = SecurityFiles.of(cluster.settings)
            tls = security.tls and (security.ca or True)
            nursery.start_soon(partial(console.serve, pages, cluster.namesrv_address, tls=tls))
            await nursery.start(_serve_control, cluster)
            await _watch_leaders(cluster, leaders)


def _listen_for_console(cluster: LocalCluster) -> socket.socket:
    """At its default port beside the default ones, if that is free."""
    wanted = partial(ListenAddress, setting="console", host="127.0.0.1")
    if cluster.ports == FixedPorts():
        with suppress(CannotListen):
            return listen_at(wanted(port=console.DEFAULT_PORT))
    return listen_at(wanted(port=0))


async def _serve_control(
    cluster: LocalCluster, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    await control.serve(cluster, task_status=task_status)


async def _watch_leaders(cluster: LocalCluster, leaders: Mapping[str, str | None]) -> None:
    """Report each change of leadership, until cancelled."""
    shown = leaders
    while True:
        await trio.sleep(LEADER_WATCH_S)
        now = await cluster.leaders()
        for group, leader in now.items():
            if leader == shown[group]:
                continue
            of = "" if len(now) == 1 else f" {group}"
            if leader is None:
                say(f"no leader of{of}" if of else "no leader", style="bold red")
            else:
                say(f"{leader} leads{of} now", style="bold green")
        shown = now


def _show(report: _Report) -> None:
    say(report.headline(), style="bold green")
    print_table(columns(*report.header()), report.rows())
    say()
    say(report.others())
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
    say("Ctrl-C stops everything; the data stays.")
