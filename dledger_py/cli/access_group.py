"""What the commands of `dledger access` share."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from attrs import frozen

from dledger_py.cli.connection import name_servers_option, security_options
from dledger_py.cli.output import (
    Field,
    as_document,
    print_json,
    print_records,
    printable,
    say,
)

if TYPE_CHECKING:
    from dledger_py.admin import Admin

T = TypeVar("T")

FILE = click.Path(dir_okay=False, path_type=Path)

json_option = click.option("--json", "as_json", is_flag=True, help="For programs.")


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def access() -> None:
    """Users and what they may do.

    Changes go to every broker group. Begin with keygen, then init.
    """


@frozen(kw_only=True)
class AccessTarget:
    """The cluster that a command is for."""

    admin: "Admin"
    cluster: str | None
    has_cluster_key: bool

    def run(self, method: Callable[..., Awaitable[T]], *arguments: Any, **options: Any) -> T:
        """Call a method of `admin` for this cluster."""
        import trio

        return trio.run(partial(method, *arguments, **options, cluster=self.cluster))


def with_target(command: Callable[..., None]) -> Callable[..., None]:
    """Adds the options that make a `AccessTarget`, which becomes the command's first argument. A
    ValueError of the command is wrong usage."""

    @name_servers_option
    @click.option("-c", "--cluster", help="Needed if the name servers know several.")
    @click.option("--key-file", type=FILE, help="Sign with the servers' key, not as a user.")
    @wraps(command)
    def run(name_servers: str, cluster: str | None, key_file: Path | None, **options: Any) -> None:
        from dledger_py.admin import Admin

        security = security_options()
        try:
            if key_file is None:
                admin = Admin(name_servers, **security)
            else:
                admin = Admin.with_cluster_key(name_servers, key_file, tls=security["tls"])
            command(
                AccessTarget(admin=admin, cluster=cluster, has_cluster_key=bool(key_file)),
                **options,
            )
        except ValueError as error:
            raise click.UsageError(str(error)) from error

    return run


def say_done(what: str, groups: Sequence[str]) -> None:
    """Report a change, with the broker groups that have made it."""
    say(printable(f"{what} (in {', '.join(groups)})"))


def print_compared(
    found: Mapping[T, Sequence[str]], fields: Sequence[Field], *, as_json: bool
) -> None:
    """Records with the broker groups that lack them; a table has that column if some do."""
    if as_json:
        print_json([{**as_document(each, fields), "missingIn": found[each]} for each in found])
        return
    missing = Field("missingIn", "Missing In", lambda each: ",".join(found[each]))
    print_records(found, [*fields, missing] if any(found.values()) else fields, as_json=False)
