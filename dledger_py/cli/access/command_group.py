"""Options and helpers shared by the `dledger access` commands."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import wraps
from pathlib import Path
from typing import Any

import click
from attrs import frozen

from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.admin import Admin
from dledger_py.cli.admin.command_group import new_admin
from dledger_py.cli.admin.misspellings import suggesting_names
from dledger_py.cli.options.connection import name_servers_option, run_requests
from dledger_py.cli.options.declarations import usage_errors
from dledger_py.cli.terminal.output import Field, as_document, print_json, print_records, printable
from dledger_py.cli.terminal.partial_results import naming_missing_groups

FILE = click.Path(dir_okay=False, path_type=Path)

MAY_WIDEN = click.option(
    "--force", is_flag=True, help="Do not ask for confirmation if the change widens a right."
)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def access() -> None:
    """Manage users and their permissions.

    Changes are applied to every broker group.
    """


@frozen(kw_only=True)
class AccessTarget:
    """The cluster that a command operates on."""

    admin: Admin
    cluster: str | None
    key_file: Path | None
    """The value of --key-file."""

    @property
    def has_cluster_key(self) -> bool:
        return self.admin.user == SERVER_USER

    def run[T](self, method: Callable[..., Awaitable[T]], *arguments: Any, **options: Any) -> T:
        """Call a method of `admin` for this cluster, and return the result."""
        return run_requests(method, *arguments, **options, cluster=self.cluster)


def with_target(command: Callable[..., None]) -> Callable[..., None]:
    """Add the cluster selection options, and pass an `AccessTarget` to the command.

    The target is the command's first argument. A ValueError that the command raises is reported as
    a usage error.
    """

    @name_servers_option
    @click.option("-c", "--cluster", help="Cluster name. Required if there are several clusters.")
    @click.option(
        "--key-file",
        type=FILE,
        help="Sign requests with the cluster key in this file instead of a user's credentials.",
    )
    @naming_missing_groups
    @wraps(command)
    def run(cluster: str | None, key_file: Path | None, **options: Any) -> None:
        admin = new_admin(key_file)
        target = AccessTarget(admin=admin, cluster=cluster, key_file=key_file)
        with usage_errors():
            suggesting_names(command, lambda: admin)(target, **options)

    return run


def describe_change(change: str, groups: Sequence[str]) -> str:
    """Return a line with a change and the broker groups that applied it."""
    return printable(f"{change} (in {', '.join(groups)})")


def print_with_missing_groups[T](
    missing_in: Mapping[T, Sequence[str]], fields: Sequence[Field], *, as_json: bool
) -> None:
    """Print records, and list the broker groups that lack each record.

    The "Missing In" column appears only if a broker group is missing at least one record.
    """
    if as_json:
        print_json(
            [
                {**as_document(record, fields), "missingIn": missing_in[record]}
                for record in missing_in
            ]
        )
        return
    missing = Field("missingIn", "Missing In", lambda record: ",".join(missing_in[record]))
    print_records(
        missing_in, [*fields, missing] if any(missing_in.values()) else fields, as_json=False
    )
