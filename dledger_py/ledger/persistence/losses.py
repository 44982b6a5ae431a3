"""Notices when the log may have lost acknowledged entries, and says so in the log itself.

With `flush = "async"`, a member acknowledges entries that are only in the page cache. If it does
not stop cleanly, it cannot know whether they reached the disk. It then says so in its votes until
it has caught up with a leader. A leader that needed such a vote starts its term with
`machine.LOSS_COMMAND`. Restore and rescue append the same command (see `group_recovery`).

The file `flush-state` contains `open` while the member may have acknowledged unsynced entries, and
`closed` after a clean stop. It exists only once the application has called `Ledger.track_losses`,
or after `record_lost_log`.

Invariants: If an acknowledged entry is missing from the log, `LOSS_COMMAND` precedes every command
that was proposed after the loss. The command may also appear when nothing was lost.

See also: `raft.types.LossRisk` for the rules of the core, and `docs/decisions/gaps-after-a-loss.md`
for the reasons.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import FailStop
from dledger_py.ledger.config import LedgerConfig
from dledger_py.raft.types import LossRisk
from dledger_py.runtime.host import Host
from dledger_py.storage.files import FileSystem, replace_file

FILE_NAME: Final = "flush-state"
_OPEN: Final = b"open\n"
_CLOSED: Final = b"closed\n"


def record_lost_log(files: FileSystem, directory: str) -> None:
    """Prepare the empty directory of a member whose group starts again without its log.

    The members then count as crashed, so the new log starts with `LOSS_COMMAND`.
    """
    files.make_directory(directory)
    replace_file(files, directory, FILE_NAME, _OPEN)


@define(eq=False)
class LossTracker:
    """Keeps one member's `flush-state` file. Its methods **raise** FailStop if I/O fails."""

    config: LedgerConfig
    files: FileSystem
    host: Host
    risk: LossRisk = field(default=LossRisk.NONE, init=False)
    enabled: trio.Event = field(factory=trio.Event, init=False)

    async def open(self) -> None:
        """Find out how the member stopped. Call this before it acknowledges anything."""
        content = await self._in_thread(self._read)
        if content not in (None, _CLOSED):
            self.risk = LossRisk.CRASHED
        elif content is not None:
            await self._follow_flush_setting()
        elif self.config.flush == "async":
            self.risk = LossRisk.UNTRACKED

    async def wait_for_change(self, caught_up: trio.Event) -> None:
        """Update `risk` once the member has caught up after a crash, or tracking is enabled."""
        await (caught_up if self.risk is LossRisk.CRASHED else self.enabled).wait()
        await self._follow_flush_setting()

    async def close(self) -> None:
        """Record a clean stop after the log has been synced. A failure counts as a crash."""
        if self.risk is LossRisk.UNSYNCED:
            with suppress(FailStop):
                await self._write(_CLOSED)

    async def _follow_flush_setting(self) -> None:
        if self.config.flush == "async":
            if self.risk in (LossRisk.NONE, LossRisk.UNTRACKED):
                await self._write(_OPEN)
            self.risk = LossRisk.UNSYNCED
        elif self.risk is LossRisk.CRASHED:
            await self._write(_CLOSED)
            self.risk = LossRisk.NONE

    def _read(self) -> bytes | None:
        try:
            file = self.files.open(f"{self.config.data_dir}/{FILE_NAME}")
        except FileNotFoundError:
            return None
        with closing(file):
            return file.pread(len(_CLOSED), 0)

    async def _write(self, content: bytes) -> None:
        directory = self.config.data_dir
        await self._in_thread(lambda: replace_file(self.files, directory, FILE_NAME, content))

    async def _in_thread(self, work: Callable[[], bytes | None]) -> bytes | None:
        try:
            return await self.host.run_in_thread(work)
        except OSError as error:
            raise FailStop(f"cannot use {self.config.data_dir}/{FILE_NAME}: {error}") from error
