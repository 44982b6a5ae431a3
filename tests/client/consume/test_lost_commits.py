"""Tests of retrying a commit after a lost response, on a real broker that has forgotten it."""

from pathlib import Path

import pytest

from dledger_py.client import CommitUncertain, TransactionState, connect
from dledger_py.client.transactions import _HalfMessage
from tests.broker.admin.admin_harness import admin_harness
from tests.transactional import TRANSACTIONAL


@pytest.mark.parametrize("rolled_back", [False, True])
async def test_a_repeated_commit_succeeds_if_the_message_was_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rolled_back: bool
) -> None:
    halves: list[_HalfMessage] = []
    async with (
        admin_harness(tmp_path) as at,
        connect(at.admin.name_servers, **TRANSACTIONAL) as mq,
    ):
        transactions = mq._transactions
        monkeypatch.setattr(
            type(transactions), "_trace", lambda _, half, state: halves.append(half)
        )
        async with mq.transaction("orders", b"pay") as transaction:
            if rolled_back:
                transaction.roll_back()
        at.leader.broker.context.half_messages._final_verdicts.clear()  # Simulate a leader change.

        if rolled_back:
            with pytest.raises(CommitUncertain, match="none is pending") as raised:
                await transactions._commit(halves[0], 5)
            assert not raised.value.is_pending
            assert "send the message again" in str(raised.value)
        else:
            await transactions._commit(halves[0], 5)

    assert transactions._ended[transaction.message_id] is TransactionState.COMMIT
