"""The `dledger export` and `import` commands for topic and consumer group definitions."""

import json
import sys
from pathlib import Path
from typing import Any, Final

import click

from dledger_py.admin import Admin
from dledger_py.admin.costs import plans
from dledger_py.admin.definitions import definition_files, definitions
from dledger_py.admin.definitions.definitions import Change, Plan
from dledger_py.admin.definitions.units import format_attribute
from dledger_py.admin.wording import listing
from dledger_py.cli.admin.command_group import CLUSTER, common_options, run_admin
from dledger_py.cli.terminal.confirmation import FORCE, confirm_changes
from dledger_py.cli.terminal.exits import FAILED, UNREACHABLE, fail
from dledger_py.cli.terminal.output import hint, print_json, print_result, print_table, say
from dledger_py.cli.terminal.progress import progress_reporter
from dledger_py.client import AccessDenied
from dledger_py.readers.text_files import NotText, decode_text, read_file

STDIO_PATH: Final = Path("-")
"""The file name that means standard input or standard output, as in most programs."""

NAMES_MAX: Final = 5
"""The maximum number of names to list in a message, so that it fits on one or two lines."""

OTHER_FORMATS: Final = (".toml", ".yaml", ".yml", ".xml", ".csv", ".ini", ".properties")
"""The file name extensions from which a user would expect a format other than JSON."""


@click.command("export")
@common_options
@CLUSTER
@click.argument(
    "file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path), required=False
)
def export_definitions(as_json: bool, cluster: str | None, file: Path | None) -> None:
    """Export topics, consumer groups and quotas to FILE.

    The export contains settings only, not messages or offsets. If FILE is omitted or is -, the
    export is written to standard output. `dledger import` accepts both the exported file and the
    output of `mqadmin exportMetadata`.
    """
    with progress_reporter(as_json=as_json) as progress:
        cluster_definitions = run_admin(definitions.read_cluster, cluster, progress)
    if file is None or file == STDIO_PATH:
        click.echo(cluster_definitions.as_text(), nl=False)
        return
    if cluster_definitions.missing_groups and file.is_file():
        fail(f"{file} was not replaced, because the export is incomplete", UNREACHABLE)
    file.write_text(cluster_definitions.as_text(), encoding="utf-8")
    _warn_about_extension(file)
    topics, groups = len(cluster_definitions.topics), len(cluster_definitions.groups)
    quotas = len(cluster_definitions.users)
    document = {"file": str(file), "topics": topics, "groups": groups, "userQuotas": quotas}
    text = f"exported to {file} (topics: {topics}, consumer groups: {groups})"
    print_result(document, text, as_json=as_json)


@click.command("import")
@common_options
@CLUSTER
@click.option(
    "--dry-run",
    is_flag=True,
    help="Validate FILE and show the old and new values without changing anything.",
)
@FORCE
@click.argument(
    "file", type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path)
)
def import_definitions(
    as_json: bool, cluster: str | None, dry_run: bool, force: bool, file: Path
) -> None:
    """Create or update topics, groups and quotas from FILE.

    Topics, consumer groups and settings that are not in FILE are left unchanged. If any part of
    FILE is rejected, nothing is changed. If FILE is -, standard input is read.

    If the changes would delete, strand or reorder messages, the command asks for confirmation.
    """

    async def prepare(admin: Admin) -> Plan:
        plan = await definitions.plan(admin, file_definitions, cluster, progress)
        try:
            await definitions.check(admin, plan)
        except AccessDenied as error:
            if not dry_run:
                raise
            hint(f"this user is not permitted to make these changes: {error}")
        return plan

    try:
        is_piped, limit = file == STDIO_PATH, definition_files.FILE_BYTES_MAX
        content = sys.stdin.buffer.read() if is_piped else read_file(file, limit)
        file_definitions = definition_files.from_text(decode_text(content))
        with progress_reporter(as_json=as_json) as progress:
            plan = run_admin(prepare)
    except (NotText, definition_files.DefinitionsError) as error:
        _warn_about_extension(file)
        raise click.UsageError(f"{file}: {error}\nNothing was changed.") from error
    confirm_changes(run_admin(plans.of_plan, plan), ask=not (force or dry_run))
    if not dry_run:
        with progress_reporter(as_json=as_json) as progress:
            run_admin(definitions.apply, plan, progress)
    for note in file_definitions.notes:
        hint(f"{file}: {note}")
    changes = _change_documents(plan)
    if as_json:
        skipped = {"managedByBrokers": plan.left_out, "missingUsers": plan.missing_users}
        skipped["unevenTopics"] = plan.uneven_topics
        notes = file_definitions.notes
        print_json({"dryRun": dry_run, "changes": changes, **skipped, "notes": notes})
    elif changes:
        rows = [_row(change, len(plan.changes)) for change in changes]
        print_table(["Kind", "Name", "Planned" if dry_run else "Result", "Settings"], rows)
    else:
        say("all definitions already exist with these settings")
    _warn(plan)
    if plan.missing_users:
        raise click.exceptions.Exit(FAILED)


def _warn_about_extension(file: Path) -> None:
    if file.suffix.lower() in OTHER_FORMATS:
        hint(f"{file}: definitions are always JSON, even if the file name ends in {file.suffix}")


def _change_documents(plan: Plan) -> list[dict[str, Any]]:
    """Describe the change to each topic, consumer group and user.

    If the changes differ between broker groups, each variant has a separate document.
    """
    documents: dict[str, dict[str, Any]] = {}
    for address, changes in plan.changes.items():
        for change in changes:
            document = _change_document(change)
            variant = documents.setdefault(json.dumps(document), {**document, "brokers": []})
            variant["brokers"].append(address)
    return list(documents.values())


def _change_document(change: Change) -> dict[str, Any]:
    if change.old is None:
        result, before, after = "new", {}, change.initial_settings()
    else:
        result = "changed"
        before = {key: old for key, old, _new in change.differences()}
        after = {key: new for key, _old, new in change.differences()}
    subject = {"kind": change.kind.noun, "name": change.name}
    return {**subject, "result": result, "old": before, "new": after}


def _row(change: dict[str, Any], broker_groups: int) -> tuple[str, ...]:
    old = {key: f"{_format_value(key, value)} -> " for key, value in change["old"].items()}
    values = ", ".join(
        f"{key} {old.get(key, '')}{_format_value(key, value)}"
        for key, value in change["new"].items()
    )
    if len(change["brokers"]) < broker_groups:
        values += f" (on {', '.join(change['brokers'])})"
    return change["kind"], change["name"], change["result"], values


def _warn(plan: Plan) -> None:
    """Report the definitions that are skipped, in whole or in part."""
    if plan.uneven_topics:
        hint(
            "these topics keep queues or permissions that differ between broker groups: "
            f"{listing(plan.uneven_topics, NAMES_MAX)}. To make them equal, use updateTopic or "
            "spreadTopics"
        )
    if plan.missing_users:
        hint(
            "the quotas of these users were skipped because the users do not exist: "
            f"{listing(plan.missing_users, NAMES_MAX)}. Create them, and import the file again"
        )
    if plan.left_out:
        hint(
            "these definitions were skipped because the brokers manage them: "
            f"{listing(plan.left_out, NAMES_MAX)}"
        )


def _format_value(key: str, value: object) -> str:
    if value is None:
        return "(not set)"
    if isinstance(value, str):
        return format_attribute(key, value)
    return json.dumps(value, separators=(",", ":"))
