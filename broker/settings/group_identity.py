"""Checks that a data folder belongs to the group that the settings name.

A member whose settings name only itself founds a group of one. If such members are later named
together, their logs differ, and the elected one would replace messages that the others have
acknowledged. So each data folder has the founders of its group in `founders.json`. If that file is
missing, the log tells: a group of several members, or one that a member was added to, has a
configuration entry.

See also: how members are added (docs/operations/members.md).
"""

import json
from pathlib import Path
from typing import Final

from dledger_py.actors import FailStop
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.raft.membership import decode
from dledger_py.raft.types import Kind
from dledger_py.runtime.settings import EXIT_SETTINGS
from dledger_py.storage import Corrupt, DirectoryInUse, RealFiles
from dledger_py.storage.files import replace_file
from dledger_py.storage.hard_state import read_hard_state
from dledger_py.storage.inspection import NoLog, dump
from dledger_py.storage.start_configuration import configuration_index, read_start_configuration

NOTE_NAME: Final = "founders.json"


class WrongSettings(FailStop):
    """Fatal: the settings do not fit this machine or its data; a restart does not help."""

    exit_code = EXIT_SETTINGS


def check_founders(config: BrokerConfig) -> None:
    """Check the data folder of a configuration, without changing it.

    **Blocks**: without `founders.json` it reads the log up to the first configuration entry.
    **Raises** WrongSettings.
    """
    folder, peers = config.data_dir, config.ledger.peers
    if len(peers) < 2 or config.ledger.join or len(_read_founders(folder)) > 1:
        return
    node = config.node
    if not _founded_alone(folder, node):
        return
    raise WrongSettings(
        f"members names {', '.join(peers)}, but {node} founded its group alone, and the log in"
        f" data_dir = '{folder}' is not the others': name only {node} in members here, and add them"
        ' with empty folders (docs/operations/members.md, "From one member to three"); or, if'
        " nothing in it is needed, delete the data folders of all of them"
    )


def note_founders(config: BrokerConfig) -> None:
    """Write `founders.json`, after `check_founders` and before the group is founded.

    **Durability**: durable on return. **Raises** OSError.
    """
    members = tuple(sorted(config.ledger.peers or {config.node}))
    if not config.ledger.join and _read_founders(config.data_dir) != members:
        content = json.dumps({"founders": members}).encode()
        replace_file(RealFiles(), str(config.data_dir), NOTE_NAME, content)


def _read_founders(folder: Path) -> tuple[str, ...]:
    """The founders in `founders.json`; empty if there is no such file."""
    try:
        return tuple(json.loads((folder / NOTE_NAME).read_bytes())["founders"])
    except (OSError, ValueError, KeyError, TypeError):
        return ()


def _founded_alone(folder: Path, node: str) -> bool:
    """Whether the member founded its group alone: then it voted for itself.

    A member that voted for another belongs to a group of several, even if that group was killed
    before it had a configuration entry.
    """
    files, directory = RealFiles(), str(folder)
    try:
        if any(configuration_index(name) is not None for name in files.list(directory)):
            index, payload = read_start_configuration(files, directory)
            if index or len(decode(payload).members) > 1:
                return False
        entry = None
        for entry in dump(files, directory):
            if entry.kind == Kind.CONFIG:
                return False
        return entry is not None and read_hard_state(files, directory).state.vote == node
    except (NoLog, Corrupt, DirectoryInUse, OSError, ValueError):
        return False  # the ledger reports or repairs this
