"""`dledger admin`: the members of broker groups, their state, and changes of membership."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from dledger_py.cli.admin_group import BROKER_ADDRESS, admin, ask, common, one_place
from dledger_py.cli.exits import FAILED, UNCERTAIN, fail
from dledger_py.cli.output import Field, columns, print_json, print_records, print_table, say
from dledger_py.cli.progress import shown_progress

if TYPE_CHECKING:
    from dledger_py.admin import MemberState


def _broker_id(member: "MemberState") -> int | None:
    """The id at the name servers; None if none of them knows the member."""
    return member.broker_id if member.broker_id >= 0 else None


MEMBER = (
    Field("cluster", "Cluster Name", "cluster"),
    Field("brokerName", "Broker Name", "broker_name"),
    Field("brokerId", ">BID", _broker_id),
    Field("address", "Addr", "address"),
    Field("version", "Version", "version"),
    Field("role", "Role", lambda m: m.role if m.failure is None else "down"),
    Field("term", ">Term", "term"),
    Field("putTps", ">InTPS", "put_per_s", lambda m: f"{m.put_per_s:.2f}" if m.runtime else ""),
    Field("getTps", ">OutTPS", "get_per_s", lambda m: f"{m.get_per_s:.2f}" if m.runtime else ""),
    Field("failure", "", "failure"),
    Field("node", "Node", "node"),
    Field("membership", "", "membership"),
    Field("dledgerVersion", "Release", "release"),
)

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

_wait = click.option(
    "--wait",
    "wait_s",
    type=click.IntRange(1, 7 * 24 * 3600),
    metavar="SECONDS",
    help="Show the course of catching up, and wait at most so long for its end; 4 if it goes on.",
)


@admin.command("clusterList")
@common
@click.option("-c", "--clusterName", "cluster", help="Only this cluster.")
@click.option("-m", "--moreStats", "more", is_flag=True, help="Messages in and out instead.")
def cluster_list(name_servers: str, as_json: bool, cluster: str | None, more: bool) -> None:
    """Every member of every broker group, and how it does.

    1 if a group has no leader or no majority, or a registered member does not answer.
    """
    members = ask(name_servers, lambda admin: admin.cluster_list(cluster=cluster))
    if as_json or not more:
        print_records(members, MEMBER, as_json=as_json)
    else:
        shape = columns("Cluster Name", "Broker Name", ">BID", ">In Total", ">Out Total")
        keys = ("msgPutTotalTodayNow", "msgGetTotalTodayNow")
        print_table(
            shape,
            [
                (m.cluster, m.broker_name, _broker_id(m), *(m.runtime.get(key) for key in keys))
                for m in members
            ],
        )
    _end_by_quorum(members, name_servers)


@admin.command("raftStatus")
@common
@click.option("-c", "--clusterName", "cluster", help="Only this cluster.")
@_wait
def raft_status(name_servers: str, as_json: bool, cluster: str | None, wait_s: int | None) -> None:
    """Where every member stands in its group's log (not in mqadmin).

    1 if a group has no leader or no majority, or a registered member does not answer.
    """
    from dledger_py.admin.records import raft_states

    _follow(name_servers, as_json, wait_s, cluster=cluster)
    found = ask(name_servers, lambda admin: admin.cluster_list(cluster=cluster))
    print_records(raft_states(found), RAFT_MEMBER, as_json=as_json)
    _end_by_quorum(found, name_servers)


@admin.command("transferLeader")
@common
@click.option("-t", "--to", "node", required=True, help="The member that shall lead, such as n1.")
@click.option("-b", "--brokerName", "broker_name", help="Its group, where there are several.")
def transfer_leader(name_servers: str, as_json: bool, node: str, broker_name: str | None) -> None:
    """Hand leadership of a broker group to another member (not in mqadmin)."""
    group = ask(name_servers, lambda admin: admin.transfer_leader(node, broker_name=broker_name))
    if as_json:
        print_json({"brokerName": group, "leader": node})
    else:
        print(f"{node} leads {group}")


_group_option = click.option("-b", "--brokerName", "broker_name", help="Its group, if several.")


@admin.command("addMember")
@common
@click.option("-m", "--member", "node", required=True, help="The new member, such as n3.")
@click.option("-a", "--address", required=True, help="Where it listens for its peers, host:port.")
@click.option("--learner", is_flag=True, help="It is to get the log, and never a vote.")
@_group_option
@_wait
def add_member(
    name_servers: str,
    as_json: bool,
    node: str,
    address: str,
    learner: bool,
    broker_name: str | None,
    wait_s: int | None,
) -> None:
    """Let a new member into a broker group (not in mqadmin).

    Start it first, with an empty folder and ledger.join = true. It gets the log as a learner, and a
    vote by itself once it has caught up; raftStatus shows both.
    """
    group = ask(
        name_servers,
        lambda admin: admin.add_member(
            node, address, broker_name=broker_name, stays_learner=learner
        ),
    )
    _tell_change(as_json, group, node, "added", f"{node} gets the log of {group} as a learner")
    _follow(name_servers, as_json, wait_s, member=(group, node), voting=not learner)


@admin.command("removeMember")
@common
@click.option("-m", "--member", "node", required=True, help="The member, such as n3.")
@_group_option
def remove_member(name_servers: str, as_json: bool, node: str, broker_name: str | None) -> None:
    """Take a member out of its broker group for good (not in mqadmin)."""
    group = ask(name_servers, lambda admin: admin.remove_member(node, broker_name=broker_name))
    _tell_change(as_json, group, node, "removed", f"{node} is no member of {group} any more")


@admin.command("replaceMember")
@common
@click.option("-m", "--member", "node", required=True, help="The member, such as n3.")
@click.option("-a", "--address", help="Where it listens for its peers now, if it moved.")
@click.option("--force", is_flag=True, help="Even if it follows its leader, or leads.")
@_group_option
@_wait
def replace_member(
    name_servers: str,
    as_json: bool,
    node: str,
    address: str | None,
    force: bool,
    broker_name: str | None,
    wait_s: int | None,
) -> None:
    """Have a member begin anew whose data folder was lost (not in mqadmin).

    It is removed and added again; its process may be running already. An emptied folder is not
    heard before that, since it has forgotten what it voted for. One that has its folder is left
    alone: it would lose its vote for as long as it takes to send it the log.
    """
    group = ask(
        name_servers,
        lambda admin: admin.replace_member(
            node, address=address, broker_name=broker_name, force=force
        ),
    )
    _tell_change(as_json, group, node, "replaced", f"{node} begins anew as a learner of {group}")
    _follow(name_servers, as_json, wait_s, member=(group, node), voting=True)


def _follow(name_servers: str, as_json: bool, wait_s: int | None, **which: Any) -> None:
    if wait_s is None:
        return
    from dledger_py.cli.catch_up import wait_caught_up

    with shown_progress(as_json=as_json) as progress:
        if not ask(name_servers, lambda admin: wait_caught_up(admin, progress, wait_s, **which)):
            fail(f"not caught up after {wait_s} s; raftStatus shows each member", UNCERTAIN)


def _tell_change(as_json: bool, group: str, node: str, change: str, text: str) -> None:
    if as_json:
        print_json({"brokerName": group, "node": node, "change": change})
    else:
        print(text)


@admin.command("brokerStatus")
@common
@click.option("-b", "--brokerAddr", "broker", type=BROKER_ADDRESS, help="This broker.")
@click.option("-c", "--clusterName", "cluster", help="The leaders of this cluster.")
def broker_status(
    name_servers: str, as_json: bool, broker: str | None, cluster: str | None
) -> None:
    """Everything a broker tells about itself."""
    one_place(broker, cluster)
    states = ask(
        name_servers,
        lambda admin: admin.broker_status(broker_address=broker, cluster=cluster),
    )
    if as_json:
        print_json([{"address": s.address, "table": dict(sorted(s.table.items()))} for s in states])
        return
    for state in states:
        say(state.address, style="bold")
        print_table(columns("Key", "Value"), sorted(state.table.items()))


def _end_by_quorum(members: "Sequence[MemberState]", name_servers: str) -> None:
    """Report which members are down and what that means.

    **Raises** Exit if something is not served, or if clients are sent to a member that does not
    answer.
    """
    from dledger_py.admin.health import Severity, judge

    if not members:
        fail(f"no broker is registered with {name_servers}")
    found = [each for each in judge((), members).findings if each.about != "disk"]
    for finding in found:
        click.echo(f"dledger: {finding.text}", err=True)
    if any(each.severity is Severity.UNAVAILABLE for each in found) or any(
        each.failure is not None and each.broker_id >= 0 for each in members
    ):
        raise click.exceptions.Exit(FAILED)
