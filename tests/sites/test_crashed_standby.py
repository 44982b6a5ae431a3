"""A standby member can be promoted after a crash, although it has applied none of its log."""

import shutil

import pytest
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.client.errors import ClientError
from dledger_py.ledger.persistence import log_writer
from dledger_py.namesrv.app import NameServer
from dledger_py.remoting.commands.sites import GetSiteStatus, PromoteSite
from dledger_py.storage import RealFiles
from dledger_py.storage.hard_state import HardStateFile, read_hard_state
from tests.addresses import name_server_address
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


async def crash_and_start_west(sites, commit=0):
    """Stop both sites, and start `west` with a new name server and this saved commit index."""
    directories = [sites.context(name).config.data_dir for name in sites.west]
    await sites.stop(*sites.main, *sites.west)
    for directory in directories:
        record = read_hard_state(RealFiles(), str(directory))
        file = RealFiles().open(f"{directory}/hard-state", write=True)
        HardStateFile(file, record).save(record.state.term, record.state.vote, commit)
        file.close()
        for derived in ("snapshots", "consumequeue"):
            shutil.rmtree(directory / derived, ignore_errors=True)
    config = evolve(sites.name_servers["west"].config, listen=name_server_address())
    server = NameServer(evolve(config, data_dir=directory.parent / "new"))
    ((host, port),) = await sites.group.nursery.start(server.run)
    sites.name_servers, sites.addresses = {"west": server}, {"west": f"{host}:{port}"}
    sites.group.settings["namesrv"] = (sites.addresses["west"],)
    await sites.start(*sites.west)
    assert {sites.context(name).ledger.applied_index for name in sites.west} == {commit}


@pytest.mark.parametrize(("west", "flush"), [(1, "sync"), (3, "async")])
async def test_a_member_without_a_saved_commit_index_is_promoted_with_its_whole_log(
    tmp_path, west, flush
):
    async with two_sites(tmp_path, 1, west, flush=flush) as sites:
        await sites.send(b"kept")
        await sites.wait_replicated()
        await crash_and_start_west(sites)
        await sites.wait_state("standby", *sites.west)
        assert (await sites.promote()).lag.behind_ms < 60_000
        await sites.send(b"new")
        assert await sites.read(await sites.leader()) == [b"kept", b"new"]


@pytest.mark.parametrize("is_partly_applied", [False, True])
async def test_the_users_at_the_end_of_the_log_decide_who_may_promote(tmp_path, is_partly_applied):
    ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    async with two_sites(tmp_path, access=access) as sites:
        await sites.admin.create_user("former", "a secret", super_user=True)
        commit = sites.context("n0").ledger.applied_index if is_partly_applied else 0
        await sites.admin.create_user("ops", "a secret", super_user=True)
        await sites.admin.create_user("shop", "a secret")
        await sites.admin.delete_user("former")
        await sites.wait_replicated()
        await crash_and_start_west(sites, commit)

        def admin(user):
            return Admin(sites.addresses["west"], access_key=user, secret_key="a secret")

        await sites.wait_state("standby", "n1")
        (group,) = await wait_until(admin("ops").site_status, retry_on=ClientError)
        for other in (admin("former"), admin("shop"), Admin(sites.addresses["west"])):
            for request in (GetSiteStatus(), PromoteSite(dry_run=False)):
                with pytest.raises(ClientError, match=r"access denied|still loading user"):
                    await ask(other, group.address_of("n1"), request)
        await admin("ops").promote_site(group, "west", accept_data_loss=True, force=True)
        await wait_until(lambda: sites.routed("west") == {0: "n1"})
        await sites.admin.delete_user("ops")
        assert [user.name for user in sites.context("n1").users] == ["shop"]


async def test_a_member_is_joining_until_a_power_failure_cannot_undo_its_admission(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(log_writer, "WATERMARK_IDLE_S", 600)
    # This stands for a sync that is still in progress.
    monkeypatch.setattr(log_writer.LogWriter, "_sync_log", lambda _writer: None)
    async with two_sites(tmp_path, flush="async", set_up=False) as sites:
        await sites.start("n0", "n1")
        await wait_until(lambda: sites.context("n0").state.feature_level.number > 1)
        await sites.context("n0").ledger.add_member("n1", sites.group.peer("n1"), site="west")
        ledger = sites.context("n1").ledger
        await wait_until(lambda: ledger.members.is_recorded and not ledger.members.arrivals)
        await sites.wait_replicated()
        assert ledger.sites.state == "joining"
        ledger.log.sync()
        assert ledger.sites.state == "standby"
        sites.context("n0").ledger.log.sync()  # Its last snapshot would delay the shutdown.
