"""The `dledger access` commands that manage policies and import `plain_acl.yml`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from dledger_py.access.policies import ACTIONS, parse_acl, parse_resource, parse_word
from dledger_py.admin import PolicyEntry, UnknownName, names
from dledger_py.admin.access import plain_acl
from dledger_py.admin.access.policy_changes import plan_change
from dledger_py.admin.access.records import as_acls, entries_for
from dledger_py.cli.access.command_group import (
    FILE,
    MAY_WIDEN,
    AccessTarget,
    access,
    describe_change,
    print_with_missing_groups,
    with_target,
)
from dledger_py.cli.options.connection import run_requests
from dledger_py.cli.options.declarations import JSON, combined
from dledger_py.cli.terminal.confirmation import confirm_changes
from dledger_py.cli.terminal.exits import UNCERTAIN, fail
from dledger_py.cli.terminal.output import (
    Field,
    as_document,
    hint,
    print_json,
    print_records,
    print_result,
    print_table,
    say,
)
from dledger_py.client.errors import ClientError

ENTRY_FIELDS: Final = (
    Field("user", "User", "user"),
    Field("policy", "Policy", lambda entry: "Default" if entry.default else "Custom"),
    Field("resource", "Resource", "resource"),
    Field("decision", "Decision", lambda entry: "Allow" if entry.allows else "Deny"),
    Field("actions", "Actions", "actions", ",".join),
    Field("sourceIps", "From", "source_ips", lambda ips: ",".join(ips) or "*"),
)

_resources = click.argument("resources", metavar="RESOURCE...", nargs=-1, required=True)
_default = click.option(
    "--default",
    is_flag=True,
    help="Use the Default policy, which applies when no other entry matches.",
)
_actions = click.option(
    "--actions",
    multiple=True,
    required=True,
    metavar="A,B",
    help="Comma-separated actions: Pub, Sub, Create, Update, Delete, Get, List or All.",
)
_sources = click.option(
    "--source-ips",
    multiple=True,
    metavar="A,B",
    help="Apply only to requests from these addresses, such as 10.0.0.0/24.",
)
_entry_options = combined(
    with_target, click.argument("user"), _resources, _actions, _sources, _default, JSON
)


@access.command()
@_entry_options
@MAY_WIDEN
def allow(target: AccessTarget, **options: Any) -> None:
    """Allow USER to perform actions on resources.

    This replaces the user's existing entries for these resources. The command asks before it lifts
    a denial or a restriction to certain addresses.

    \b
    dledger access allow shop 'Topic:orders*' --actions Pub
    dledger access allow billing Topic:orders Group:billing --actions Sub,Get
    """
    _set_entries(target, allows=True, **options)


@access.command()
@_entry_options
@click.option(
    "--force",
    is_flag=True,
    help="Accept a name that does not exist, but resembles one that does, and do not ask for "
    "confirmation if the change widens a right.",
)
def deny(target: AccessTarget, force: bool, **options: Any) -> None:
    """Deny USER permission to perform actions on resources.

    This adds to an existing denial of the same resource, and replaces an entry that allows it. The
    most specific entry takes precedence, so you can make an exception to a broader entry.
    """
    if not force:
        for resource in options["resources"]:
            _check_spelling(target, parse_resource(resource))
    _set_entries(target, allows=False, force=force, **options)


def _check_spelling(target: AccessTarget, resource: str) -> None:
    """Exit if a denial looks misspelt, because it would leave the real resource open."""
    resource_type, _, name = resource.partition(":")
    kind = {"Topic": names.Kind.TOPIC, "Group": names.Kind.CONSUMER_GROUP}.get(resource_type)
    if kind is None or name.endswith("*"):
        return
    if similar := run_requests(names.alternatives, target.admin, kind, name):
        fail(
            f"{kind} {name!r} does not exist; {names.did_you_mean(similar)} Nothing was changed. "
            "If the name is right, add --force"
        )


@access.command()
@with_target
@click.argument("user")
@_resources
@_default
@MAY_WIDEN
@JSON
def revoke(
    target: AccessTarget,
    user: str,
    resources: Sequence[str],
    default: bool,
    force: bool,
    as_json: bool,
) -> None:
    """Remove USER's allow and deny entries for resources.

    The command asks before it lifts a denial.
    """
    resources = [parse_resource(text) for text in resources]
    stored = target.run(target.admin.policies, user)
    entries = [
        entry for entry in stored if entry.default == default and entry.resource in resources
    ]
    for resource in sorted(set(resources) - {entry.resource for entry in entries}):
        hint(f"{user} has no {'Default' if default else 'Custom'} entry for {resource}")
    if not entries:
        fail("nothing was revoked; run `dledger access policies` to list the entries")
    confirm_changes(plan_change(stored, removed=entries).costs, ask=not force)
    groups = target.run(target.admin.revoke, user, resources, default=default, force=True)
    lines = [describe_change(f"removed: {_describe_entry(entry)}", groups) for entry in entries]
    print_result({"removed": _documents(entries), "brokerGroups": groups}, *lines, as_json=as_json)


@access.command()
@with_target
@click.argument("user", required=False)
@JSON
def policies(target: AccessTarget, user: str | None, as_json: bool) -> None:
    """List the policy entries of USER, or of all users."""
    if user is not None and all(
        existing.name != user for existing in target.run(target.admin.users)
    ):
        raise UnknownName(f"user {user!r} does not exist")
    print_with_missing_groups(
        target.run(target.admin.policies, user), ENTRY_FIELDS, as_json=as_json
    )


@access.command("import")
@with_target
@click.argument("file", type=FILE)
@click.option(
    "--dry-run",
    is_flag=True,
    help="List the users and entries in the file without connecting to a cluster.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Overwrite the secret, type and entries of existing users with those in the file.",
)
@MAY_WIDEN
@JSON
def import_accounts(
    target: AccessTarget, file: Path, dry_run: bool, replace: bool, force: bool, as_json: bool
) -> None:
    """Import users and policies from RocketMQ's plain_acl.yml."""
    try:
        acl = plain_acl.read(file)
    except plain_acl.InvalidAclFile as error:
        raise click.UsageError(f"{file}: {error}") from None
    rows = [(account.name, "Super" if account.super_user else "Normal") for account in acl.accounts]
    entries = sorted(entry for account in acl.accounts for entry in account.entries)
    if not as_json:
        print_table(["User", "Type"], rows)
        say()
        print_records(entries, ENTRY_FIELDS, as_json=False)
        say()
    for note in acl.notes:
        hint(note)
    if not dry_run:
        _check_replaceable(target, {account.name for account in acl.accounts}, replace=replace)
        confirm_changes(target.run(plain_acl.costs, target.admin, acl.accounts), ask=not force)
        try:
            target.run(plain_acl.apply, target.admin, acl.accounts)
        except ClientError as error:
            fail(
                f"{error}; the import may be incomplete, so run it again with --replace", UNCERTAIN
            )
    users = [{"name": name, "type": kind} for name, kind in rows]
    outcome = "nothing was changed" if dry_run else "imported"
    print_result(
        {"dryRun": dry_run, "users": users, "entries": _documents(entries), "notes": acl.notes},
        f"users: {len(rows)}, entries: {len(entries)}; {outcome}",
        as_json=as_json,
    )


