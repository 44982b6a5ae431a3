"""A ledger is cancelled at any moment if another ledger of its process must reopen."""

from itertools import count

import pytest
import trio

from dledger_py.actors.actors import Mailbox
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.ledger import Ledger
from dledger_py.runtime.host import RealHost
from dledger_py.storage import RealFiles, mark_for_replacement
from dledger_py.storage.incoming import open_incoming
from dledger_py.storage.recovery import LOCK_NAME
from tests.ledger.conftest import Recorder
from tests.ledger.snapshot_recorder import SnapshotRecorder

pytestmark = pytest.mark.usefixtures("instant_syncs")


class CancellingHost(RealHost):
    """Runs a ledger, and cancels it as a supervisor does, during one call in a worker thread."""

    def __init__(self, folder, machine, cancelled_call=None):
        super().__init__()
        config = LedgerConfig(node="n0", peers={"n0": "127.0.0.1:0"}, data_dir=str(folder))
        self.ledger = Ledger(config, machine, host=self)
        self.has_started = False
        """Whether the ledger has become ready or has started to copy the log."""
        self._cancelled_call, self._calls = cancelled_call, count()
        self._mailbox, self._scope = Mailbox("ledger", 1), trio.CancelScope()

    async def run(self):
        def ready():
            self.has_started = True
            self.cancel()

        with self._scope:
            await self.ledger.run(self._mailbox.open(ready))

    def cancel(self):
        self._mailbox.close()
        self._scope.cancel()

    async def run_in_thread(self, function, *args, **options):
        result = await trio.to_thread.run_sync(function, *args, **options)
        self.has_started |= function is open_incoming
        if next(self._calls) == self._cancelled_call or function is open_incoming:
            self.cancel()
        return result


@pytest.mark.parametrize("is_marked", [False, True])
@pytest.mark.parametrize("machine", [Recorder, SnapshotRecorder])
async def test_a_ledger_that_is_cancelled_while_it_opens_unlocks_its_directory(
    tmp_path, machine, is_marked
):
    await CancellingHost(tmp_path, machine()).run()
    if is_marked:
        mark_for_replacement(RealFiles(), str(tmp_path))

    for call in count():
        host = CancellingHost(tmp_path, machine(), call)
        await host.run()
        RealFiles().lock(str(tmp_path / LOCK_NAME)).release()
        if host.has_started:
            break

    assert call >= 3
