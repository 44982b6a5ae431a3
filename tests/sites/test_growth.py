"""A standby site can be promoted while it grows, and its growth can be cancelled."""

from contextlib import asynccontextmanager

import pytest

from dledger_py.admin.machines.execution import Execution
from dledger_py.admin.machines.planning import plan_cancellation
from dledger_py.admin.machines.survey import survey
from dledger_py.client.errors import ResponseError
from dledger_py.ledger.consensus.site_gate import SiteGate
from dledger_py.ledger.membership.member_changes import recently_active_members
from dledger_py.ledger.membership.members import Members
from dledger_py.runtime.progress import SILENT
from dledger_py.terms import epoch_of
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


@pytest.fixture
def stalls(monkeypatch):
    """Map a member to the condition on its `Members` under which it appends nothing."""
    conditions = {}

    def must_wait(gate, entries):
        gate.term_min = 0  # Otherwise, the messages to a member without a log bypass the gate.
        return conditions.get(gate._core.node, lambda _: False)(gate._members)

    monkeypatch.setattr(SiteGate, "_must_wait_for", must_wait)
    return conditions


@asynccontextmanager
async def growing(folder, stalls, *new, ready=("n1",)):
    """Yield two sites at which the `new` standby members have connected, but receive nothing."""
    async with two_sites(folder, 1, len(ready) + len(new), set_up=False) as sites:
        sites.west = ready
        await sites.set_up()
        await sites.send(b"kept")
        stalls.update(dict.fromkeys(new, lambda _: True))
        await sites.start(*new)
        for name in new:
            await sites.admin.add_member(name, sites.group.peer(name), site="west")
        logs = [sites.context(name).ledger.members for name in ("n0", *ready)]
        await wait_until(lambda: all(log.directory_id_of(name) for log in logs for name in new))
        yield sites


@pytest.mark.parametrize("new", [("n2",), ("n2", "n3")])
@pytest.mark.parametrize("event", ["promotion", "switch"])
async def test_a_sole_standby_takes_over_while_others_copy_the_log(tmp_path, stalls, new, event):
    async with growing(tmp_path, stalls, *new) as sites:
        standby = (await sites.admin.health()).groups[0].standby
        if event == "promotion":
            await sites.stop("n0")
            await sites.promote()
        else:
            await sites.admin.switch_site(await sites.status(), "west")
        assert [b"kept"] == await sites.read("n1")
        assert standby.members == 1

        stalls.clear()
        members = sites.context("n1").ledger.members
        await wait_until(lambda: {*members.voters} == {"n1", *new})
        assert ("n1", *new) == members.voters_at("west")


async def test_new_members_cannot_outvote_a_member_that_counts_only_itself(tmp_path, stalls):
    async with growing(tmp_path, stalls, "n2", "n3") as sites:
        leader = sites.context("n0").ledger
        await sites.stop("n1")
        stalls.clear()
        await wait_until(lambda: "until n1 has caught up" in leader.moves.blocked_by)
        await sites.wait_replicated()
        await sites.stop("n0")
        with pytest.raises(ResponseError, match="needs a majority"):
            await sites.promote()


async def test_a_member_takes_part_before_it_has_learned_that_it_counts(tmp_path, stalls):
    async with growing(tmp_path, stalls, "n2") as sites:
        stalls["n2"] = lambda members: members.is_recorded
        await wait_until(lambda: "n2" in sites.context("n1").ledger.members.voters_at("west"))
        await sites.wait_state("joining", "n2")
        await sites.stop("n0")
        stalls["n2"] = lambda _: not epoch_of(sites.context("n2").ledger.view.term)
        await sites.promote()
        assert ("n1", "n2") == sites.context("n1").ledger.members.voters


@pytest.mark.parametrize("ready", [(), ("n1",), ("n1", "n2")])
async def test_cancelling_removes_a_standby_that_is_joining(tmp_path, stalls, ready):
    async with growing(tmp_path, stalls, f"n{len(ready) + 1}", ready=ready) as sites:
        layout = await survey(sites.admin, None)
        await Execution(sites.admin, layout, plan_cancellation(layout), SILENT, print, print).run()
        assert {"n0", *ready} == {*sites.context("n0").ledger.members.names}


@pytest.mark.parametrize("remedy", ["start", "remove"])
async def test_members_that_are_added_while_the_standby_is_down_wait_for_it(tmp_path, remedy):
    async with two_sites(tmp_path, 1, 3, set_up=False) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.stop("n1")
        await sites.start("n2", "n3")
        leader = sites.context("n0").ledger
        await wait_until(lambda: not recently_active_members(leader.parts.core))
        for name in ("n2", "n3"):
            await sites.admin.add_member(name, sites.group.peer(name), site="west")
        await wait_until(lambda: "until n1 has caught up" in leader.moves.blocked_by)
        assert ("n1",) == leader.members.voters_at("west")

        await (sites.start("n1") if remedy == "start" else sites.admin.remove_member("n1"))
        await sites.wait_state("standby", "n2", "n3")


async def test_a_member_that_is_not_recorded_yet_does_not_block_a_promotion(tmp_path, monkeypatch):
    async with two_sites(tmp_path, 1, 2, set_up=False) as sites:
        sites.west = ("n2",)
        await sites.set_up()
        monkeypatch.setattr(Members, "outdated_details", lambda _: ())
        await sites.start("n1")
        await sites.admin.add_member("n1", sites.group.peer("n1"), site="west")
        await sites.wait_replicated()
        await sites.wait_state("joining", "n1")
        await sites.stop("n2")  # Its log must not be more recent than that of n1.
        await sites.send(b"lost")
        await sites.wait_replicated()
        await sites.stop("n0")
        await sites.start("n2")
        await sites.wait_state("standby", "n2")
        assert "n2" == (await sites.promote()).node


async def test_cancelling_removes_the_new_member_of_a_move_without_an_old_one(tmp_path):
    async with two_sites(tmp_path, 1, 3, set_up=False) as sites:
        sites.west = ("n1", "n2")
        await sites.set_up()
        leader = sites.context("n0").ledger
        await leader.moves.start("n3", sites.group.peer("n3"), "n2")
        await sites.admin.remove_member("n2")
        await wait_until(lambda: not leader.members.moves)
        assert ("n3",) == leader.members.arrivals

        layout = await survey(sites.admin, None)
        await Execution(sites.admin, layout, plan_cancellation(layout), SILENT, print, print).run()

        assert ("n0", "n1") == leader.members.names
