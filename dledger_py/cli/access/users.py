"""The `dledger access` commands that manage the cluster key and users."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.users import check_name
from dledger_py.admin import PolicyEntry, UnknownName, User
from dledger_py.admin.access.applications import application_entries
from dledger_py.admin.access.policy_changes import plan_change
from dledger_py.admin.access.secrets import Rotation, read_rotation
from dledger_py.admin.requests.all_groups import PartlyChanged, read_registrations
from dledger_py.cli.access.command_group import (
    FILE,
    MAY_WIDEN,
    AccessTarget,
    access,
    describe_change,
    print_with_missing_groups,
    with_target,
)
from dledger_py.cli.access.secrets import SecretOptions, secret_options
from dledger_py.cli.options.connection import run_requests
from dledger_py.cli.options.declarations import JSON
from dledger_py.cli.terminal.confirmation import confirm, confirm_changes
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import Field, hint, print_result
from dledger_py.client.errors import Refused, Unreachable
from dledger_py.retries import Retries

START_WAIT_S = 30.0
"""How long `add-user` waits for the first broker of a cluster that has only just been started."""

USER_FIELDS: Final = (
    Field("name", "User", "name"),
    Field("type", "Type", lambda user: "Super" if user.super_user else "Normal"),
    Field("status", "Status", lambda user: "enabled" if user.enabled else "disabled"),
    Field("secrets", "Secrets", lambda user: 2 if user.has_two_secrets else 1),
)

_allow = click.option(
    "--allow",
    "patterns",
    multiple=True,
    metavar="NAME",
    help="Let the user create and use the topics and consumer groups with this name, or with a "
    "prefix such as 'shop-*'. Can be repeated.",
)


@access.command()
@click.argument("file", type=FILE)
@JSON
def keygen(file: Path, as_json: bool) -> None:
    """Write a new cluster key to FILE, which must not exist."""
    ClusterKeys.create(file)
    print_result(
        {"file": str(file)},
        f"wrote {file}; copy it to every broker and name server, and set access.key_file to its "
        "path",
        "keep a copy separate from your backups, because user secrets cannot be read without it",
        as_json=as_json,
    )


@access.command()
@with_target
@click.argument("name", default="admin")
@click.option(
    "--replace", is_flag=True, help="If NAME already exists, give it a new secret and enable it."
)
@secret_options
def init(target: AccessTarget, name: str, replace: bool, secret: SecretOptions) -> None:
    """Create a Super user with the cluster key, and print its URL once.

    NAME defaults to admin. If the user's secret is lost, run the command again with --replace.
    """
    if not target.has_cluster_key:
        raise click.UsageError(
            "--key-file is required; pass the file named in the servers' access.key_file setting"
        )
    records = _check_existing_user(target, name, replace=replace)
    store = partial(target.run, target.admin.create_user, name, super_user=True, based_on=records)
    groups = secret.set_secret(target, name, store)
    hint(f"{name} is a Super user (in {', '.join(groups)})")


@access.command("add-user")
@with_target
@click.argument("name")
@_allow
@click.option(
    "--super", "super_user", is_flag=True, help="Create a Super user, which has all permissions."
)
@click.option(
    "--replace",
    is_flag=True,
    help="If NAME already exists, replace its secret, and create the user in any broker groups "
    "where it is missing.",
)
@MAY_WIDEN
@secret_options
def add_user(
    target: AccessTarget,
    name: str,
    patterns: Sequence[str],
    super_user: bool,
    replace: bool,
    force: bool,
    secret: SecretOptions,
) -> None:
    """Create a user, and print its URL with a generated secret once.

    \b
    dledger access add-user shop --allow 'shop-*'
    """
    if super_user and patterns:
        raise click.UsageError("a Super user has all permissions, so --allow cannot restrict it")
    check_name(name)
    entries = application_entries(name, patterns)
    run_requests(_wait_started, target)
    existing_users = _check_existing_user(target, name, replace=replace)
    if existing_users:
        _confirm_entries(target, name, entries, force=force)
    super_user |= {user.super_user for user in existing_users} == {True}
    enabled = all(user.enabled for user in existing_users)

    def store(secret_key: str) -> Sequence[str]:
        create = partial(target.admin.create_user, based_on=existing_users)
        groups = target.run(create, name, secret_key, super_user=super_user, enabled=enabled)
        _complete_with_entries(target, entries)
        return groups

    groups = secret.set_secret(target, name, store)
    hint(f"{name} is a {'Super' if super_user else 'Normal'} user (in {', '.join(groups)})")
    if not (super_user or patterns or existing_users):
        hint(f"it has no permissions; run `dledger access update-user {name} --allow '{name}-*'`")


@access.command("update-user")
@with_target
@click.argument("name")
@_allow
@click.option("--super/--normal", "super_user", default=None, help="Change the user's type.")
@click.option(
    "--enable/--disable", "enabled", default=None, help="Accept or reject the user's requests."
)
@click.option(
    "--new-secret",
    is_flag=True,
    help="Generate a new secret. The old one stops working immediately, unlike with rotate-secret.",
)
@MAY_WIDEN
@secret_options
def update_user(
    target: AccessTarget,
    name: str,
    patterns: Sequence[str],
    new_secret: bool,
    force: bool,
    secret: SecretOptions,
    **changes: bool | None,
) -> None:
    """Change a user's secret, type or status, or allow it further names."""
    if new_secret and secret.from_stdin:
        raise click.UsageError("--new-secret and --secret-stdin cannot be used together")
    has_secret = new_secret or secret.from_stdin
    if not has_secret and (secret.save or secret.client):
        raise click.UsageError("--save and --client require a new secret")
    if not (has_secret or patterns) and all(value is None for value in changes.values()):
        raise click.UsageError("no change was requested; specify a secret, type, status or --allow")
    entries = application_entries(name, patterns)
    _confirm_entries(target, name, entries, force=force)

    def store(secret_key: str | None) -> Sequence[str]:
        groups = target.run(target.admin.update_user, name, secret_key=secret_key, **changes)
        _complete_with_entries(target, entries)
        return groups

    if has_secret:
        groups = secret.set_secret(target, name, store)
    else:
        groups = store(None)
        print_result({"user": name, "brokerGroups": groups}, as_json=secret.as_json)
    hint(f"{name} was updated (in {', '.join(groups)})")


