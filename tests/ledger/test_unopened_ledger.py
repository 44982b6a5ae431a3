"""A ledger that has not been opened refuses requests like a follower."""

import pytest

from dledger_py.ledger import Ledger, LedgerConfig, NotLeader
from tests.ledger.conftest import Recorder


async def test_an_unopened_ledger_refuses_proposals_and_reads(tmp_path, autojump_clock):
    config = LedgerConfig(node="n0", peers={"n0": "127.0.0.1:0"}, data_dir=str(tmp_path))
    ledger = Ledger(config, Recorder())

    with pytest.raises(NotLeader):
        await ledger.commit(b"command")
    with pytest.raises(NotLeader):
        await ledger.read_barrier()
