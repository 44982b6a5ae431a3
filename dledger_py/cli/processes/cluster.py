"""The `dledger cluster` commands, which run a complete cluster on this machine."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from attrs import frozen

from dledger_py.cli.options.connection import DATA
from dledger_py.cli.options.declarations import JSON
from dledger_py.cli.options.quantities import Duration
from dledger_py.cli.terminal.exits import DONE, FAILED, UNREACHABLE, fail
from dledger_py.cli.terminal.output import print_json, print_table, program, say

if TYPE_CHECKING:
    from dledger_py.admin.records import MemberState
    from dledger_py.cluster.attached import AttachedCluster

START_WAIT_S = 60.0
"""How long `start` waits for a response from the cluster's parent process.

It exceeds the parent process's timeout for starting a server.
"""

_data = click.option(
    "--data",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=DATA,
    show_default=True,
    help="Directory for the cluster's data, configuration and logs.",
)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def cluster() -> None:
    """Run a cluster on this machine.

    The cluster consists of a name server and brokers, which form one or more broker groups.
    """


@cluster.command()
@_data
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    default=3,
    show_default=True,
    help="Number of nodes, each of which stands for a machine.",
)
@click.option(
    "--standby",
    type=click.IntRange(0, 8),
    default=0,
    help="Number of additional broker processes at the standby site `west`, which has its own "
    "name server.",
)
@click.option(
    "--groups",
    type=click.IntRange(1, 9),
    default=1,
    show_default=True,
    help="Number of broker groups. Each node runs a process for every group, and leadership is "
    "spread across the nodes. A higher number adds groups to an existing cluster.",
)
@click.option(
    "--ports",
    type=click.Choice(["fixed", "free"]),
    default="fixed",
    show_default=True,
    help="Use RocketMQ's default ports (fixed), or let the system choose unused ports (free).",
)
@click.option("--namesrv-port", type=int, default=9876, show_default=True, help="Name server port.")
@click.option(
    "--base-port",
    type=int,
    default=10911,
    show_default=True,
    help="Port of the first broker. The ports of subsequent brokers increase in steps of 10.",
)
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="Address to listen on. Clients also connect to this address. Beyond loopback, it needs "
    "--set access.mode=MODE.",
)
@click.option(
    "--flush",
    type=click.Choice(["sync", "async"]),
    default="sync",
    show_default=True,
    help="Acknowledge a message when a majority has it on disk (sync) or in memory (async).",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="Set a broker setting; repeatable. The settings access.* and tls.* also apply to the "
    "name server.",
)
@click.option(
    "--stable-address/--no-stable-address",
    default=True,
    show_default=True,
    help="Give clients a single address for each broker group. The address always points to the "
    "current leader.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Run the cluster in the background until `dledger cluster down` stops it.",
)
@click.option("--ready-fd", type=int, hidden=True)
def up(detach: bool, **options: Any) -> None:
    """Start a cluster and run it until Ctrl-C is pressed."""
    from dledger_py.cluster.disk import check_room_to_start

    for setting in options["settings"]:
        if "=" not in setting:
            raise click.BadParameter(f"expected KEY=VALUE, got {setting!r}", param_hint="--set")
    _check_exposure(options["host"], options["settings"])
    check_room_to_start(options["directory"])
    if detach:
        _detach(options)
    else:
        from dledger_py.cli.processes.cluster_up import run

        run(**options)


def _check_exposure(host: str, settings: Sequence[str]) -> None:
    """Refuse here what each server would refuse, before any file is written."""
    from dledger_py.access.exposure import MODE, require_loopback
    from dledger_py.runtime.port_checks import ListenAddress
    from dledger_py.runtime.settings import SettingsError, settings_in_environment

    names = [setting.partition("=")[0] for setting in settings]
    if MODE not in (*names, *settings_in_environment(MODE)):
        try:
            require_loopback([ListenAddress(setting="--host", host=host, port=0)])
        except SettingsError as error:
            fail(str(error), error.exit_code)


@cluster.command()
@_data
@JSON
def status(directory: Path, as_json: bool) -> None:
    """Show which servers are running and which are leaders.

    The exit code is 0 if every broker group has a leader, 1 if a group has no leader, and 3 if the
    cluster is not running.
    """
    attached = _attach(directory)
    groups = _query_groups(attached)
    if as_json:
        print_json(_status_document(attached, groups))
    else:
        _show_status(attached, groups)
        for group in groups:
            if group.stable_address:
                say(f"Clients connect to {group.name} at {group.stable_address}.")
        if not attached.parent_alive:
            command = f"{program()} {attached.start_arguments}"
            say(f"the cluster is not running; to start it, run: {command}")
        for group in groups if attached.parent_alive else ():
            if group.leader is None:
                suffix = "" if len(groups) == 1 else f": {group.name}"
                say(f"no leader is known{suffix}", style="bold red")
    have_leaders = all(group.leader is not None for group in groups)
    code = UNREACHABLE if not attached.parent_alive else DONE if have_leaders else FAILED
    raise click.exceptions.Exit(code)


def _status_document(attached: AttachedCluster, groups: Sequence[GroupStatus]) -> dict[str, Any]:
    """Return the status as a JSON document.

    The top-level `leader`, and the `role` and `term` of each server, refer to the first broker
    group.
    """
    first = groups[0]
    return {
        "cluster": attached.state.cluster_name,
        "group": first.name,
        "running": attached.parent_alive,
        "leader": first.leader,
        "directory": str(attached.directory),
        "servers": [
            {
                "name": server.name,
                "site": server.site,
                "address": server.address,
                "pid": server.pid,
                "state": server.state,
                "role": first.role(server.name),
                "term": first.term(server.name),
                "log": server.log_path,
            }
            for server in attached.servers()
        ],
        "groups": [
            {
                "name": group.name,
                "leader": group.leader,
                "stable_address": group.stable_address,
                "members": [
                    {
                        "node": node,
                        "address": address,
                        "role": group.role(node),
                        "term": group.term(node),
                    }
                    for node, address in group.addresses.items()
                ],
            }
            for group in groups
        ],
    }


def _show_status(attached: AttachedCluster, groups: Sequence[GroupStatus]) -> None:
    servers = attached.servers()
    rows: list[tuple[object, ...]]
    if len(groups) == 1:
        (group,) = groups
        header = ["Server", "Address", ">Pid", "State", "Role", ">Term"]
        rows = [
            (s.name, s.address, s.pid, s.state, group.role(s.name), group.term(s.name))
            for s in servers
        ]
    else:
        header = ["Server", ">Pid", "State", "Leads"]
        rows = [
            (s.name, s.pid, s.state, ", ".join(g.name for g in groups if g.leader == s.name))
            for s in servers
        ]
    if len(attached.state.sites) > 1:
        header.insert(0, "Site")
        rows = [(server.site, *row) for server, row in zip(servers, rows, strict=True)]
    print_table(header, rows)
    if len(groups) == 1:
        return
    say()
    print_table(
        ["Group", "Leader", ">Term", *groups[0].addresses],
        [
            (g.name, g.leader, g.term(g.leader) if g.leader else "", *g.addresses.values())
            for g in groups
        ],
    )


@cluster.command("kill-leader")
@_data
@JSON
@click.option("--group", help="Kill the leader of this broker group. Defaults to the first group.")
@click.option(
    "--wait",
    "wait_s",
    type=Duration(),
    default="15s",
    show_default=True,
    help="How long to wait for a new leader.",
)
def kill_leader(directory: Path, as_json: bool, group: str | None, wait_s: float) -> None:
    """Kill the leader of a broker group with SIGKILL.

    The command then reports the new leader of each group that lost its leader.
    """
    attached = _attach(directory)
    attached.check_running()
    group_names = attached.state.broker_names
    if group is not None and group not in group_names:
        fail(f"broker group {group!r} does not exist (available: {', '.join(group_names)})")
    group = group or group_names[0]
    leader = _wait_leaders(attached, wait_s, (group,), other_than=None).get(group)
    if leader is None:
        fail(
            f"there was no leader to kill after waiting {wait_s:g} s; for details, run: "
            f"{program()} cluster status"
        )
    led_groups = tuple(
        state.name for state in _query_groups(attached) if state.leader == leader
    ) or (group,)
    started_s = time.monotonic()
    elapsed_s: dict[str, float] = {}
    pid = attached.kill(leader)
    successors = _wait_leaders(
        attached,
        wait_s,
        led_groups,
        other_than=leader,
        on_leader=lambda name: elapsed_s.setdefault(name, time.monotonic() - started_s),
    )
    if as_json:
        print_json(
            {
                "killed": leader,
                "pid": pid,
                "leader": successors.get(group),
                "seconds": elapsed_s.get(group),
                "groups": [
                    {"name": name, "leader": successors.get(name), "seconds": elapsed_s.get(name)}
                    for name in led_groups
                ],
            }
        )
    else:
        detail = "" if len(group_names) == 1 else f", the leader of {', '.join(led_groups)}"
        say(f"killed {leader} (pid {pid}){detail}")
        for name, successor in successors.items():
            suffix = "" if len(group_names) == 1 else f" of {name}"
            say(
                f"{successor} became the leader{suffix} after {elapsed_s[name]:.2f} s",
                style="bold green",
            )
        say(f"to restart {leader}, run: {program()} cluster start {leader} --data {directory}")
    if len(successors) < len(led_groups):
        fail(
            f"no new leader was elected within {wait_s:g} s; check that a majority of the "
            "members is still running"
        )


@cluster.command()
@_data
@click.argument("name")
def kill(directory: Path, name: str) -> None:
    """Kill a server or a whole site with SIGKILL.

    NAME is a broker node (n0, n1, …), namesrv, or a site (main or west).
    """
    attached = _attach(directory)
    attached.check_running()
    say(f"killed {', '.join(attached.kill_servers(name))}")
    say(f"to restart {name}, run: {program()} cluster start {name} --data {directory}")


@cluster.command()
@_data
@click.argument("name")
def start(directory: Path, name: str) -> None:
    """Restart a server or a site that is down.

    NAME is a broker node (n0, n1, …), namesrv, or a site (main or west).
    """
    from dledger_py.cluster import control

    _attach(directory).check_running()
    control.send_request(directory.absolute(), {"start": name}, timeout_s=START_WAIT_S)
    say(f"{name} is running again", style="green")


@cluster.command()
@_data
def down(directory: Path) -> None:
    """Shut down a running cluster gracefully and keep its data."""
    was_running = _attach(directory).down()
    say("stopped" if was_running else "the cluster was not running")


@frozen(kw_only=True)
class GroupStatus:
    """The state of a broker group, as reported by the name server and by its members."""

    name: str
    addresses: Mapping[str, str]
    leader: str | None
    """The leader according to the name server, or None if no running leader is registered."""
    roles: Mapping[str, tuple[str, str]]
    """The role and term that each member reports, keyed by node."""
    stable_address: str | None
    """The stable address at the leader's site."""

    def role(self, node: str) -> str:
        return self.roles.get(node, ("", ""))[0]

    def term(self, node: str) -> str:
        return self.roles.get(node, ("", ""))[1]


