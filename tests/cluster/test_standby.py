"""The wait for the members of a local cluster's second site."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dledger_py.cluster.standby import _join


@pytest.mark.parametrize(
    ("state", "arrivals", "expected"),
    [
        ("standby", (), True),
        ("standby", ("n2",), False),
        ("standby", ("n9",), True),
        ("superseded", ("n2",), True),
    ],
)
async def test_every_standby_member_must_know_of_the_admissions(state, arrivals, expected):
    members = [
        SimpleNamespace(node="n1", state=state, arrivals=arrivals),
        SimpleNamespace(node="n2", state="standby", arrivals=()),
    ]
    group = SimpleNamespace(members=members, statuses={member.node: member for member in members})
    admin = SimpleNamespace(site_status=AsyncMock(return_value=[group]))
    layout = SimpleNamespace(members_at=lambda site: members)
    assert expected == await _join(admin, layout, "broker-a")
