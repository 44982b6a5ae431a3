"""The command `dledger access rotate-key`."""

from collections.abc import Collection

import click

from dledger_py.admin.access.key_rotation import KeyRotation, Purpose, authority_list
from dledger_py.cli.access.command_group import access
from dledger_py.cli.admin.command_group import new_admin
from dledger_py.cli.options.connection import (
    key_file_option,
    name_servers_option,
    run_requests,
    selected_key_file,
)
from dledger_py.cli.options.declarations import JSON, usage_errors
from dledger_py.cli.terminal.confirmation import confirm_on_terminal
from dledger_py.cli.terminal.output import hint, print_result


@access.command()
@name_servers_option
@key_file_option
@click.option(
    "--authority",
    is_flag=True,
    help="Also add a second certificate authority, or the first if the file has none.",
)
@click.option(
    "--finish",
    is_flag=True,
    help="Also make the second authority the only one. All clients must trust it by now.",
)
@click.option(
    "--without",
    metavar="HOST",
    multiple=True,
    help="Leave out a host, a host:port or a broker group. It is locked out until it gets a copy "
    "of the new file. May be repeated.",
)
@JSON
def rotate_key(authority: bool, finish: bool, without: tuple[str, ...], as_json: bool) -> None:
    """Replace the cluster key in the secret file and on every server.

    No server is restarted, and users keep their secrets. If the command is interrupted, run it
    again with the same file.
    """
    if authority and finish:
        raise click.UsageError("pass --authority first, and --finish when all clients trust it")
    path = selected_key_file()
    if path is None:
        raise click.UsageError(
            "this command needs the secret file; run `dledger use FILE`, or pass --key-file"
        )
    purpose = Purpose.ADD_AUTHORITY if authority else Purpose.KEY
    rotation = KeyRotation(
        admin=new_admin(), path=path, without=without, report=hint, approve=_approve
    )
    with usage_errors():
        keys = run_requests(rotation.run, Purpose.SWITCH_AUTHORITY if finish else purpose)
    lines = [f"rotated the cluster key in {path}; replace every other copy that you keep"]
    if len(keys.authorities) > 1:
        lines.append(
            f"put ca={authority_list(keys)} in every client's URL, and then run "
            "`dledger access rotate-key --finish`"
        )
    elif authority or finish:
        lines.append(f"the cluster's only authority is ca={authority_list(keys)}")
    document = {
        "file": str(path),
        "fingerprint": keys.fingerprint,
        "authorities": [authority.identifier for authority in keys.authorities],
    }
    print_result(document, *lines, as_json=as_json)


def _approve(servers: Collection[str]) -> None:
    # A thief of the old key could have registered a server in order to receive the new one.
    hint(f"these servers will receive the new key: {', '.join(servers)}")
    confirm_on_terminal("Are they all yours?")
