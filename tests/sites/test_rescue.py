"""Rescuing a standby member's data directory, and restoring a backup of it."""

from secrets import randbits

import pytest
import trio

from dledger_py.backup.backup import back_up
from dledger_py.ledger.repair.group_recovery import members_of, rescue_member, restore_member
from dledger_py.remoting.commands.sites import FenceMember
from dledger_py.storage import RealFiles
from dledger_py.storage.log_replacement import mark_for_replacement
from dledger_py.terms import first_term_of
from tests.polling import wait_until
from tests.sites.site_states import stall_a_copy
from tests.sites.two_sites import two_sites


def rescue(directory):
    rescue_member(RealFiles(), str(directory), randbits)


def restore(directory):
    files, backup = RealFiles(), f"{directory}.backup"
    back_up(
        files, str(directory), backup, taken="", members_of=members_of, keep_waiting=lambda: False
    )
    directory.rename(f"{directory}.old")
    names = {"member": directory.name, "members": [directory.name], "cluster": None, "group": None}
    restore_member(files, backup, str(directory), random_bits=randbits, **names)


@pytest.mark.parametrize("recover", [rescue, restore])
@pytest.mark.parametrize("state", ["fenced", "copying", "marked"])
async def test_a_standby_member_becomes_a_new_group(tmp_path, monkeypatch, recover, state):
    small_log = {
        "ledger": {"segment_size_bytes": 4096},
        "retention_bytes": 8192,
        "keep_unfinished": False,
    }
    async with two_sites(tmp_path, **small_log) as sites:
        await sites.send(b"old")
        await sites.wait_replicated()
        if state == "copying":
            await stall_a_copy(sites, monkeypatch)
        await sites.stop("n0")
        if state == "fenced":
            async with sites.dial("n1") as connection:
                await connection.call(FenceMember(term=first_term_of(1)))
        await sites.stop("n1")
        if state == "marked":
            mark_for_replacement(RealFiles(), str(tmp_path / "n1"))
        recover(tmp_path / "n1")
        with trio.fail_after(20):
            await sites.start("n1", retention_bytes=0)
        await sites.send(b"new")
        assert await sites.read("n1") == [b"old", b"new"]
        assert not list(tmp_path.glob("n1/incoming/*.log"))
        assert sites.context("n1").ledger.members.own_site == (
            "west" if recover is rescue else "main"
        )
        await wait_until(lambda: sites.routed("west") == {0: "n1"})


@pytest.mark.parametrize("recover", [rescue, restore])
async def test_health_judges_the_serving_site_and_not_a_new_group_at_the_other(tmp_path, recover):
    async with two_sites(tmp_path) as sites:
        await sites.send(b"old")
        await sites.wait_replicated()
        await sites.admin.switch_site(await sites.status(), "west")
        await wait_until(lambda: sites.routed("main") == sites.routed("west") == {0: "n1"})
        await sites.stop("n0")
        recover(tmp_path / "n0")
        await sites.start("n0")
        await wait_until(lambda: sites.context("n0").ledger.view.ready)

        health = await sites.admin.health()

        texts = " ".join(finding.text for finding in health.findings)
        assert ("n1", True) == (health.groups[0].leader, health.serves), texts
        assert "belongs to another broker group with this name" in texts
        assert "can be stopped" not in texts