@access.command("rotate-secret")
@with_target
@click.argument("name")
@click.option("--finish", is_flag=True, help="Drop the old secret.")
@click.option(
    "--replace", is_flag=True, help="If the user already has two secrets, replace the newer one."
)
@click.option("--force", is_flag=True, help="Finish even if clients still use the old secret.")
@secret_options
def rotate_secret(
    target: AccessTarget, name: str, finish: bool, replace: bool, force: bool, secret: SecretOptions
) -> None:
    """Give a user a second secret, and print its new URL once.

    The old secret keeps working. When all clients have the new one, run the command again with
    --finish.
    """
    if finish and (replace or secret.from_stdin or secret.save or secret.client):
        raise click.UsageError("--finish cannot be combined with options for a new secret")
    check_name(name)
    rotation = target.run(read_rotation, target.admin, name)
    if finish:
        groups = _finish(rotation, force=force)
        text = describe_change(f"{name} has only its newest secret", groups)
        print_result({"user": name, "brokerGroups": groups}, text, as_json=secret.as_json)
        return
    if rotation.is_in_progress and not replace:
        fail(
            f"{name} already has two secrets; --finish drops the old one, and --replace replaces "
            "the new one"
        )
    secret.set_secret(target, name, lambda secret_key: run_requests(rotation.add, secret_key))
    hint(f"the old secret works until you run `dledger access rotate-secret {name} --finish`")


def _finish(rotation: Rotation, *, force: bool) -> Sequence[str]:
    rotation.check_finishable()
    if sources := run_requests(rotation.old_secret_sources):
        hint(f"clients at {', '.join(sources)} still use the old secret, and would be refused")
        if not force:
            confirm("Drop the old secret anyway?", purpose="drop it anyway")
    return run_requests(rotation.finish)


@access.command("delete-user")
@with_target
@click.argument("name")
@JSON
def delete_user(target: AccessTarget, name: str, as_json: bool) -> None:
    """Delete a user and its policies."""
    groups = target.run(target.admin.delete_user, name)
    if not groups:
        raise UnknownName(f"user {name!r} does not exist")
    text = describe_change(f"{name} was deleted", groups)
    print_result({"user": name, "brokerGroups": groups}, text, as_json=as_json)


@access.command()
@with_target
@JSON
def users(target: AccessTarget, as_json: bool) -> None:
    """List the users."""
    print_with_missing_groups(target.run(target.admin.users), USER_FIELDS, as_json=as_json)


def _check_existing_user(target: AccessTarget, name: str, *, replace: bool) -> list[User]:
    """Return the user's records. Fail if the user exists and *replace* is false."""
    check_name(name)
    matches = [user for user in target.run(target.admin.users) if user.name == name]
    if matches and not replace:
        fail(f"user {name} already exists; --replace sets a new secret in all broker groups")
    return matches


def _confirm_entries(
    target: AccessTarget, name: str, entries: Sequence[PolicyEntry], *, force: bool
) -> None:
    if entries:
        change = plan_change(target.run(target.admin.policies, name), entries)
        confirm_changes(change.costs, ask=not force)


def _complete_with_entries(target: AccessTarget, entries: Sequence[PolicyEntry]) -> None:
    """Store entries after a change to their user, which a refusal does not undo."""
    try:
        if entries:
            target.run(target.admin.set_entries, entries)
    except Refused as error:
        raise PartlyChanged(f"the user was stored, but not its permissions: {error}") from error


async def _wait_started(target: AccessTarget) -> None:
    """Wait until a broker has registered. The requests themselves wait for its election."""

    async def has_broker() -> None:
        responses = await read_registrations(target.admin)
        if not any(info.broker_addr_table for info in responses.values()):
            raise UnknownName("no broker has registered with the name server")

    retries = Retries((Unreachable, UnknownName), for_s=START_WAIT_S, pause_s=0.5)
    with suppress(UnknownName):  # The command's own request gives a better description.
        try:
            await has_broker()
        except (Unreachable, UnknownName) as error:
            hint(f"waiting up to {START_WAIT_S:.0f} s for the cluster to start")
            await retries.run_after(error, has_broker)
