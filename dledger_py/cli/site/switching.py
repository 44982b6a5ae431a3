"""The `dledger site` commands, which show, switch and promote a standby site."""

from collections.abc import Awaitable, Callable, Iterator

import click
from attrs import frozen

from dledger_py.admin import Admin, GroupSites, Promotion, StandbyLag
from dledger_py.admin.requests.missing_groups import NOT_RESPONDING, report_missing
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.admin.sites.sites import describe_loss
from dledger_py.cli.admin.command_group import common_options, run_admin
from dledger_py.cli.terminal.exits import DONE, FAILED, describe
from dledger_py.cli.terminal.output import (
    Field,
    as_document,
    hint,
    print_json,
    print_records,
    printable,
    say,
)
from dledger_py.client.errors import ClientError
from dledger_py.terms import epoch_of

BROKER_GROUP = click.option(
    "-b", "--brokerName", "broker_name", help="Apply only to this broker group."
)


@frozen(kw_only=True)
class _Row:
    broker_name: str
    site: str
    node: str
    address: str
    state: str
    lag: StandbyLag | None
    reason: str | None
    is_outdated: bool


@frozen
class _Outcome:
    """The result of a change to one broker group."""

    text: str
    document: dict[str, object]
    exit_code: int = DONE
    notes: tuple[str, ...] = ()
    """Lines to print before `text`."""


def _of_lag(field: Field) -> Field:
    return Field(field.name, field.column, lambda row: row.lag and field.value(row.lag))


LAG = (
    Field("behindSeconds", ">Behind (s)", lambda lag: round(lag.behind_ms / 1000, 2)),
    Field("behindMessages", ">Messages", "messages"),
    Field("missingChunks", ">Missing Chunks", "missing_chunks"),
    Field("inContact", "", "in_contact"),
    Field("differentSettings", "", "different_settings"),
)
MEMBER = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("site", "Site", "site"),
    Field("member", "Member", "node"),
    Field("address", "Address", "address"),
    Field("state", "State", "state"),
    *map(_of_lag, LAG),
    Field("reason", "", "reason"),
    Field("splitBrain", "", "is_outdated"),
)


@click.group()
def site() -> None:
    """Show, switch to or promote a standby site.

    Create the site with `dledger admin addMember --site`. The initial members are at the site
    `main`. Every change applies to all broker groups, reports each of them, and is safe to repeat.
    """


@site.command()
@common_options
@BROKER_GROUP
def status(as_json: bool, broker_name: str | None) -> None:
    """Show both sites, and what a promotion would lose now.

    The exit code is 1 if the old site still serves clients after a promotion (a split brain).
    """
    groups = run_admin(Admin.site_status, broker_name=broker_name)
    print_records([row for group in groups for row in _rows(group)], MEMBER, as_json=as_json)
    for group in groups:
        if not group.members:
            report_missing({group.broker_name: NOT_RESPONDING})
            for error in group.failures.values():
                hint(f"{group.broker_name}: {error}")
        elif not as_json:
            for line in _explanations(group):
                say(printable(f"{group.broker_name}: {line}"))
    if split := [group for group in groups if group.split_brain]:
        for group in split:
            warning = printable(f"{group.broker_name}: {group.split_brain}")
            hint(warning) if as_json else say(warning, style="bold red")
        click.get_current_context().exit(FAILED)


@site.command()
@common_options
@BROKER_GROUP
@click.argument("name", metavar="SITE")
def switch(as_json: bool, broker_name: str | None, name: str) -> None:
    """Move to SITE without losing anything.

    Both sites must be running. The other site becomes the standby.
    """

    async def change(admin: Admin, group: GroupSites) -> _Outcome:
        leader = (await admin.switch_site(group, name)).node
        text = f"{name} is active, and {leader} is the leader"
        warnings = tuple(group.warnings_about(name))
        return _Outcome(text, {"leader": leader, "warnings": warnings}, notes=warnings)

    _change_groups(broker_name, change, as_json=as_json)


@site.command()
@common_options
@BROKER_GROUP
@click.argument("name", metavar="SITE")
@click.option("--dry-run", is_flag=True, help="Report what would be lost, and change nothing.")
@click.option(
    "--accept-data-loss", is_flag=True, help="Confirm that the writes which SITE lacks are lost."
)
@click.option(
    "--force",
    is_flag=True,
    help="Promote members that have not reached a leader since they started. This confirms that "
    "they were not removed while they were down.",
)
def promote(
    as_json: bool,
    broker_name: str | None,
    name: str,
    dry_run: bool,
    accept_data_loss: bool,
    force: bool,
) -> None:
    """Make SITE active although the other site is gone.

    The command first stops the other site's members and name servers, as far as it can reach them.
    A site that it cannot reach keeps acknowledging the writes of the clients that can reach it.
    Repeat the command once that site is reachable.
    """
    if not (dry_run or accept_data_loss):
        raise click.UsageError(
            f"a promotion loses the writes that {name} has not received; use --dry-run to see the "
            "loss, and --accept-data-loss to proceed"
        )

    async def change(admin: Admin, group: GroupSites) -> _Outcome:
        chosen = await admin.promote_site(group, name, accept_data_loss=not dry_run, force=force)
        return _promotion_outcome(group, chosen, dry_run=dry_run)

    _change_groups(broker_name, change, as_json=as_json)


@site.command()
@common_options
@BROKER_GROUP
@click.argument("name", metavar="SITE")
@click.option(
    "--accept-data-loss", is_flag=True, help="Confirm that the writes only SITE has are deleted."
)
def rejoin(as_json: bool, broker_name: str | None, name: str, accept_data_loss: bool) -> None:
    """Make the old SITE the standby after a promotion.

    Its members replace their logs with a copy from the promoted site.
    """
    if not accept_data_loss:
        raise click.UsageError(
            f"rejoining deletes the messages that only {name} has; save them with 'dledger site "
            "export', and then add --accept-data-loss"
        )

    async def change(admin: Admin, group: GroupSites) -> _Outcome:
        nodes = await admin.rejoin_site(group, name)
        down = [m.node for m in group.members if m.site == name and m.node not in group.statuses]
        others = [node for node in nodes if node in group.non_members]
        nodes = tuple(node for node in nodes if node not in others)
        text = f"{', '.join(nodes)} will copy the log" if nodes else "no member waits to rejoin"
        if down:
            text += f"; {', '.join(down)} did not respond, and may need this command later"
        notes = list(map(group.describe_non_member, others))
        for address in group.leftovers_at(name):
            others.append(node := group.leftovers[address].node)
            notes.append(f"{node} gave up its log; run 'dledger machine remove {address}'")
        document: dict[str, object] = {
            "members": nodes,
            "notResponding": down,
            "notMembers": others,
        }
        return _Outcome(text, document, notes=tuple(notes))

    _change_groups(broker_name, change, as_json=as_json)


def _promotion_outcome(group: GroupSites, chosen: Promotion, *, dry_run: bool) -> _Outcome:
    verb, is_needed = "would be" if dry_run else "was", chosen.state != "active"
    text = f"{chosen.site} is already active"
    document: dict[str, object] = {
        "promoted": is_needed and not dry_run,
        "stopped": chosen.stopped,
        "notReached": chosen.unreached,
        "stillActive": chosen.still_active,
    }
    if is_needed:
        loss = describe_loss(chosen.lag)
        if (before := group.statuses.get(chosen.node)) and before.state == "superseded":
            loss = "everything that the other site has stored since its own promotion"
        text = f"{chosen.site} {verb} promoted with the log of {chosen.node}, losing {loss}"
        document |= {"member": chosen.node} | (as_document(chosen.lag, LAG) if chosen.lag else {})
    notes = [f"{node} {verb} stopped at the other site" for node in chosen.stopped]
    document["warnings"] = warnings = group.warnings_about(chosen.site)
    notes += warnings
    if chosen.unreached and (is_needed or epoch_of(chosen.term)):
        notes += [f"{server} was not reached: {why}" for server, why in chosen.unreached.items()]
        notes.append(
            "if the other site is running, it may still acknowledge writes; stop it, including any "
            "machines that were added since the last contact, or repeat this command from a "
            "machine that reaches it"
        )
    if chosen.still_active:
        text += f"; SPLIT BRAIN: {', '.join(chosen.still_active)} could not be stopped"
    return _Outcome(text, document, FAILED if chosen.still_active else DONE, tuple(notes))


