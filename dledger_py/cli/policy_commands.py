"""`dledger access`: policies, and the import of `plain_acl.yml`."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from dledger_py.cli.access_group import (
    FILE,
    AccessTarget,
    access,
    json_option,
    print_compared,
    say_done,
    with_target,
)
from dledger_py.cli.exits import UNCERTAIN, fail
from dledger_py.cli.output import Field, columns, hint, print_records, print_table, say

if TYPE_CHECKING:
    from dledger_py.admin import PolicyEntry

ENTRY_FIELDS: Final = (
    Field("user", "User", "user"),
    Field("policy", "Policy", lambda entry: "Default" if entry.default else "Custom"),
    Field("resource", "Resource", "resource"),
    Field("decision", "Decision", lambda entry: "Allow" if entry.allows else "Deny"),
    Field("actions", "Actions", "actions", lambda entry: ",".join(entry.actions)),
    Field("sourceIps", "From", "source_ips", lambda entry: ",".join(entry.source_ips) or "*"),
)

_resources = click.argument("resources", metavar="RESOURCE...", nargs=-1, required=True)
_default = click.option(
    "--default", is_flag=True, help="In the Default policy, which counts where no other entry does."
)
_actions = click.option(
    "--actions",
    multiple=True,
    required=True,
    metavar="A,B",
    help="Pub, Sub, Create, Update, Delete, Get, List or All.",
)
_sources = click.option(
    "--source-ips", multiple=True, metavar="A,B", help="Only from these, such as 10.0.0.0/24."
)


@access.command()
@with_target
@click.argument("user")
@_resources
@_actions
@_sources
@_default
def allow(target: AccessTarget, **options: Any) -> None:
    """Allow actions on resources, in place of USER's entries for them.

    \b
    dledger access allow shop 'Topic:orders*' --actions Pub
    dledger access allow billing Topic:orders Group:billing --actions Sub,Get
    """
    _set_entries(target, allows=True, **options)


@access.command()
@with_target
@click.argument("user")
@_resources
@_actions
@_sources
@_default
def deny(target: AccessTarget, **options: Any) -> None:
    """Deny actions on resources, in place of USER's entries for them.

    The most specific entry decides, so this makes an exception from a wider one.
    """
    _set_entries(target, allows=False, **options)


@access.command()
@with_target
@click.argument("user")
@_resources
@_default
def revoke(target: AccessTarget, user: str, resources: Sequence[str], default: bool) -> None:
    """Remove USER's entries for resources, whether they allow or deny."""
    from dledger_py.access.policies import parse_resource

    resources = [parse_resource(each) for each in resources]
    found = _entries_now(target, user, resources, default=default)
    for resource in sorted(set(resources) - {entry.resource for entry in found}):
        hint(f"{user} has no {'Default' if default else 'Custom'} entry for {resource}")
    if not found:
        fail("nothing is revoked; `dledger access policies` lists the entries")
    groups = target.run(target.admin.revoke, user, resources, default=default)
    for entry in found:
        say_done(f"removed: {_worded(entry)}", groups)


@access.command()
@with_target
@click.argument("user", required=False)
@json_option
def policies(target: AccessTarget, user: str | None, as_json: bool) -> None:
    """List the entries of USER, or of all users."""
    if user is not None and all(each.name != user for each in target.run(target.admin.users)):
        fail(f"there is no user {user!r}")
    print_compared(target.run(target.admin.policies, user), ENTRY_FIELDS, as_json=as_json)


@access.command("import")
@with_target
@click.argument("file", type=FILE)
@click.option("--dry-run", is_flag=True, help="Only list what is read; it needs no cluster.")
@click.option(
    "--replace", is_flag=True, help="Users that exist get the file's secret, type and entries."
)
def import_accounts(target: AccessTarget, file: Path, dry_run: bool, replace: bool) -> None:
    """Create the users and policies of RocketMQ's plain_acl.yml."""
    from dledger_py.admin import plain_acl
    from dledger_py.client.errors import ClientError

    try:
        found = plain_acl.read(file)
    except plain_acl.InvalidAclFile as error:
        raise click.UsageError(f"{file}: {error}") from None
    rows = [(each.name, "Super" if each.super_user else "Normal") for each in found.accounts]
    entries = sorted(entry for each in found.accounts for entry in each.entries)
    print_table(columns("User", "Type"), rows)
    say()
    print_records(entries, ENTRY_FIELDS, as_json=False)
    say()
    for note in found.notes:
        hint(note)
    if not dry_run:
        _check_replaceable(target, {each.name for each in found.accounts}, replace=replace)
        try:
            target.run(plain_acl.apply, target.admin, found.accounts)
        except ClientError as error:
            fail(f"{error}; a part may be imported, and --replace completes it", UNCERTAIN)
    outcome = "nothing is changed" if dry_run else "imported"
    say(f"users: {len(rows)}, entries: {len(entries)}; {outcome}")


def _check_replaceable(target: AccessTarget, names: set[str], *, replace: bool) -> None:
    existing = names & {user.name for user in target.run(target.admin.users)}
    if existing and not replace:
        listed = ", ".join(sorted(existing))
        fail(f"nothing is changed: these users exist: {listed}; --replace overwrites them")
    if target.admin.user in existing:
        fail(f"nothing is changed: {target.admin.user} would replace itself; use --key-file")


def _set_entries(
    target: AccessTarget,
    *,
    user: str,
    resources: Sequence[str],
    actions: Sequence[str],
    source_ips: Sequence[str],
    allows: bool,
    default: bool,
) -> None:
    from dledger_py.access.policies import ACTIONS, parse_acl, parse_resource, parse_word
    from dledger_py.admin.access import as_acls, entries_for

    resources = [parse_resource(each) for each in resources]
    actions = [parse_word("action", each, ACTIONS) for each in _words(actions)]
    entries = entries_for(
        user, resources, actions, _words(source_ips), allows=allows, default=default
    )
    parse_acl(*as_acls(entries))
    before = _entries_now(target, user, resources, default=default)
    groups = target.run(target.admin.set_entries, entries)
    for entry in entries:
        say_done(_worded(entry), groups)
    for entry in before:
        if entry not in entries:
            hint(f"a resource has one entry, so this one is replaced: {_worded(entry)}")


def _entries_now(
    target: AccessTarget, user: str, resources: Sequence[str], *, default: bool
) -> "list[PolicyEntry]":
    found = target.run(target.admin.policies, user)
    return [each for each in found if each.default == default and each.resource in resources]


def _words(options: Sequence[str]) -> list[str]:
    """Empty words stay, and are refused: without sources an entry would apply everywhere."""
    return [word.strip() for option in options for word in option.split(",")]


def _worded(entry: "PolicyEntry") -> str:
    may = "may" if entry.allows else "may not"
    sources = f" from {','.join(entry.source_ips)}" if entry.source_ips else ""
    return f"{entry.user} {may} {','.join(entry.actions)} on {entry.resource}{sources}"
