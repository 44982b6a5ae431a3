"""Reads the settings that affect an import from the old broker's `broker.conf`.

`broker.settings.apache` is not used here, because it rejects the files of slaves and of brokers
whose store exists.
"""

from pathlib import Path
from typing import Final

from attrs import frozen

from dledger_py.migration.errors import MigrationRefused
from dledger_py.readers.java_properties import decode_properties, parse_properties
from dledger_py.readers.text_files import read_file
from dledger_py.runtime import property_settings
from dledger_py.runtime.property_settings import Properties, flag, number, words

_LOG_KEYS: Final = (
    "storePathCommitLog",
    "readOnlyCommitLogStorePaths",
    "storePathDLedgerCommitLog",
)
_KEYS: Final = (
    *("brokerClusterName", "brokerName", "messageDelayLevel", "fileReservedTime"),
    *("enableDLegerCommitLog", "dLegerPeers", "storePathRootDir", *_LOG_KEYS),
)


@frozen(kw_only=True)
class BrokerConf:
    """The old broker's settings. A setting that is not in the file is None or empty."""

    cluster_name: str | None = None
    broker_name: str | None = None
    delay_levels: str | None = None
    retention_hours: int | None = None
    dledger_members: int | None = None
    root: Path | None = None
    log_directories: tuple[Path, ...] = ()

    def log_directories_of(self, store: Path) -> tuple[Path, ...]:
        """Return the configured commit log directories, unless `store` is a copy or a peer's."""
        if self.root is None or self.root.resolve() != store.resolve():
            return ()
        return tuple(path for path in self.log_directories if path.is_dir())


def read_broker_conf(path: Path) -> BrokerConf:
    """Read a `broker.conf`. **Raises** MigrationRefused if it is invalid."""
    try:
        properties = _read_properties(path)
        is_dledger = properties.read("enableDLegerCommitLog", flag, False)
        return BrokerConf(
            cluster_name=properties.text("brokerClusterName") or None,
            broker_name=properties.text("brokerName") or None,
            delay_levels=properties.text("messageDelayLevel") or None,
            retention_hours=properties.read("fileReservedTime", number, None),
            dledger_members=len(words(properties.text("dLegerPeers"))) if is_dledger else None,
            root=properties.read("storePathRootDir", _paths, _paths("~/store"))[0],
            log_directories=tuple(
                directory for key in _LOG_KEYS for directory in properties.read(key, _paths, ())
            ),
        )
    except ValueError as error:
        raise MigrationRefused(f"{path}: {error}") from error


def _read_properties(path: Path) -> Properties:
    """Read the entries for `_KEYS`. Mistakes in the other entries do not affect an import."""
    text = decode_properties(read_file(path))
    entries = {entry.key: entry for entry in parse_properties(text) if entry.key in _KEYS}
    for entry in entries.values():
        entry.check_encoding()
        entry.check_value()
    return Properties(entries=entries)


def _paths(text: str) -> tuple[Path, ...]:
    return tuple(Path(property_settings.path(part)) for part in text.split(","))