def _change_groups(
    broker_name: str | None,
    change: Callable[[Admin, GroupSites], Awaitable[_Outcome]],
    *,
    as_json: bool,
) -> None:
    """Change all broker groups concurrently, so that one group's failure delays no other."""

    async def change_one(admin: Admin, group: GroupSites) -> tuple[str, _Outcome]:
        try:
            return group.broker_name, await change(admin, group)
        except ClientError as error:
            code, message = describe(error) or (FAILED, str(error))
            return group.broker_name, _Outcome(message, {"error": message}, code)

    async def change_all(admin: Admin) -> dict[str, _Outcome]:
        groups = await admin.site_status(broker_name=broker_name)
        return dict(await map_concurrently(groups, lambda group: change_one(admin, group)))

    outcomes = run_admin(change_all)
    if as_json:
        print_json([{"brokerName": name} | outcome.document for name, outcome in outcomes.items()])
    for name, outcome in outcomes.items():
        for line in (*outcome.notes, outcome.text):
            if outcome.exit_code:
                hint(f"{name}: {line}")
            elif not as_json:
                say(printable(f"{name}: {line}"))
    click.get_current_context().exit(max(outcome.exit_code for outcome in outcomes.values()))


def _rows(group: GroupSites) -> list[_Row]:
    rows = []
    for member in group.members:
        state, lag = "down", None
        if (reported := group.statuses.get(member.node)) is not None:
            lag = reported.lag
            is_rejoining = reported.rejoining and member.node not in group.non_members
            is_copying = is_rejoining or (lag is not None and lag.copying)
            state = "leader" if reported.leads else "copying" if is_copying else reported.state
        rows.append(
            _Row(
                broker_name=group.broker_name,
                site=member.site,
                node=member.node,
                address=member.address,
                state=state,
                lag=lag,
                reason=group.failure_of(member.node),
                is_outdated=member.node in group.outdated,
            )
        )
    return rows


def _explanations(group: GroupSites) -> Iterator[str]:
    for member in group.members:
        if reason := group.failure_of(member.node):
            yield f"{member.node} is down: {reason}"
        elif member.node in group.non_members and group.statuses[member.node].rejoining:
            yield group.describe_non_member(member.node)
    yield from map(group.describe_leftover, sorted(group.leftovers))
    for name in sorted({member.site for member in group.members}):
        yield from group.warnings_about(name)
    if not group.split_brain:
        yield _summary(group)


def _summary(group: GroupSites) -> str:
    states = {reported.state for reported in group.statuses.values()}
    if group.leader is None and (
        states & {"fenced", "switching"} or states >= {"superseded", "standby"}
    ):
        return "a change of site is incomplete; if it stays so, run 'dledger site promote'"
    for reported in group.statuses.values():
        if reported.state == "superseded" and not reported.rejoining:
            return f"{reported.site} was superseded; export its messages, and then let it rejoin"
    best = group.best_standby
    if best is None or best.lag is None:
        has_standby = len({member.site for member in group.members}) > 1
        return "no standby member is ready" if has_standby else "there is no standby site"
    text = f"promoting {best.site} now would lose {describe_loss(best.lag)}"
    objection = group.promotion_objection(best.site)
    return f"{text}, but {objection}" if objection else text