def _check_replaceable(target: AccessTarget, names: set[str], *, replace: bool) -> None:
    existing = names & {user.name for user in target.run(target.admin.users)}
    if existing and not replace:
        user_list = ", ".join(sorted(existing))
        fail(
            f"nothing was changed because these users already exist: {user_list}; use --replace to "
            "overwrite them"
        )
    if target.admin.user in existing:
        fail(
            "nothing was changed because the import would overwrite the current user, "
            f"{target.admin.user}; use --key-file"
        )


def _set_entries(
    target: AccessTarget,
    *,
    user: str,
    resources: Sequence[str],
    actions: Sequence[str],
    source_ips: Sequence[str],
    allows: bool,
    default: bool,
    force: bool,
    as_json: bool,
) -> None:
    resources = [parse_resource(text) for text in resources]
    actions = [parse_word("action", word, ACTIONS) for word in _words(actions)]
    entries = entries_for(
        user, resources, actions, _words(source_ips), allows=allows, default=default
    )
    parse_acl(*as_acls(entries))
    change = plan_change(target.run(target.admin.policies, user), entries)
    confirm_changes(change.costs, ask=not force)
    groups = target.run(target.admin.set_entries, change.entries)
    if as_json:
        changes = {"entries": _documents(change.entries), "replaced": _documents(change.replaced)}
        print_json({**changes, "brokerGroups": groups})
        return
    for entry in change.entries:
        say(describe_change(_describe_entry(entry), groups))
    for entry in change.replaced:
        hint(
            "a resource can have only one entry, so this entry was replaced: "
            f"{_describe_entry(entry)}"
        )


def _documents(entries: Sequence[PolicyEntry]) -> list[dict[str, object]]:
    return [as_document(entry, ENTRY_FIELDS) for entry in entries]


def _words(options: Sequence[str]) -> list[str]:
    """Split comma-separated option values into words.

    Empty words are kept so that validation rejects them. Otherwise an empty source list would make
    an entry apply to every address.
    """
    return [word.strip() for option in options for word in option.split(",")]


def _describe_entry(entry: PolicyEntry) -> str:
    permission = "may" if entry.allows else "may not"
    sources = f" from {','.join(entry.source_ips)}" if entry.source_ips else ""
    return f"{entry.user} {permission} {','.join(entry.actions)} on {entry.resource}{sources}"
