"""Records, drops and reads chunks on the leader of two sites."""

from attrs import define

from tests.broker.archive.bucket_groups import Incarnation
from tests.polling import wait_until
from tests.sites.two_sites import TwoSites

SMALL_LOG = {
    "ledger": {"segment_size_bytes": 4096},
    "retention_bytes": 8192,
    "keep_unfinished": False,
}


@define(eq=False)
class ActiveSite(Incarnation):
    """Whichever site is running and has a leader."""

    group: TwoSites
    world: None = None

    async def leader(self):
        return self.group.nodes[await self.group.leader()].brokers[0]


async def trim_log(sites):
    """Send to another topic until the leader has trimmed all its current entries."""
    broker = await ActiveSite(sites).leader()
    log = broker.context.ledger.log
    end = log.last_index
    await sites.send(*[bytes(4000)] * 6, topic="filler")

    def is_trimmed():
        broker.parts.retention.current.check_soon()
        return log.first_index > end + 1

    await wait_until(is_trimmed, interval_s=0.05)


async def wait_missing_chunks(sites: TwoSites, name: str, count: int) -> None:
    meter = sites.nodes[name].brokers[0].parts.lag_meter.current
    await wait_until(lambda: (lag := meter.lag()) and lag.missing_chunks == count)


async def rejoin_main(sites: TwoSites) -> None:
    await sites.admin.rejoin_site(await sites.wait_state("superseded", *sites.main), "main")
    await sites.wait_state("standby", *sites.main)
    await sites.wait_replicated()
