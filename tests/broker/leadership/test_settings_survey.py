"""Tests how often the leader asks the other members for their files and capacities."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dledger_py.broker.leadership import settings_survey
from dledger_py.broker.leadership.fitness import Fitness
from dledger_py.broker.leadership.settings_survey import INTERVAL_S, QUIET_INTERVAL_S
from dledger_py.broker.state import cbor
from dledger_py.broker.state.recorded_settings import MemberFiles
from dledger_py.client.errors import ClientError
from dledger_py.ledger.errors import LedgerError

FILES = {node: MemberFiles(node, (), ()) for node in ("n0", "n1")}


def quiet_leader():
    """Return the context of a leader whose log has the files of both members."""
    broker = Mock()
    broker.config.node = "n0"
    broker.ledger.members.names = broker.ledger.members.voters = tuple(FILES)
    broker.other_members.return_value = ["n1"]
    broker.client_address_of.return_value = "n1:10911"
    body = cbor.encode(settings_survey.MEMBER_FILES.to_primitives(FILES["n1"]))
    connection = Mock(call=AsyncMock(return_value=Mock(body=body)))
    broker.dialer.open_as_server.return_value = nullcontext(connection)
    broker.fitness = Fitness()
    broker.settings.surveyed = broker.state.settings.members = FILES
    broker.settings.agreement.return_value = Mock(members=FILES, to_carry_over=tuple)
    broker.disk.is_short = False
    broker.disk.wait_short = trio.sleep_forever
    broker.proposer.commit = AsyncMock(side_effect=LedgerError("there is no quorum"))
    return broker


@pytest.mark.parametrize(
    ("differences", "interval_s"),
    [
        ({}, QUIET_INTERVAL_S),
        ({"ledger.is_connected_to.return_value": False}, INTERVAL_S),
        ({"dialer.open_as_server.side_effect": ClientError("it is starting")}, INTERVAL_S),
        ({"state.settings.members": {}}, INTERVAL_S),
        ({"disk.is_short": True}, INTERVAL_S),
    ],
    ids=["quiet", "member down", "no response", "not recorded", "disk fills"],
)
async def test_the_survey_is_rare_only_while_nothing_depends_on_it(
    differences, interval_s, autojump_clock
):
    broker = quiet_leader()
    broker.configure_mock(**differences)

    with trio.move_on_after(59):
        await settings_survey.SettingsSurvey(broker).work()

    assert 60 / interval_s == broker.other_members.call_count
