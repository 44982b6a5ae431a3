"""The reports and the advice agree with what a promotion or a switch then does."""

from contextlib import asynccontextmanager

import pytest

from dledger_py.cli.site.switching import _summary
from dledger_py.client.errors import ResponseError
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


@asynccontextmanager
async def with_permanent_learners(folder):
    """Yield two sites at which only n1 counts in a promotion, because n2 and n3 never vote."""
    async with two_sites(folder, 1, 3, set_up=False) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.start("n2", "n3")
        for name in ("n2", "n3"):
            peer = sites.group.peer(name)
            await sites.admin.add_member(name, peer, site="west", stays_learner=True)
        await sites.wait_state("standby", "n2", "n3")
        await sites.wait_registered("n2", "n3")
        await sites.wait_replicated()
        yield sites


async def counted_by_health(sites):
    standby = (await sites.admin.health()).groups[0].standby
    return standby.members_ready, standby.members


async def test_permanent_learners_do_not_make_a_site_ready(tmp_path):
    async with with_permanent_learners(tmp_path) as sites:
        await wait_until(lambda: sites.nodes["n2"].brokers[0].parts.lag_meter.current.lag())
        await sites.stop("n0", "n1")
        assert (0, 1) == await counted_by_health(sites)
        assert "needs a majority of the 1 members" in _summary(await sites.status())
        with pytest.raises(ResponseError, match="needs a majority of the 1 members"):
            await sites.promote()


async def test_a_site_is_ready_without_its_permanent_learners(tmp_path):
    async with with_permanent_learners(tmp_path) as sites:
        await sites.stop("n0", "n2", "n3")
        assert "majority" not in _summary(await sites.status())
        assert (1, 1) == await counted_by_health(sites)
        assert "n1" == (await sites.promote()).node


async def test_a_refused_promotion_does_not_advise_a_switch_that_would_be_refused(tmp_path):
    async with two_sites(tmp_path) as sites:
        await sites.stop("n1")
        await sites.start("n1", cluster_name="other")
        await sites.wait_state("standby", "n1")
        await wait_until(lambda: sites.context("n1").ledger.is_connected_to("n0"))
        with pytest.raises(ResponseError, match=r"once the site is ready: n1.* cluster_name"):
            await sites.promote()
