"""The pages that transfer leadership and add or remove members. Each change has a preview."""

import re
from contextlib import suppress
from typing import Final

import trio
from starlette.responses import Response

from dledger_py.admin import RaftState, Severity
from dledger_py.admin.health.health import LAG_ENTRIES_MAX
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.addresses import parse_address
from dledger_py.console.cluster_status import BrokerGroupStatus
from dledger_py.console.formats import counted, link, reason
from dledger_py.console.page_request import PageRequest

REGISTRATION_TIMEOUT_S: Final = 3.0


async def preview_transfer(ctx: PageRequest) -> Response:
    group = await _group(ctx)
    member, leader = group.state_of(ctx.text("node")), group.health.leader
    obstacle = _leader_problem(group)
    if member.node == leader:
        obstacle = f"{leader} is already the leader."
    elif member.failure:
        obstacle = f"{member.node} is down, so it cannot become the leader."
    elif member.membership == "standby":
        obstacle = (
            f"{member.node} is a standby member. Use 'dledger site switch' to move the group."
        )
    elif member.membership != "voter":
        obstacle = f"{member.node} is not a voter, so it cannot become the leader."
    warning = ""
    if (member.lag or 0) > LAG_ENTRIES_MAX:
        warning = f"{member.node} is {member.lag:,} entries behind, and may not catch up in time."
    return ctx.show(
        "confirm",
        title=f"Transfer leadership of {group.name} to {member.node}",
        effects=[
            f"{leader} sends {member.node} any missing entries and becomes a follower.",
            f"{member.node} is elected for term {(group.health.term or 0) + 1}.",
            "Sending is paused during the election. No acknowledged message is lost.",
            "If the group has a preferred leader, leadership returns to that member later.",
        ],
        obstacle=obstacle,
        warning=warning,
        button="Transfer leadership",
        fields=[("broker", group.name), ("node", member.node)],
        back="/consensus",
    )


async def transfer(ctx: PageRequest) -> Response:
    broker, node = ctx.text("broker"), ctx.text("node")
    with ctx.audit_change("transfer_leader", broker_name=broker, node=node):
        await ctx.viewer.admin.transfer_leader(node, broker_name=broker)
    return await _redirect_when_ready(ctx, f"Leadership of {broker} was transferred to {node}.")


async def preview_addition(ctx: PageRequest) -> Response:
    group = await _group(ctx)
    node, address = ctx.text("node", ""), ctx.text("address", "")
    if not node:
        return ctx.show("add_member", group=group, problem="")
    if problem := _new_member_problem(group, node, address):
        return ctx.show("add_member", 400, group=group, problem=problem)
    learner, voters = ctx.text("learner", ""), group.health.voters
    effects = [f"{group.health.leader} connects to {node} at {address} and sends it the log."]
    site = ctx.text("site", "")
    is_standby = group.leader is not None and site not in ("", group.leader.site)
    if is_standby:
        votes = "never votes" if learner else "votes only after a switch or a promotion"
        effects.append(f"{node} becomes a standby member at the site {site}, and {votes}.")
    elif learner:
        effects.append(f"{node} stays a learner: it does not vote, and the majority is unchanged.")
    else:
        effects += [f"{node} becomes a voter once it has caught up.", _describe_quorum(voters + 1)]
    is_even = not learner and not is_standby and voters % 2 == 1
    return ctx.show(
        "confirm",
        title=f"Add {node} to {group.name}",
        effects=effects,
        obstacle=_leader_problem(group),
        warning="A group with an even number of voters tolerates no more failures than a group "
        "with one voter fewer."
        if is_even
        else "",
        button=f"Add {node}",
        fields=[
            ("broker", group.name),
            ("node", node),
            ("address", address),
            ("learner", learner),
            ("site", site),
        ],
        back="/consensus",
    )