def _attach(directory: Path) -> AttachedCluster:
    from dledger_py.cluster.attached import AttachedCluster

    return AttachedCluster.find(directory)


def _query_groups(attached: AttachedCluster) -> Sequence[GroupStatus]:
    """Return the state of every broker group, based on the servers that respond."""
    import trio

    from dledger_py.client.errors import ClientError
    from dledger_py.cluster.leaders import remaining_groups
    from dledger_py.cluster.state import MAIN

    members: Sequence[MemberState] = ()
    names: Sequence[str] = attached.state.broker_names
    if attached.parent_alive:
        admin = attached.state.security.admin(attached.state.name_servers, 1.0)
        with suppress(ClientError):  # Without a response, no leader is known.
            members = trio.run(admin.cluster_list)
            names = remaining_groups(names, trio.run(admin.cluster_routes))
    running_nodes = {server.name for server in attached.servers() if server.state == "running"}
    groups = []
    for name in names:
        leader = None
        roles: dict[str, tuple[str, str]] = {}
        for member in members:
            node = attached.node_at(member.address)
            if member.broker_name != name or node is None or member.failure is not None:
                continue
            role = "standby" if member.site_state == "standby" else member.role
            roles[node] = (role, "" if member.term is None else str(member.term))
            if member.broker_id == 0 and node in running_nodes:
                leader = node
        site = attached.state.broker(leader).site if leader else MAIN
        addresses = {broker.name: broker.groups[name] for broker in attached.state.brokers}
        groups.append(
            GroupStatus(
                name=name,
                addresses=addresses,
                leader=leader,
                roles=roles,
                stable_address=attached.state.stable_addresses_at(site).get(name),
            )
        )
    return groups


