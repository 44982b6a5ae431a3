"""The `dledger admin` commands that show and change the members of broker groups."""

from collections.abc import Sequence
from typing import Any, Final

import click
import trio

from dledger_py.admin import Admin, MemberState
from dledger_py.admin.health.health import Severity, evaluate_health
from dledger_py.admin.records import RaftState, raft_states
from dledger_py.admin.requests.membership import permanent_learners
from dledger_py.cli.admin.command_group import admin, broker_option, common_options, run_admin
from dledger_py.cli.options.connection import selected_name_servers
from dledger_py.cli.options.quantities import Duration
from dledger_py.cli.terminal.exits import FAILED, UNCERTAIN, fail
from dledger_py.cli.terminal.output import (
    Field,
    print_json,
    print_records,
    print_result,
    print_table,
    say,
)
from dledger_py.cli.terminal.progress import progress_reporter
from dledger_py.runtime.progress import ProgressReporter

CATCH_UP_POLL_INTERVAL_S: Final = 0.25


def _broker_id(member: MemberState) -> int | None:
    """Return the member's broker id, or None if it is not in any name server's routes."""
    return member.broker_id if member.broker_id >= 0 else None


def _role(member: MemberState) -> str:
    if member.failure is not None:
        return "unknown" if member.rejection else "down"
    return "standby" if member.site_state == "standby" else member.role


def _rate(member: MemberState, per_s: float) -> str:
    return f"{per_s:.2f}" if member.runtime else ""


MEMBER = (
    Field("cluster", "Cluster Name", "cluster"),
    Field("brokerName", "Broker Name", "broker_name"),
    Field("brokerId", ">BID", _broker_id),
    Field("address", "Addr", "address"),
    Field("version", "Version", "version"),
    Field("role", "Role", _role),
    Field("term", ">Term", "term"),
    Field("putTps", ">InTPS", "put_per_s", text=lambda m: _rate(m, m.put_per_s)),
    Field("getTps", ">OutTPS", "get_per_s", text=lambda m: _rate(m, m.get_per_s)),
    Field("failure", "", "failure"),
    Field("node", "Node", "node"),
    Field("membership", "", "membership"),
    Field("site", "", "site"),
    Field("dledgerVersion", "Release", "release"),
)
CLOSED = Field("closed", "Closed", "closed", lambda closed: "closed" if closed else "")

RAFT_MEMBER = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("node", "Node", "node"),
    Field("address", "Addr", "address"),
    Field("role", "Role", "role"),
    Field("membership", "Member", "membership"),
    Field("term", ">Term", "term"),
    Field("lastIndex", ">Last", "last_index"),
    Field("durableIndex", ">Durable", "durable_index"),
    Field("committedIndex", ">Committed", "committed_index"),
    Field("appliedIndex", ">Applied", "applied_index"),
    Field("snapshotIndex", ">Snapshot", "snapshot_index"),
    Field("lag", ">Lag", "lag"),
    Field("failure", "", "failure"),
)

_group_option = click.option(
    "-b",
    "--brokerName",
    "broker_name",
    help="Broker group name. Required if there are several groups.",
)
_shown_cluster = click.option("-c", "--clusterName", "cluster", help="Show only this cluster.")
_wait = click.option(
    "--wait",
    "wait_s",
    type=Duration(min_s=1, max_days=7),
    help="How long to wait for members to catch up, such as 10m. Progress is shown while "
    "waiting. The exit code is 4 if the members do not catch up in time.",
)


@admin.command("clusterList")
@common_options
@_shown_cluster
@click.option(
    "-m",
    "--moreStats",
    "show_totals",
    is_flag=True,
    help="Show the total numbers of stored and delivered messages instead of the usual columns.",
)
def cluster_list(as_json: bool, cluster: str | None, show_totals: bool) -> None:
    """List the members of all broker groups.

    The exit code is 1 if a group has no leader or no majority, or if a registered member does not
    respond.
    """
    members = run_admin(Admin.cluster_list, cluster=cluster)
    if as_json or not show_totals:
        shows_closed = as_json or any(member.closed for member in members)
        print_records(members, (*MEMBER, CLOSED) if shows_closed else MEMBER, as_json=as_json)
    else:
        headings = ["Cluster Name", "Broker Name", ">BID", ">In Total", ">Out Total"]
        keys = ("msgPutTotalTodayNow", "msgGetTotalTodayNow")
        print_table(
            headings,
            [
                (m.cluster, m.broker_name, _broker_id(m), *(m.runtime.get(key) for key in keys))
                for m in members
            ],
        )
    _exit_if_unavailable(members)


