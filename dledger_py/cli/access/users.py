"""The `dledger access` commands that manage the cluster key and users.

Secrets cannot be passed as options, because command lines are visible in process lists. A generated
secret is printed once. It is printed even if the outcome of the request is unknown, because some
broker groups may already have stored the secret.
"""

import secrets
import shlex
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.users import check_name, check_secret
from dledger_py.admin import UnknownName, User
from dledger_py.admin.access.secrets import SECRET_BYTES
from dledger_py.cli.access.command_group import (
    FILE,
    AccessTarget,
    access,
    describe_change,
    print_with_missing_groups,
    with_target,
)
from dledger_py.cli.options.declarations import JSON
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import Field, hint, print_json, print_result
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import Refused
from dledger_py.readers.text_files import NotText, decode_text

STDIN_BYTES_MAX: Final = 4096
"""The maximum size of a secret on standard input. Any valid secret fits, in any encoding."""

_save = click.option(
    "--save", type=FILE, help="Also write the credentials to this new file, with mode 600."
)
_stdin = click.option("--secret-stdin", is_flag=True, help="Read the secret from standard input.")

USER_FIELDS: Final = (
    Field("name", "User", "name"),
    Field("type", "Type", lambda user: "Super" if user.super_user else "Normal"),
    Field("status", "Status", lambda user: "enabled" if user.enabled else "disabled"),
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
@_save
@_stdin
@click.option(
    "--replace", is_flag=True, help="If NAME already exists, give it a new secret and enable it."
)
@JSON
def init(
    target: AccessTarget,
    name: str,
    save: Path | None,
    secret_stdin: bool,
    replace: bool,
    as_json: bool,
) -> None:
    """Create the first Super user and print its secret once.

    This command requires --key-file. NAME defaults to admin. If the user's secret is lost, run the
    command again with --replace.
    """
    if not target.has_cluster_key:
        raise click.UsageError(
            "--key-file is required; pass the file named in the servers' access.key_file setting"
        )
    records = _check_existing_user(target, name, replace=replace)
    store = partial(target.run, target.admin.create_user, name, super_user=True, based_on=records)
    groups = _set_secret(store, name, save, from_stdin=secret_stdin, as_json=as_json)
    hint(f"{name} is a Super user (in {', '.join(groups)})")


@access.command("add-user")
@with_target
@click.argument("name")
@click.option(
    "--super", "super_user", is_flag=True, help="Create a Super user, which has all permissions."
)
@_save
@_stdin
@click.option(
    "--replace",
    is_flag=True,
    help="If NAME already exists, replace its secret, and create the user in any broker groups "
    "where it is missing.",
)
@JSON
def add_user(
    target: AccessTarget,
    name: str,
    super_user: bool,
    save: Path | None,
    secret_stdin: bool,
    replace: bool,
    as_json: bool,
) -> None:
    """Create a user and print its generated secret once."""
    existing_users = _check_existing_user(target, name, replace=replace)
    super_user |= {user.super_user for user in existing_users} == {True}
    enabled = all(user.enabled for user in existing_users)
    create = partial(target.admin.create_user, based_on=existing_users)
    store = partial(target.run, create, name, super_user=super_user, enabled=enabled)
    groups = _set_secret(store, name, save, from_stdin=secret_stdin, as_json=as_json)
    hint(f"{name} is a {'Super' if super_user else 'Normal'} user (in {', '.join(groups)})")


@access.command("update-user")
@with_target
@click.argument("name")
@click.option("--super/--normal", "super_user", default=None, help="Change the user's type.")
@click.option(
    "--enable/--disable", "enabled", default=None, help="Accept or reject the user's requests."
)
@click.option(
    "--new-secret",
    is_flag=True,
    help="Generate a new secret. The old secret stops working immediately.",
)
@_stdin
@_save
@JSON
def update_user(
    target: AccessTarget,
    name: str,
    new_secret: bool,
    secret_stdin: bool,
    save: Path | None,
    as_json: bool,
    **changes: bool | None,
) -> None:
    """Change a user's secret, type or status."""
    if new_secret and secret_stdin:
        raise click.UsageError("--new-secret and --secret-stdin cannot be used together")
    if new_secret or secret_stdin:
        store = partial(target.run, target.admin.update_user, name, **changes)
        groups = _set_secret(store, name, save, from_stdin=secret_stdin, as_json=as_json)
    elif save is not None:
        raise click.UsageError("--save requires --new-secret or --secret-stdin")
    elif all(value is None for value in changes.values()):
        raise click.UsageError("no change was requested; specify a new secret, type or status")
    else:
        groups = target.run(target.admin.update_user, name, **changes)
        print_result({"user": name, "brokerGroups": groups}, as_json=as_json)
    hint(f"{name} was updated (in {', '.join(groups)})")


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


def _set_secret(
    store: Callable[..., Sequence[str]],
    name: str,
    save: Path | None,
    *,
    from_stdin: bool,
    as_json: bool,
) -> Sequence[str]:
    """Pass a new secret to *store* as `secret_key`, and return the broker groups that stored it.

    The credentials file is written first, so that an invalid path leaves the cluster unchanged.
    """
    secret = _read_secret() if from_stdin else secrets.token_hex(SECRET_BYTES)
    credentials = Credentials(name, secret)
    if save is not None:
        credentials.save(save)
    groups, is_refused = None, False
    try:
        groups = store(secret_key=secret)
    except Refused:
        is_refused = True
        if save is not None:
            save.unlink()
        raise
    finally:
        if as_json and not is_refused:
            generated = {} if from_stdin else {"secretKey": secret}
            saved = {} if save is None else {"credentialsFile": str(save)}
            print_json({"user": name, "brokerGroups": groups, **generated, **saved})
        if not (from_stdin or is_refused):
            if not as_json:
                click.echo(credentials.as_file(), nl=False)
            hint("store the secret safely, because it will not be shown again")
    if save is not None:
        path = shlex.quote(str(save.absolute()))
        hint(f"to sign requests as {name}, run: export DLEDGER_CREDENTIALS_FILE={path}")
    return groups


def _read_secret() -> str:
    if sys.stdin.isatty():
        secret: str = click.prompt("Secret", hide_input=True, confirmation_prompt=True, err=True)
    else:
        try:
            data = sys.stdin.buffer.read(STDIN_BYTES_MAX)
            secret = decode_text(data, is_secret=True).rstrip("\n")
        except NotText as error:
            raise click.UsageError(f"standard input, {error}") from None
    check_secret(secret)
    return secret
