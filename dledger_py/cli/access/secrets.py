"""Generates or reads a secret, and prints it.

Secrets cannot be passed as options, because command lines are visible in process lists. A generated
secret is printed once. It is printed even if the outcome of the request is unknown, because some
broker groups may already have stored the secret.
"""

import secrets
import shlex
import sys
from collections.abc import Callable, Sequence
from functools import wraps
from pathlib import Path
from typing import Any, Final

import click
from attrs import frozen

from dledger_py.access.users import check_secret
from dledger_py.admin.access.secrets import SECRET_BYTES
from dledger_py.cli.access.client_settings import CLIENT, read_client_settings
from dledger_py.cli.access.command_group import FILE, AccessTarget
from dledger_py.cli.options.declarations import JSON
from dledger_py.cli.terminal.output import hint, print_json
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import Refused
from dledger_py.readers.text_files import NotText, decode_text

STDIN_BYTES_MAX: Final = 4096
"""The maximum size of a secret on standard input. Any valid secret fits, in any encoding."""


@frozen(kw_only=True)
class SecretOptions:
    """Where a new secret comes from, and how it is shown."""

    from_stdin: bool
    save: Path | None
    client: str | None
    as_json: bool

    def set_secret(
        self, target: AccessTarget, name: str, store: Callable[[str], Sequence[str]]
    ) -> Sequence[str]:
        """Pass a new secret to *store*, and return the broker groups that stored it.

        The credentials file is written first, so that an invalid path leaves the cluster unchanged.
        """
        settings, save = read_client_settings(target, self.client), self.save
        secret = _read_secret() if self.from_stdin else secrets.token_hex(SECRET_BYTES)
        if save is not None:
            Credentials(name, secret).save(save)
        groups, is_refused = None, False
        try:
            groups = store(secret)
        except Refused:
            is_refused = True
            if save is not None:
                save.unlink()
            raise
        finally:
            if self.as_json and not is_refused:
                generated = {"secretKey": secret, "url": settings.url(name, secret)}
                shown = {} if self.from_stdin else generated
                saved = {} if save is None else {"credentialsFile": str(save)}
                print_json({"user": name, "brokerGroups": groups, **shown, **saved})
            if not (self.from_stdin or is_refused):
                if not self.as_json:
                    click.echo(settings.text(name, secret))
                hint("store the secret safely, because it will not be shown again")
        if save is not None:
            path = shlex.quote(str(save.absolute()))
            hint(f"to sign requests as {name}, run: export DLEDGER_CREDENTIALS_FILE={path}")
        return groups


def secret_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options for a new secret, and pass them as the argument `secret`."""

    @CLIENT
    @click.option(
        "--save", type=FILE, help="Also write the credentials to this new file, with mode 600."
    )
    @click.option("--secret-stdin", is_flag=True, help="Read the secret from standard input.")
    @JSON
    @wraps(command)
    def run(
        *arguments: Any,
        secret_stdin: bool,
        save: Path | None,
        client: str | None,
        as_json: bool,
        **options: Any,
    ) -> None:
        if client and (secret_stdin or as_json):
            raise click.UsageError("--client cannot be combined with --secret-stdin or --json")
        secret = SecretOptions(from_stdin=secret_stdin, save=save, client=client, as_json=as_json)
        command(*arguments, secret=secret, **options)

    return run


def _read_secret() -> str:
    if sys.stdin.isatty():
        secret: str = click.prompt("Secret", hide_input=True, confirmation_prompt=True, err=True)
    else:
        try:
            data = sys.stdin.buffer.read(STDIN_BYTES_MAX)
            secret = decode_text(data).rstrip("\n")
        except NotText as error:
            raise click.UsageError(f"standard input, {error}") from None
    check_secret(secret)
    return secret