@admin.command("raftStatus")
@common_options
@_shown_cluster
@_wait
def raft_status(as_json: bool, cluster: str | None, wait_s: float | None) -> None:
    """Show each member's Raft state (not in mqadmin).

    The exit code is 1 if a group has no leader or no majority, or if a registered member does not
    respond.
    """
    _wait_for_catch_up(as_json, wait_s, cluster=cluster)
    members = run_admin(Admin.cluster_list, cluster=cluster)
    print_records(raft_states(members), RAFT_MEMBER, as_json=as_json)
    _exit_if_unavailable(members)


@admin.command("transferLeader")
@common_options
@click.option(
    "-t",
    "--to",
    "node",
    required=True,
    help="The member that should become the leader, such as n1.",
)
@_group_option
def transfer_leader(as_json: bool, node: str, broker_name: str | None) -> None:
    """Transfer leadership to a member (not in mqadmin)."""
    group = run_admin(Admin.transfer_leader, node, broker_name=broker_name)
    text = f"{node} is the leader of {group}"
    print_result({"brokerName": group, "leader": node}, text, as_json=as_json)


@admin.command("addMember")
@common_options
@click.option("-m", "--member", "node", required=True, help="The new member, such as n3.")
@click.option(
    "-a",
    "--address",
    required=True,
    help="The member's peer address, as host:port.",
)
@click.option(
    "--learner",
    is_flag=True,
    help="Keep the member as a learner, which receives the log but never votes.",
)
@click.option(
    "--site",
    help="The member's site. Unless the voters are there, it becomes a standby member. The initial "
    "members are at the site `main`.",
)
@_group_option
@_wait
def add_member(
    as_json: bool,
    node: str,
    address: str,
    learner: bool,
    site: str | None,
    broker_name: str | None,
    wait_s: float | None,
) -> None:
    """Add a member to a broker group (not in mqadmin).

    Start the member first, with an empty data directory and ledger.join = true. The member receives
    the log as a learner and becomes a voter automatically once it has caught up. Use raftStatus to
    follow its progress.
    """
    group = run_admin(
        Admin.add_member, node, address, broker_name=broker_name, stays_learner=learner, site=site
    )
    role = f"at the site {site}" if site else "as a learner"
    _report_change(as_json, group, node, "added", f"{node} was added to {group} {role}")
    _wait_for_catch_up(as_json, wait_s, member=(group, node), voting=not learner)


@admin.command("removeMember")
@common_options
@click.option("-m", "--member", "node", required=True, help="The member to remove, such as n3.")
@_group_option
def remove_member(as_json: bool, node: str, broker_name: str | None) -> None:
    """Remove a member permanently (not in mqadmin)."""
    group = run_admin(Admin.remove_member, node, broker_name=broker_name)
    _report_change(as_json, group, node, "removed", f"{node} was removed from {group}")


@admin.command("replaceMember")
@common_options
@click.option("-m", "--member", "node", required=True, help="The member to replace, such as n3.")
@click.option(
    "-a",
    "--address",
    help="The member's new peer address, if it has changed.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Replace the member even if it is the leader or is following the leader.",
)
@_group_option
@_wait
def replace_member(
    as_json: bool,
    node: str,
    address: str | None,
    force: bool,
    broker_name: str | None,
    wait_s: float | None,
) -> None:
    """Re-add a member after data loss (not in mqadmin).

    The member rejoins its broker group as a learner. You can run this command while the member is
    running. A member with an empty data directory has lost its record of past votes, so the group
    ignores it until you run this command.

    If the member still has its data, --force is required. A replaced member cannot vote until it
    has received the log again.
    """
    group = run_admin(
        Admin.replace_member, node, address=address, broker_name=broker_name, force=force
    )
    _report_change(as_json, group, node, "replaced", f"{node} rejoined {group} as a learner")
    _wait_for_catch_up(as_json, wait_s, member=(group, node), voting=True)


def _wait_for_catch_up(as_json: bool, wait_s: float | None, **selection: Any) -> None:
    if wait_s is None:
        return

    with progress_reporter(as_json=as_json) as progress:
        if not run_admin(wait_caught_up, progress, wait_s, **selection):
            fail(
                f"the members did not catch up within {wait_s:g} s; run raftStatus to see each "
                "member's progress",
                UNCERTAIN,
            )


