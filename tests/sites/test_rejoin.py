"""A member that rejoins keeps running with its old log until its copy is complete."""

import pytest
import trio

from dledger_py.admin.machines.execution import Execution
from dledger_py.admin.machines.planning import plan
from dledger_py.admin.machines.steps import Change
from dledger_py.admin.machines.survey import identify, survey
from dledger_py.admin.sites.site_export import export_site
from dledger_py.broker.archive import channel, standby_chunks
from dledger_py.broker.retention import retention
from dledger_py.client.errors import ResponseError
from dledger_py.ledger.persistence import snapshotter
from dledger_py.ledger.repair import background_copy, log_installer
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.ledger.repair.log_installer import LogInstaller, Outcome
from dledger_py.remoting.commands.operations import ChangeMembers, DiscardMember
from dledger_py.remoting.commands.sites import RejoinSite
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.runtime.progress import SILENT
from dledger_py.terms import first_term_of
from tests.polling import wait_until
from tests.sites.site_archives import SMALL_LOG, trim_log
from tests.sites.site_states import supersede_main
from tests.sites.two_sites import TOPIC, two_sites

OLD = [b"shared", b"lost 1", b"lost 2"]
NEW = [b"shared", b"new"]


class Copies:
    """Keeps the copies of the members in `held` from completing once they have the entries."""

    def __init__(self):
        self.held, self.started = set(), set()

    async def wait_started(self, *names):
        await wait_until(lambda: self.started.issuperset(names))


@pytest.fixture(autouse=True)
def copies(monkeypatch):
    copies, copy_from = Copies(), LogInstaller._copy_from

    async def copy_unless_held(installer, fetch):
        outcome = await copy_from(installer, fetch)
        copies.started.add(installer.config.node)
        if installer.config.node in copies.held:
            raise FetchFailed("the link is broken")
        return outcome

    monkeypatch.setattr(LogInstaller, "_copy_from", copy_unless_held)
    monkeypatch.setattr(log_installer, "RETRY_DELAY_S", 0.05)
    monkeypatch.setattr(background_copy, "CHECK_INTERVAL_S", 0.05)
    return copies


async def start_rejoin(sites, copies, held):
    copies.held = set(held)
    await sites.admin.rejoin_site(await supersede_main(sites), "main")
    await copies.wait_started(*sites.main)
    await sites.wait_state("standby", *set(sites.main) - copies.held)


@pytest.mark.parametrize("restarts", [False, True])
async def test_the_old_log_is_promoted_if_the_other_site_dies_during_the_copy(
    tmp_path, copies, restarts
):
    async with two_sites(tmp_path) as sites:
        await start_rejoin(sites, copies, ["n0"])
        await sites.stop("n1")
        if restarts:
            await sites.stop("n0")
            await sites.start("n0")
        await sites.wait_state("superseded", "n0")
        await sites.promote("main")
        assert await sites.read("n0") == OLD
        if not restarts:
            await wait_until(lambda: not list((tmp_path / "n0" / "incoming").glob("*.log")))

        # The decision to rejoin does not apply to the promoted log.
        await sites.stop("n0")
        await sites.start("n1")
        await sites.context("n1").ledger.sites.fence(first_term_of(3))
        await sites.promote()
        await sites.start("n0")
        assert not (await sites.wait_state("superseded", "n0")).statuses["n0"].rejoining


async def test_a_rejoin_is_durable_when_it_is_acknowledged(tmp_path, copies):
    async with two_sites(tmp_path) as sites:
        copies.held = {"n0"}
        await sites.admin.rejoin_site(await supersede_main(sites), "main")
        assert (tmp_path / "n0" / "rejoin").exists()
        await sites.stop("n0")
        copies.held = set()
        await sites.start("n0")
        await wait_until(lambda: not (tmp_path / "n0" / "rejoin").exists())
        await sites.wait_state("standby", "n0")
        assert await sites.read("n0") == NEW


async def test_a_partial_copy_is_kept_while_only_a_lagging_member_responds(
    tmp_path, copies, monkeypatch
):
    try_peer, sizes = LogInstaller._try_peer, []

    async def reach_only_n1(installer, others, peer):
        if installer.config.node != "n0":
            return await try_peer(installer, others, peer)
        sizes.append(installer.copied_bytes)
        return Outcome.NOT_BEHIND if peer == "n1" else Outcome.FAILED

    async with two_sites(tmp_path, 3, 1) as sites:
        await start_rejoin(sites, copies, ["n0"])
        with monkeypatch.context() as patch:
            patch.setattr(LogInstaller, "_try_peer", reach_only_n1)
            await wait_until(lambda: len(sizes) >= 10)
        assert all(sizes)

        copies.held = set()
        await sites.wait_state("standby", "n0")
        assert await sites.read("n0") == NEW


