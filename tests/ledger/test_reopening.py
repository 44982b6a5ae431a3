"""A ledger prepares its directory for the next start, even if it is cancelled while it stops."""

import pytest
import trio
from attrs import frozen

from dledger_py.actors import Child, Supervisor
from dledger_py.ledger.errors import FellBehind, Reopen
from dledger_py.ledger.ledger import Ledger
from dledger_py.storage import RealFiles, is_marked_for_replacement


@frozen
class OtherGroup:
    """Stops the process's tree a few steps of the event loop after the ledger began to stop."""

    ledger: Ledger
    steps: int

    async def run(self, inbox):
        self.ledger.parts.driver.fail(FellBehind("n0 must copy the log"))
        for _ in range(self.steps):
            await trio.lowlevel.checkpoint()
        raise Reopen("another broker group reopens too")


@pytest.mark.parametrize("steps", [0, 4, 8])
async def test_the_need_for_a_copy_is_recorded_although_another_group_stops_the_process(
    open_group, steps
):
    async with open_group(1) as group:
        ledger = group.make("n0").ledger
        children = Child("a", lambda: ledger), Child("b", lambda: OtherGroup(ledger, steps))
        with pytest.raises(Reopen):
            await Supervisor("node", children).serve()
        assert is_marked_for_replacement(RealFiles(), ledger.config.data_dir)
