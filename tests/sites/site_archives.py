"""Records, drops and reads chunks on the leader of two sites."""

from attrs import define

from tests.broker.archive.bucket_groups import Incarnation
from tests.polling import wait_until
from tests.sites.two_sites import TwoSites


@define(eq=False)
class ActiveSite(Incarnation):
    """Whichever site is running and has a leader."""

    group: TwoSites
    world: None = None

    async def leader(self):
        return self.group.nodes[await self.group.leader()].brokers[0]


async def wait_missing_chunks(sites: TwoSites, name: str, count: int) -> None:
    meter = sites.nodes[name].brokers[0].lag_meter
    await wait_until(lambda: (lag := meter.lag()) and lag.missing_chunks == count)


async def rejoin_main(sites: TwoSites) -> None:
    await sites.admin.rejoin_site(await sites.wait_state("superseded", *sites.main), "main")
    await sites.wait_state("standby", *sites.main)
    await sites.wait_replicated()
