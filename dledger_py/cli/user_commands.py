"""`dledger access`: the cluster key, and users.

No option takes a secret, since process lists show them. A generated secret is printed once, also if
the outcome is uncertain: some broker group may have it by then.
"""

import secrets
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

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
from dledger_py.cli.exits import fail
from dledger_py.cli.output import Field, hint, say

if TYPE_CHECKING:
    from dledger_py.admin import User

SECRET_BYTES: Final = 20
"""Of a generated secret: as many as SHA-1 has."""

STDIN_BYTES_MAX: Final = 4096
"""More than the longest secret takes in any encoding."""

_save = click.option("--save", type=FILE, help="Also write a new credentials file, with mode 600.")
_stdin = click.option(
    "--secret-stdin", is_flag=True, help="Read the secret from the standard input."
)

USER_FIELDS: Final = (
    Field("name", "User", "name"),
    Field("type", "Type", lambda user: "Super" if user.super_user else "Normal"),
    Field("status", "Status", lambda user: "enabled" if user.enabled else "disabled"),
)


@access.command()
@click.argument("file", type=FILE)
def keygen(file: Path) -> None:
    """Write a new cluster key to FILE, which must not exist."""
    from dledger_py.access.cluster_keys import ClusterKeys

    ClusterKeys.create(file)
    say(f"wrote {file}: copy it to every broker and name server, and name it in access.key_file")
    say("keep a copy apart from your backups: the secrets of users cannot be read without it")


@access.command()
@with_target
@click.argument("name", default="admin")
@_save
@_stdin
@click.option(
    "--replace", is_flag=True, help="If NAME exists: give it a new secret, and enable it."
)
def init(
    target: AccessTarget, name: str, save: Path | None, secret_stdin: bool, replace: bool
) -> None:
    """Create the first Super user, and print its secret once.

    It needs --key-file. NAME is admin by default. If its secret is lost, add --replace.
    """
    if not target.has_cluster_key:
        raise click.UsageError("--key-file is needed: the file in the servers' access.key_file")
    _existing(target, name, replace=replace)
    with _new_secret(name, _read_secret() if secret_stdin else None, save) as secret:
        groups = target.run(target.admin.create_user, name, secret, super_user=True)
    hint(f"{name} is a Super user (in {', '.join(groups)})")


@access.command("add-user")
@with_target
@click.argument("name")
@click.option("--super", "super_user", is_flag=True, help="It may do everything.")
@_save
@_stdin
@click.option(
    "--replace",
    is_flag=True,
    help="If NAME exists: set its secret, and add it to groups that lack it.",
)
def add_user(
    target: AccessTarget,
    name: str,
    super_user: bool,
    save: Path | None,
    secret_stdin: bool,
    replace: bool,
) -> None:
    """Create a user, and print its generated secret once."""
    before = _existing(target, name, replace=replace)
    super_user |= {user.super_user for user in before} == {True}
    enabled = all(user.enabled for user in before)
    with _new_secret(name, _read_secret() if secret_stdin else None, save) as secret:
        groups = target.run(
            target.admin.create_user, name, secret, super_user=super_user, enabled=enabled
        )
    hint(f"{name} is a {'Super' if super_user else 'Normal'} user (in {', '.join(groups)})")


@access.command("update-user")
@with_target
@click.argument("name")
@click.option("--super/--normal", "super_user", default=None, help="Change its type.")
@click.option("--enable/--disable", "enabled", default=None, help="Serve or refuse its requests.")
@click.option("--new-secret", is_flag=True, help="Generate a secret; the old one ends at once.")
@_stdin
@_save
def update_user(
    target: AccessTarget,
    name: str,
    new_secret: bool,
    secret_stdin: bool,
    save: Path | None,
    **changes: bool | None,
) -> None:
    """Change a user's secret, type or status."""
    if new_secret and secret_stdin:
        raise click.UsageError("--new-secret and --secret-stdin: one of them is possible")
    if new_secret or secret_stdin:
        with _new_secret(name, _read_secret() if secret_stdin else None, save) as secret:
            groups = target.run(target.admin.update_user, name, secret_key=secret, **changes)
    elif save is not None:
        raise click.UsageError("--save needs --new-secret or --secret-stdin")
    elif all(value is None for value in changes.values()):
        raise click.UsageError("nothing to change: name a new secret, type or status")
    else:
        groups = target.run(target.admin.update_user, name, **changes)
    hint(f"{name} is changed (in {', '.join(groups)})")


@access.command("delete-user")
@with_target
@click.argument("name")
def delete_user(target: AccessTarget, name: str) -> None:
    """Delete a user with its policies."""
    groups = target.run(target.admin.delete_user, name)
    if not groups:
        fail(f"there is no user {name!r}")
    say_done(f"{name} is deleted", groups)


@access.command()
@with_target
@json_option
def users(target: AccessTarget, as_json: bool) -> None:
    """List the users."""
    print_compared(target.run(target.admin.users), USER_FIELDS, as_json=as_json)


def _existing(target: AccessTarget, name: str, *, replace: bool) -> "list[User]":
    """The user as the groups have it. Without *replace*, there must be none."""
    from dledger_py.access.users import check_name

    check_name(name)
    found = [user for user in target.run(target.admin.users) if user.name == name]
    if found and not replace:
        fail(f"user {name} exists; --replace sets its secret in all groups, and ends the old one")
    return found


@contextmanager
def _new_secret(name: str, given: str | None, save: Path | None) -> Iterator[str]:
    """The secret for the block to set. It is saved first, so a wrong path changes nothing."""
    from dledger_py.client.credentials import Credentials
    from dledger_py.client.errors import Refused

    credentials = Credentials(name, given or secrets.token_hex(SECRET_BYTES))
    if save is not None:
        credentials.save(save)
    shown = given is None
    try:
        yield credentials.secret_key
    except Refused:
        shown = False
        if save is not None:
            save.unlink()
        raise
    finally:
        if shown:
            click.echo(credentials.as_file(), nl=False)
            hint("keep the secret: it is not shown again")
    if save is not None:
        path = shlex.quote(str(save.absolute()))
        hint(f"to sign as {name}: export DLEDGER_CREDENTIALS_FILE={path}")


def _read_secret() -> str:
    from dledger_py.access.users import check_secret
    from dledger_py.runtime.text_files import NotText, decode_text

    if sys.stdin.isatty():
        secret: str = click.prompt("Secret", hide_input=True, confirmation_prompt=True, err=True)
    else:
        try:
            secret = decode_text(sys.stdin.buffer.read(STDIN_BYTES_MAX)).rstrip("\n")
        except NotText:  # its message may quote the secret
            raise click.UsageError("the standard input is not UTF-8") from None
    check_secret(secret)
    return secret