async def wait_caught_up(
    admin: Admin,
    progress: ProgressReporter,
    timeout_s: float,
    *,
    cluster: str | None = None,
    member: tuple[str, str] | None = None,
    voting: bool = False,
) -> bool:
    """Wait until members have caught up with their leader.

    *member* is a (broker group, node) pair, or None to wait for all members.

    A member has caught up once it has applied everything that was committed at the previous poll.
    The current commit index is not used, because members might never reach it under load. If
    *voting* is true, the members must also be voters, unless they are not meant to vote.
    Return False if *timeout_s* expires first.
    """
    previous_commits: dict[str, int] = {}
    lag_max = 0
    with trio.move_on_after(timeout_s):
        while True:
            members = await admin.cluster_list(cluster=cluster)
            states = raft_states(members)
            selected_states = [
                state for state in states if member in (None, (state.broker_name, state.node))
            ]
            current_commits = _commit_indexes(states)
            target_indexes, previous_commits = current_commits | previous_commits, current_commits
            lag = sum(
                max(0, target_indexes.get(state.broker_name, 0) - (state.applied_index or 0))
                for state in selected_states
            )
            if lag and not lag_max:
                progress.begin("catching up", lag, "entries")
            if lag_max := max(lag_max, lag):
                progress.update(lag_max - lag, lag_max)
            have_leaders = all(state.broker_name in current_commits for state in selected_states)
            are_voters = not voting or all(
                _has_final_role(state, members) for state in selected_states
            )
            are_usable = all(
                _has_usable_data(m) for m in members if member in (None, (m.broker_name, m.node))
            )
            if selected_states and have_leaders and are_voters and are_usable and not lag:
                return True
            await trio.sleep(CATCH_UP_POLL_INTERVAL_S)
    return False


def _has_final_role(state: RaftState, members: Sequence[MemberState]) -> bool:
    """Check whether a member is a voter, a standby member or a permanent learner."""
    return state.membership in ("voter", "standby") or any(
        state.node in permanent_learners(leader.runtime)
        for leader in members
        if (leader.broker_name, leader.role) == (state.broker_name, "leader")
    )


def _has_usable_data(member: MemberState) -> bool:
    """Check what indexes do not show: whether a standby member could take over."""
    if member.membership != "standby":
        return not member.is_outdated
    lag = member.standby_lag
    return member.site_state == "standby" and lag is not None and not lag.missing_chunks


def _commit_indexes(states: Sequence[RaftState]) -> dict[str, int]:
    leaders = sorted(
        (state for state in states if state.role == "leader"), key=lambda s: s.term or 0
    )
    return {
        leader.broker_name: leader.committed_index for leader in leaders if leader.committed_index
    }


def _report_change(as_json: bool, group: str, node: str, change: str, text: str) -> None:
    print_result({"brokerName": group, "node": node, "change": change}, text, as_json=as_json)


@admin.command("brokerStatus")
@common_options
@broker_option("Show a broker of this broker group, or the broker at this address.")
@click.option("-c", "--clusterName", "cluster", help="Show the leaders of this cluster.")
def broker_status(as_json: bool, broker: str | None, cluster: str | None) -> None:
    """Show the runtime statistics of brokers."""
    states = run_admin(Admin.broker_status, broker_address=broker, cluster=cluster)
    if as_json:
        print_json([{"address": s.address, "table": dict(sorted(s.table.items()))} for s in states])
        return
    for state in states:
        say(state.address, style="bold")
        print_table(["Key", "Value"], sorted(state.table.items()))


def _exit_if_unavailable(members: Sequence[MemberState]) -> None:
    """Report which members are down and how that affects their groups.

    **Raises** Exit if a broker group is unavailable, or if clients are routed to a member that does
    not respond.
    """
    if not members:
        fail(f"no broker is registered with {selected_name_servers()}")
    omitted = ("disk", "protection", "file", "backup")
    findings = [item for item in evaluate_health((), members).findings if item.about not in omitted]
    for finding in findings:
        click.echo(f"dledger: {finding.text}", err=True)
    if any(problem.severity is Severity.UNAVAILABLE for problem in findings) or any(
        member.failure is not None and member.broker_id >= 0 for member in members
    ):
        raise click.exceptions.Exit(FAILED)
