"""A fenced member copies the promoted log, and nothing that the promotion has lost."""

import pytest
import trio

from dledger_py.broker.retention import retention
from dledger_py.ledger.persistence import snapshotter
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.ledger.repair.log_installer import LogInstaller
from tests.sites.site_archives import SMALL_LOG, trim_log
from tests.sites.two_sites import interrupt_promotion, two_sites


@pytest.fixture(autouse=True)
def prompt_trimming(monkeypatch):
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.05)


async def outrun_west(sites):
    """Give n3 the longest log of `west`, stop that site, and trim the entries that it needs."""
    await sites.stop("n1", "n2")
    await sites.send(b"lost")
    await sites.wait_replicated()
    await sites.stop("n3")
    await trim_log(sites)


async def test_a_partial_copy_of_the_old_site_does_not_block_a_promotion(tmp_path, monkeypatch):
    copying = trio.Event()

    async def hang(*_):
        copying.set()
        await trio.sleep_forever()

    async with two_sites(tmp_path, 1, 3, **SMALL_LOG) as sites:
        await outrun_west(sites)
        with monkeypatch.context() as patch:
            patch.setattr(LogInstaller, "_copy_snapshot", hang)
            await sites.start("n3")
            await copying.wait()
            await sites.stop("n0", "n3")
        await sites.start("n1", "n2")
        await interrupt_promotion(sites, 1, leader="n1", stopped="n2")
        await sites.start("n3")
        with trio.fail_after(30):
            await sites.send(b"new", at=["n1"])
        await sites.wait_replicated()
        assert await sites.read("n3") == [b"new"]


async def test_the_old_site_is_not_copied_when_a_fetch_from_the_leader_fails(tmp_path, monkeypatch):
    sources, begin = [], LogInstaller._begin

    async def fail_once(installer, peer, remote_log):
        sources.append(peer)
        if len(sources) == 1:
            raise FetchFailed("the link is broken")
        return await begin(installer, peer, remote_log)

    async with two_sites(tmp_path, 1, 3, **SMALL_LOG) as sites:
        await outrun_west(sites)
        await sites.stop("n0")
        await sites.start("n1", "n2")
        await sites.wait_state("standby", "n1", "n2")
        await sites.promote()
        await sites.send(b"new")
        await sites.start("n0")
        await sites.wait_state("superseded", "n0")
        monkeypatch.setattr(LogInstaller, "_begin", fail_once)
        await sites.start("n3")
        await sites.wait_state("active", "n3")
        assert "n0" not in sources
        await sites.stop("n0")
        await sites.wait_replicated()
        assert await sites.read("n3") == [b"new"]
