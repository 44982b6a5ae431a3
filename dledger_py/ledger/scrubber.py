"""Reads the whole log again and again, slowly, to find corruption while other members still have
the bytes: an old entry may be unread for weeks, and by then two copies may be corrupt.

Where it finds damage, a leader steps down, and the ledger stops to be opened again: opening fetches
what is missing. A member that is alone goes on: no other member could repair it, and the rest of
its log is still of use.

See also: verifying (`Log.scrub`), repairing (`log_repairer`).
"""

from __future__ import annotations

import structlog
import trio
from attrs import define

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.logged_progress import LoggedProgress
from dledger_py.ledger.members import Members
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt, Log
from dledger_py.storage.log import Scrubbed

log = structlog.get_logger()

SLICE_BYTES = 256 << 10
"""Verified at a time: less than a millisecond of a thread."""

PASS_S = 3600.0
"""Shortest time between the starts of two passes: a small log need not be read all day."""

LOG_EVERY_S = 600.0
"""A pass over a large log takes hours, and no operator waits for it."""


@define(eq=False)
class Scrubber(SupervisedTask):
    """Verifies the log, `bytes_per_s` at most."""

    log: Log
    bytes_per_s: int
    members: Members
    driver: Driver
    host: Host

    async def work(self) -> None:
        """**Raises** Reopen."""
        while True:
            began = trio.current_time()
            position, at_end = 0, False
            first, progress = self.log.first_position, LoggedProgress(every_s=LOG_EVERY_S)
            progress.begin("scrubbing", self.log.end_position - first)
            while not at_end:
                await trio.sleep(SLICE_BYTES / self.bytes_per_s)
                found = await self._look(position)
                if isinstance(found, Exception):
                    if not self.members.others():
                        log.error("log.corrupted", reason=str(found))
                        return
                    await self.driver.step_down()
                    raise Reopen(f"the log is damaged: {found}") from found
                position, at_end = found.stop_position, found.at_end
                progress.update(position - first, self.log.end_position - first)
            took_s = round(trio.current_time() - began)
            log.info("log.scrubbed", size_bytes=position - first, took_s=took_s)
            await trio.sleep_until(began + PASS_S)

    async def _look(self, position: int) -> Scrubbed | Corrupt | OSError:
        try:
            return await self.host.run_in_thread(
                self.log.scrub, position, SLICE_BYTES, abandon_on_cancel=True
            )
        except (Corrupt, OSError) as error:
            return error