def _wait_leaders(
    attached: AttachedCluster,
    wait_s: float,
    groups: Collection[str],
    *,
    other_than: str | None,
    on_leader: Callable[[str], object] = lambda group: None,
) -> dict[str, str]:
    """Wait up to *wait_s* for these groups to have a leader, and return the leaders by group.

    Groups that still have no leader after the timeout are omitted. *on_leader* is called with a
    group's name as soon as its leader is known.
    """
    import trio

    from dledger_py.cluster.leaders import addresses_by_group
    from dledger_py.cluster.local import LEADER_POLL_S

    leaders: dict[str, str] = {}

    async def wait() -> None:
        with trio.move_on_after(wait_s):
            while True:
                routes = await addresses_by_group(
                    attached.state.name_servers, attached.state.security
                )
                for group in groups:
                    node = attached.node_at(routes.get(group, {}).get(0, ""))
                    if node is not None and node != other_than and group not in leaders:
                        leaders[group] = node
                        on_leader(group)
                if len(leaders) == len(groups):
                    return
                await trio.sleep(LEADER_POLL_S)

    trio.run(wait)
    return leaders


def _detach(options: dict[str, Any]) -> None:
    """Run the same command in a new session, and print its report once the cluster is ready."""
    directory: Path = options["directory"]
    log_path = directory / "logs" / "keeper.log"
    directory.mkdir(0o700, parents=True, exist_ok=True)
    log_path.parent.mkdir(exist_ok=True)
    read_end, write_end = os.pipe()
    arguments = ["--data", str(directory), "--ready-fd", str(write_end)]
    for name in ("nodes", "groups", "ports", "namesrv_port", "base_port", "host", "flush"):
        arguments += [f"--{name.replace('_', '-')}", str(options[name])]
    arguments += ["--standby", str(options["standby"])]
    if not options["stable_address"]:
        arguments.append("--no-stable-address")
    for setting in options["settings"]:
        arguments += ["--set", setting]
    with log_path.open("wb") as log:
        parent = subprocess.Popen(
            [sys.executable, "-P", "-m", "dledger_py.cli", "cluster", "up", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(write_end,),
            start_new_session=True,
        )
    os.close(write_end)
    with os.fdopen(read_end) as ready:
        report = ready.read()
    if not report:
        code = parent.wait()
        click.echo(log_path.read_text(errors="replace").rstrip(), err=True)
        raise click.exceptions.Exit(code or FAILED)
    say(report.rstrip())
    say(
        f"The cluster is running in the background. To stop it, run: {program()} cluster down "
        f"--data {directory}"
    )
