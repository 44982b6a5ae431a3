"""A change of sites in the middle of a move leaves each site with its number of members."""

import pytest

from dledger_py.broker.leadership import move_guard
from dledger_py.broker.sites import switch
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.operations import ChangeMembers
from tests.polling import wait_until
from tests.sites.two_sites import two_sites


@pytest.mark.parametrize(
    ("old", "event"), [("n0", "switch"), ("n1", "none"), ("n1", "switch"), ("n1", "promotion")]
)
async def test_a_move_finishes_at_the_site_of_the_replaced_member(
    tmp_path, monkeypatch, old, event
):
    async def hold(guard, learner):
        return "the test holds it"

    monkeypatch.setattr(move_guard, "FORWARDING_S", 0)
    monkeypatch.setattr(move_guard, "RETRY_INTERVAL_S", 0)
    async with two_sites(tmp_path, 1, 2, set_up=False) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.send(b"kept")
        await sites.start("n2")
        with monkeypatch.context() as holding:
            holding.setattr(move_guard.MoveGuard, "new_voter_objection", hold)
            async with sites.dial("n0") as connection:
                address = sites.group.peer("n2")
                await connection.call(
                    ChangeMembers(change="add", node="n2", address=address, replaces=old)
                )
            await wait_until(lambda: sites.context("n2").ledger.members.is_recorded)
            await sites.wait_replicated()
            if event == "switch":
                await sites.admin.switch_site(await sites.status(), "west")
            elif event == "promotion":
                await sites.stop("n0")
                await sites.promote()
            leader = await sites.leader(("n0",) if event == "none" else ("n1",))
            assert (leader,) == sites.context(leader).ledger.members.voters
        members = sites.context("n2").ledger.members
        await wait_until(lambda: not members.moves)

        expected = {"n0": "main", "n1": "west"}
        expected["n2"] = expected.pop(old)
        assert expected == {member.name: member.site for member in members.views()}
        assert ["main" if event == "none" else "west"] == list(map(members.site_of, members.voters))
        assert [b"kept"] == await sites.read(await sites.leader(members.voters))


async def test_a_switch_is_refused_if_the_standby_members_change_meanwhile(tmp_path, monkeypatch):
    ready_members = switch._ready_members

    async def remove_afterwards(broker, site, voters):
        ready = await ready_members(broker, site, voters)
        await broker.ledger.remove_member("n3")
        return ready

    async with two_sites(tmp_path, 1, 3) as sites:
        with monkeypatch.context() as patch:
            patch.setattr(switch, "_ready_members", remove_afterwards)
            with pytest.raises(ResponseError, match=r"have changed.*try again"):
                await sites.admin.switch_site(await sites.status(), "west")
        await sites.admin.switch_site(await sites.status(), "west")


async def test_a_switch_follows_a_leadership_that_moves_meanwhile(tmp_path, monkeypatch):
    ready_members, leaders = switch._ready_members, []

    async def hand_over_once(broker, site, voters):
        ready = await ready_members(broker, site, voters)
        leaders.append(leader := broker.config.node)
        if len(leaders) == 1:
            await broker.ledger.transfer_leadership("n1" if leader == "n0" else "n0")
        return ready

    monkeypatch.setattr(switch, "_ready_members", hand_over_once)
    async with two_sites(tmp_path, 3, 1) as sites:
        status = await sites.admin.switch_site(await sites.status(), "west")

    assert ("n3", 2) == (status.node, len(leaders))
