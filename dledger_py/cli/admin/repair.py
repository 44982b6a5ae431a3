"""The `repairDefinitions` command, which removes the differences between broker groups."""

from typing import Final

import click

from dledger_py.admin import Admin
from dledger_py.admin.costs import plans, unfinished
from dledger_py.admin.costs.check import Consequence, Cost
from dledger_py.admin.definitions import definition_repair
from dledger_py.admin.definitions.definition_repair import Repair, RepairPlan
from dledger_py.admin.wording import listing
from dledger_py.cli.admin.command_group import CLUSTER, admin, common_options, run_admin
from dledger_py.cli.terminal.confirmation import DRY_RUN, FORCE, confirm_changes
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import Field, hint, print_records, say
from dledger_py.remoting.commands.definitions import GROUP, NOUNS


def _action(repair: Repair) -> str:
    if repair.source is None:
        return "none"
    return "delete" if repair.deletes else "copy"


_FIELDS: Final = (
    Field("kind", "Kind", "kind"),
    Field("name", "Name", "name"),
    Field("action", "Action", _action),
    Field("source", "As In", "source"),
    Field("targets", "Changes", "targets", ", ".join),
    Field("difference", "Difference", "difference"),
)


@admin.command("repairDefinitions")
@common_options
@CLUSTER
@click.option(
    "--from",
    "source",
    metavar="GROUP",
    help="Keep this broker group's version of every definition that differs, even an older one.",
)
@DRY_RUN
@FORCE
def repair_definitions(
    as_json: bool, cluster: str | None, source: str | None, dry_run: bool, force: bool
) -> None:
    """Make definitions the same in all broker groups.

    This covers users with their policies and quotas, consumer groups, and the attributes of topics.
    The newest change of each definition wins, including a deletion. Every broker group must be
    running. The exit code is 1 if a difference cannot be repaired.
    """

    async def prepare(client: Admin) -> tuple[RepairPlan, list[Consequence]]:
        plan = await definition_repair.plan(client, cluster, source)
        return plan, [*await plans.of_plan(client, plan.settings), *await _deletions(client, plan)]

    plan, consequences = run_admin(prepare)
    if not plan.repairs and not as_json:
        say("all broker groups have the same definitions")
        return
    print_records(plan.repairs, _FIELDS, as_json=as_json)
    confirm_changes(consequences, ask=not (force or dry_run))
    repairable = [repair for repair in plan.repairs if repair.source is not None]
    if dry_run:
        hint("this was a dry run, so nothing was changed")
    elif repairable:
        run_admin(definition_repair.apply, plan, cluster, source)
        hint(f"repaired {len(repairable)} of {len(plan.repairs)} definitions")
    if obstacles := sorted({repair.obstacle for repair in plan.repairs if repair.obstacle}):
        fail(f"the definitions without an action still differ: {'. Also, '.join(obstacles)}")


async def _deletions(client: Admin, plan: RepairPlan) -> list[Consequence]:
    """Return the costs of deleting definitions. Even one without messages cannot be restored."""
    deletions = [repair for repair in plan.repairs if repair.deletes]
    if not deletions:
        return []
    names = listing(f"{NOUNS[repair.kind]} {repair.name}" for repair in deletions)
    costs: list[Consequence] = [Cost(f"The repair deletes these definitions: {names}.")]
    for repair in deletions:
        if repair.kind == GROUP:
            addresses = [plan.groups[target].addresses[0] for target in repair.targets]
            costs += await unfinished.of_group_deletion(client, addresses, repair.name, clean=False)
    return costs