async def test_a_superseded_member_is_not_discarded(tmp_path):
    async with two_sites(tmp_path) as sites:
        await supersede_main(sites)
        directory_id = f"{sites.context('n0').ledger.members.own.directory_id:x}"
        request = DiscardMember(directory_id=directory_id, configuration_index=1000)
        async with sites.dial("n0") as connection:
            with pytest.raises(ResponseError, match="site export"):
                await connection.call(request)


async def test_a_rejoin_that_cannot_be_recorded_is_refused(tmp_path):
    async with two_sites(tmp_path) as sites:
        await supersede_main(sites)
        (tmp_path / "n0" / "rejoin").mkdir()
        async with sites.dial("n0") as connection:
            with pytest.raises(ResponseError, match="n0 cannot rejoin"):
                await connection.call(RejoinSite())
        assert not (await sites.status()).statuses["n0"].rejoining


@pytest.mark.parametrize("finished_is_down", [False, True])
async def test_a_finished_copy_is_preferred_to_the_old_logs(tmp_path, copies, finished_is_down):
    async with two_sites(tmp_path, 3, 1) as sites:
        await start_rejoin(sites, copies, ["n0", "n1"])
        await sites.stop("n3", *["n2"] * finished_is_down)
        copies.held = set() if finished_is_down else copies.held
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sites.promote, "main")
            await wait_until(lambda: not sites.context("n0").ledger.sites.is_superseded)
            await wait_until(lambda: not sites.context("n1").ledger.sites.is_superseded)
            copies.held = set()
        if finished_is_down:
            await sites.start("n2")
        await sites.wait_state("active", *sites.main)
        await sites.wait_replicated()
        for name in sites.main:
            assert await sites.read(name) == (OLD if finished_is_down else NEW)


async def test_a_member_is_shown_as_copying_and_can_be_exported(tmp_path, copies, run):
    async with two_sites(tmp_path) as sites:
        await start_rejoin(sites, copies, ["n0"])
        assert "'copying'" in str((await run(sites, "status"))[0])
        (result,), _ = await run(sites, "export", "main", tmp_path / "lost.jsonl")
        assert result["messages"] == 2


async def test_a_superseded_site_is_promoted_without_claiming_a_small_loss(tmp_path):
    async with two_sites(tmp_path, 3, 1) as sites:
        await supersede_main(sites)
        await sites.stop("n3")
        assert (await sites.admin.promote_site(await sites.status(), "main")).lag is None
        assert (await sites.promote("main")).lag is None
        assert await sites.read(await sites.leader()) == OLD


async def test_the_old_log_is_kept_until_the_new_chunks_have_arrived(tmp_path, monkeypatch):
    attempts = []

    async def fail(*arguments):
        attempts.append(arguments)
        raise FetchFailed("the link is broken")

    monkeypatch.setattr(standby_chunks, "RETRY_INTERVAL_S", 0.05)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0)
    async with two_sites(tmp_path, **SMALL_LOG) as sites:
        group = await supersede_main(sites)
        async with sites.dial("n1") as connection:
            queues = {"read_queue_nums": 1, "write_queue_nums": 1, "perm": 6}
            rule = "+reserve.mode=forever"
            await connection.call(CreateTopic(topic=TOPIC, attributes=rule, **queues))
        await trim_log(sites)
        with monkeypatch.context() as patch:
            patch.setattr(channel.PeerArchive, "read", fail)
            await sites.admin.rejoin_site(group, "main")
            await wait_until(lambda: len(attempts) > 5)
            assert sites.context("n0").ledger.sites.is_rejoining
        await sites.wait_state("standby", "n0")
        await sites.stop("n1")
        await sites.promote("main")
        assert await sites.read("n0") == NEW


async def test_a_superseded_member_that_was_removed_is_exported_and_then_reused(tmp_path):
    async def planned():
        process = await identify(sites.admin, sites.context("n0").config.advertised)
        layout = await survey(sites.admin, None, [process])
        return layout, plan(layout, Change(joining=frozenset({"n0"}), site="main"))

    async with two_sites(tmp_path) as sites:
        await supersede_main(sites)
        async with sites.dial("n1") as connection:
            await connection.call(ChangeMembers(change="remove", node="n0"))
        await wait_until(lambda: sites.context("n0").watch.is_listed is False)
        assert sites.context("n0").registrar.is_member()
        group = await sites.status()
        assert ("n0",) == group.non_members
        (result,) = await export_site(sites.admin, [group], "main", tmp_path / "lost.jsonl")
        assert 2 == result.messages
        assert "site export" in (await planned())[1].obstacles[0]

        await sites.admin.rejoin_site(group, "main")
        layout, steps = await planned()
        assert () == steps.obstacles
        await Execution(sites.admin, layout, steps, SILENT, print, print).run()
        await sites.wait_state("standby", "n0")
        assert NEW == await sites.read("n0")
