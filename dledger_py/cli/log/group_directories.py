"""Finds the broker groups in a data directory, for the commands that handle one group's log.

Invariant: a command never takes the first group of a data directory for the whole directory. It
covers all groups, or it is refused unless `--group` names one.
"""

from contextlib import suppress
from typing import Final

import click

from dledger_py.cli.terminal.exits import fail

group_option: Final = click.option(
    "--group", metavar="NAME", help="The broker group to use. Required if DIR has several."
)


def directory_of_group(directory: str, group: str | None, advice: str = "") -> str:
    """Return the directory of the named broker group, or of the only one. Exit if there is none.

    *advice* tells the operator how to cover all groups.
    """
    own, nested = _own_group(directory), nested_directories(directory)
    if group in nested:
        return nested[group]
    names = ", ".join(filter(None, (own, *nested)))
    if group is None and nested:
        fail(
            f"{directory} has the broker groups {names}, and this command handles only one, so "
            f"nothing was done; {advice or 'name one with --group'}"
        )
    # Without a readable identity, the command's own error says more.
    if group is not None and own not in (None, group):
        fail(f"{directory} has no broker group {group!r} (it has {names})")
    return directory


def nested_directories(directory: str) -> dict[str, str]:
    """Return the directories of the groups inside a data directory by name, even damaged ones."""
    from dledger_py.backup.backup import is_backup
    from dledger_py.storage import RealFiles
    from dledger_py.storage.nested_groups import damaged_groups, nested_groups

    names = (*nested_groups(RealFiles(), directory), *damaged_groups(RealFiles(), directory))
    paths = {name: f"{directory.rstrip('/')}/{name}" for name in sorted(names)}
    return {name: path for name, path in paths.items() if not is_backup(RealFiles(), path)}


def _own_group(directory: str) -> str | None:
    """Return the broker group of the log or the backup in the directory itself."""
    from dledger_py.backup.backup import is_backup, read_manifest
    from dledger_py.backup.manifest import BadBackup
    from dledger_py.storage import Corrupt, RealFiles
    from dledger_py.storage.hard_state import read_hard_state

    with suppress(OSError, Corrupt, BadBackup):
        if is_backup(RealFiles(), directory):
            return read_manifest(RealFiles(), directory).identity.group
        return read_hard_state(RealFiles(), directory).identity.group
    return None
