"""Tests which failures of a change to all name servers are repeated, and for how long."""

from types import SimpleNamespace

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ELECTION_WAIT_S
from dledger_py.cli.terminal.exits import FAILED, UNCERTAIN, describe
from dledger_py.client.errors import ResponseError, Unreachable
from dledger_py.remoting.commands.routing import WipePermReply
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, ResponseCode

FIRST, SECOND = "127.0.0.1:1", "127.0.0.1:2"
RECORDED = SimpleNamespace(header=WipePermReply(wipe_topic_count=3, ledger_recorded=True))
NO_LEADER = ResponseError(ResponseCode.SERVICE_NOT_AVAILABLE, "no leader")
DEPOSED = ResponseError(ResponseCode.SYSTEM_ERROR, OUTCOME_UNKNOWN)
INVALID = ResponseError(ResponseCode.INVALID_PARAMETER, "being retired")
DOWN = Unreachable(FIRST, "it has stopped")


async def close_group(monkeypatch, first, second):
    """Close a group through two name servers, each of which repeats the last of its outcomes."""
    outcomes = {FIRST: list(first), SECOND: list(second)}

    async def ask(_admin, address, *_request, **_options):
        remaining = outcomes[address]
        outcome = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(Admin, "_ask", ask)
    return await Admin([FIRST, SECOND]).wipe_write_perm("broker-a")


@pytest.mark.parametrize("other", [DOWN, NO_LEADER])
async def test_a_change_succeeds_as_soon_as_one_name_server_reaches_the_next_leader(
    monkeypatch, autojump_clock, other
):
    started_s = trio.current_time()

    assert 3 == await close_group(monkeypatch, [other], [DEPOSED, NO_LEADER, RECORDED])
    assert trio.current_time() - started_s < 1


@pytest.mark.parametrize(("error", "waited_s"), [(INVALID, 0), (NO_LEADER, ELECTION_WAIT_S)])
async def test_only_a_missing_leader_delays_the_error(monkeypatch, autojump_clock, error, waited_s):
    started_s = trio.current_time()

    with pytest.raises(ResponseError, match=error.remark):
        await close_group(monkeypatch, [error], [error])
    assert trio.current_time() - started_s == pytest.approx(waited_s, abs=0.2)


async def test_a_refusal_does_not_hide_an_earlier_unknown_outcome(monkeypatch, autojump_clock):
    with pytest.raises(ResponseError) as raised:
        await close_group(monkeypatch, [NO_LEADER], [DEPOSED, NO_LEADER])

    assert UNCERTAIN == describe(raised.value)[0]


def test_a_command_whose_leader_was_deposed_exits_with_an_unknown_outcome() -> None:
    refusal = ResponseError(ResponseCode.SYSTEM_ERROR, "there is no such member")

    assert [UNCERTAIN, FAILED] == [describe(error)[0] for error in (DEPOSED, refusal)]
