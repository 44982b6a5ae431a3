"""Holds a server's current keys, and follows the changes of its key file.

Invariants: a server never switches to a file that is unusable, or that has lost the key with which
the server signs. Such a file is reported, and the previous keys stay in use.
"""

from collections.abc import Callable
from pathlib import Path

import structlog
import trio

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.runtime.certificates import CHECK_INTERVAL_S
from dledger_py.runtime.host import Host
from dledger_py.runtime.signals import wait_reload

log = structlog.get_logger()

_Version = tuple[int, int, int] | None


class KeyFile:
    """The file `access.key_file` of a running server."""

    def __init__(self, path: Path, keys: ClusterKeys, version: _Version) -> None:
        self.path = path
        self._version = version
        self.keys = keys
        """The keys that are in use. Read them on every use, or call `on_change`."""
        self.problem = ""
        """Why the file's present contents are not in use, or empty if they are."""
        self._listeners: list[Callable[[ClusterKeys], None]] = []
        self._reload_lock = trio.Lock()  # An older read must not overwrite a newer one.

    @classmethod
    def of(cls, settings: AccessSettings) -> KeyFile | None:
        """Load the key file, or return None if none is configured.

        **Blocks** on file I/O. **Raises** SettingsError if the file is unusable.
        """
        path = Path(settings.key_file)
        version, keys = _version_of(path), settings.read_keys()
        return cls(path, keys, version) if keys else None

    def on_change(self, listener: Callable[[ClusterKeys], None]) -> None:
        """Call *listener* with the new keys after each change, from the event loop."""
        self._listeners.append(listener)

    async def watch(self, host: Host) -> None:
        """Follow the file until cancelled."""
        while True:
            with trio.move_on_after(CHECK_INTERVAL_S):
                await wait_reload()
            if self.problem or _version_of(self.path) != self._version:
                await self.reload(host)

    async def reload(self, host: Host) -> None:
        """Read the file, and switch to its keys unless that sets `problem`."""
        async with self._reload_lock:
            version = _version_of(self.path)
            try:
                keys = await host.run_in_thread(ClusterKeys.read, self.path, abandon_on_cancel=True)
                self.check(keys)
            except ValueError as error:
                if str(error) != self.problem:
                    log.warning("access.keys_not_loaded", reason=str(error))
                self.problem = str(error)
                return
            self.problem, self._version = "", version
            if keys != self.keys:
                self.keys = keys
                log.info("access.keys_loaded", fingerprint=keys.fingerprint)
                for listener in self._listeners:
                    listener(keys)

    def check(self, keys: ClusterKeys) -> None:
        """**Raises** ValueError if *keys* cannot be a successor of the keys in use."""
        if self.keys.keys[0] not in keys.keys + keys.retired_keys:
            raise ValueError(
                f"{self.path} lacks the key that this server signs with, so it is outdated or "
                "belongs to another cluster; copy the current file from any other server"
            )


def _version_of(path: Path) -> _Version:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns
