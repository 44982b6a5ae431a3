"""Which members close their clients' connections when they are cut off."""

from dledger_py.broker.client_listener import is_isolated
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


async def test_a_standby_that_lost_the_other_site_keeps_the_connections_of_a_promotion(tmp_path):
    async with two_sites(tmp_path) as sites:
        await sites.stop("n0")
        standby = sites.context("n1")
        await wait_until(lambda: standby.view().leader is None and standby.ledger.alone)

        assert not is_isolated(standby)
