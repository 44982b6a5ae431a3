"""Checks to which site the stable address of a standby site leads."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from attrs import evolve

from dledger_py.admin import GroupSites, SiteMember, SiteStatus
from dledger_py.admin.sites.sites import SiteAdmin


@pytest.mark.parametrize(
    ("node", "failing_sites"), [("n4", []), ("n0", ["west"]), ("n9", ["west"])]
)
async def test_a_member_without_data_is_at_the_site_that_the_log_records(node, failing_sites):
    sites = {"n0": "main", "n3": "west", "n4": "west"}
    members = tuple(SiteMember(node=name, site=site, address="") for name, site in sites.items())
    empty = SiteStatus(
        broker_name="broker-a",
        node=node,
        site="main",
        state="joining",
        leads=False,
        term=0,
        commit_index=0,
        last_index=0,
    )
    settings = {"stable_address": "west:1"}
    standby = evolve(empty, node="n3", site="west", state="standby", settings=settings)
    group = GroupSites(broker_name="broker-a", members=members, statuses={"n3": standby})
    admin = SimpleNamespace(_statuses=AsyncMock(return_value={"west:1": empty}))
    assert failing_sites == list(await SiteAdmin._address_failures(admin, group))
