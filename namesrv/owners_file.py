"""Saves the reserved broker names, so that an outage of the name servers does not release them.

The brokers that own the names restore the file's contents whenever they register, so a file that
cannot be read or written is only logged.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
import structlog
from attrs import frozen

from dledger_py.namesrv.records import RegistrationOrigin
from dledger_py.readers.text_files import read_text
from dledger_py.storage import RealFiles
from dledger_py.storage.files import replace_file

log = structlog.get_logger()

FILE_NAME: Final = "broker-names.json"


@frozen
class OwnersFile:
    """The file that maps each reserved broker name to its group."""

    directory: Path

    def load(self) -> dict[str, RegistrationOrigin]:
        try:
            text = read_text(self.directory / FILE_NAME)
            return msgspec.json.decode(text, type=dict[str, RegistrationOrigin])
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            log.warning("broker_names.unreadable", file=FILE_NAME, reason=str(error))
            return {}

    def save(self, owners: Mapping[str, RegistrationOrigin]) -> None:
        """Replace the file. **Blocks** for a few milliseconds, but members rarely change."""
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            content = msgspec.json.encode(owners, order="deterministic")
            replace_file(RealFiles(), str(self.directory), FILE_NAME, content)
        except OSError as error:
            log.warning("broker_names.save_failed", file=FILE_NAME, reason=str(error))
