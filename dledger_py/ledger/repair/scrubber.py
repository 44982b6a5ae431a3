"""Rereads the entire log slowly in the background, to detect corruption early.

An old entry may otherwise go unread for weeks, and by then a second copy may also be corrupt.

If the scrubber finds corruption, the member steps down if it is the leader, and the ledger stops
with `Reopen`. Reopening the ledger fetches intact copies of the damaged entries from other members.
In a single-member group, the member keeps running instead. There is no peer to repair the log from,
and the undamaged entries are still usable.

See also: `Log.scrub` for the verification, and `log_repairer` for the repair.
"""

import structlog
import trio
from attrs import define

from dledger_py.actors import ChoreTask
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.logged_progress import LoggedProgress
from dledger_py.ledger.membership.members import Members
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt, Log
from dledger_py.storage.log import ScrubResult

log = structlog.get_logger()

SLICE_BYTES = 256 << 10
"""The number of bytes that are verified per step. A step takes less than a millisecond."""

PASS_INTERVAL_S = 3600.0
"""The minimum time from the start of one pass to the start of the next.

Without this limit, a small log would be reread constantly.
"""

LOG_INTERVAL_S = 600.0
"""The interval between progress reports. It is long because a background pass can take hours."""


@define(eq=False)
class Scrubber(ChoreTask):
    """Verifies the log at a rate of at most `bytes_per_s`."""

    log: Log
    bytes_per_s: int
    members: Members
    driver: Driver
    host: Host

    async def work(self) -> None:
        """Verify the log repeatedly.

        **Raises** Reopen if the log is corrupt and another member could repair it.
        """
        while True:
            started_at = trio.current_time()
            position, at_end = 0, False
            first, progress = self.log.first_position, LoggedProgress(every_s=LOG_INTERVAL_S)
            progress.begin("scrubbing", self.log.end_position - first)
            while not at_end:
                await trio.sleep(SLICE_BYTES / self.bytes_per_s)
                result = await self._scrub_slice(position)
                if isinstance(result, Exception):
                    if not self.members.others():
                        log.error("log.corrupted", reason=str(result))
                        return
                    await self.driver.step_down()
                    raise Reopen(f"the log is damaged: {result}") from result
                position, at_end = result.stop_position, result.at_end
                progress.update(position - first, self.log.end_position - first)
            elapsed_s = round(trio.current_time() - started_at)
            log.info("log.scrubbed", size_bytes=position - first, took_s=elapsed_s)
            await trio.sleep_until(started_at + PASS_INTERVAL_S)

    async def _scrub_slice(self, position: int) -> ScrubResult | Corrupt | OSError:
        try:
            return await self.host.run_in_thread(
                self.log.scrub, position, SLICE_BYTES, abandon_on_cancel=True
            )
        except (Corrupt, OSError) as error:
            return error