async def add(ctx: PageRequest) -> Response:
    broker, node, address = ctx.text("broker"), ctx.text("node"), ctx.text("address")
    stays_learner, site = bool(ctx.text("learner", "")), ctx.text("site", "") or None
    with ctx.audit_change("add_member", broker_name=broker, node=node, address=address, site=site):
        await ctx.viewer.admin.add_member(
            node, address, broker_name=broker, stays_learner=stays_learner, site=site
        )
    role = f"at the site {site}" if site else "as a learner"
    return await _redirect_when_ready(ctx, f"{node} was added to {broker} {role}.")


async def preview_removal(ctx: PageRequest) -> Response:
    group = await _group(ctx)
    member = group.state_of(ctx.text("node"))
    remaining_voters = [
        state for state in group.states if _is_voter(state) and state.node != member.node
    ]
    running_count, majority = (
        sum(state.failure is None for state in remaining_voters),
        len(remaining_voters) // 2 + 1,
    )
    obstacle, warning = _leader_problem(group), ""
    if not remaining_voters:
        obstacle = f"{member.node} is the only voter, so it cannot be removed."
    elif running_count < majority:
        obstacle = (
            f"Only {running_count} of the remaining voters would be running, but a majority is "
            f"{majority}."
        )
    elif running_count == majority and _is_voter(member):
        warning = f"Afterwards, {group.name} will stop accepting messages if one more voter fails."
    elif member.role == "superseded":
        warning = f"{member.node} may have the only copy of some messages. Export them first."
    effects = [
        f"{member.node} stops receiving entries. You can then stop it and delete its data "
        "directory.",
        _describe_quorum(len(remaining_voters)),
    ]
    if member.node == group.health.leader:
        effects.insert(
            0,
            f"{member.node} transfers leadership to another member. Sending is paused during "
            "the election.",
        )
    return ctx.show(
        "confirm",
        title=f"Remove {member.node} from {group.name}",
        effects=effects,
        obstacle=obstacle,
        warning=warning,
        button=f"Remove {member.node}",
        is_dangerous=True,
        fields=[("broker", group.name), ("node", member.node)],
        back="/consensus",
    )


async def remove(ctx: PageRequest) -> Response:
    broker, node = ctx.text("broker"), ctx.text("node")
    with ctx.audit_change("remove_member", broker_name=broker, node=node):
        await ctx.viewer.admin.remove_member(node, broker_name=broker)
    return await _redirect_when_ready(ctx, f"{node} was removed from {broker}.")


async def _group(ctx: PageRequest) -> BrokerGroupStatus:
    return (await ctx.viewer.cluster_status()).group(ctx.text("broker"))


async def _redirect_when_ready(ctx: PageRequest, notice: str) -> Response:
    """Wait briefly for a new leader to register, so that the next page shows no outage."""
    with trio.move_on_after(REGISTRATION_TIMEOUT_S), suppress(ClientError):
        while True:
            await trio.sleep(0.1)
            ctx.viewer.clear_cache()
            if (await _group(ctx)).severity is not Severity.UNAVAILABLE:
                break
    return ctx.redirect(link("/consensus", broker=ctx.text("broker")), notice)


def _new_member_problem(group: BrokerGroupStatus, node: str, address: str) -> str:
    if not re.fullmatch(r"[a-z][0-9]{1,6}", node):
        return "The name must be a letter followed by a number, such as n3."
    if any(member.node == node and member.membership for member in group.members):
        return f"{node} is already a member."
    try:
        parse_address(address)
    except ValueError as error:
        return reason(error)
    return ""


def _leader_problem(group: BrokerGroupStatus) -> str:
    if group.health.is_seen_from_outside:
        return f"The console can reach only the stable address of {group.name}, not its members."
    return (
        "" if group.leader else (f"{group.name} has no leader. This operation requires a leader.")
    )


def _is_voter(member: RaftState) -> bool:
    return member.membership not in ("", "learner", "standby")


def _describe_quorum(voters: int) -> str:
    majority = voters // 2 + 1
    return (
        f"The group will have {counted(voters, 'voter')}. Each write needs {majority}, so "
        f"{voters - majority or 'none'} may fail."
    )
