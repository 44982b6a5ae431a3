"""Members agree on their data directories although the sites' logs have diverged."""

import shutil

import pytest
from attrs import evolve

from dledger_py.admin import GroupSites, SiteMember, SiteStatus
from dledger_py.client.errors import Refused, ResponseError
from dledger_py.remoting.commands.site_rosters import RosterMember, SiteRoster
from dledger_py.storage import RealFiles
from dledger_py.storage.hard_state import HARD_STATE_NAME, HardStateFile, read_hard_state
from dledger_py.terms import first_term_of
from tests.polling import wait_until
from tests.sites.site_archives import rejoin_main
from tests.sites.two_sites import two_sites


async def replace_only_voter(sites, old, new):
    await sites.start(new)
    ledger = sites.context(old).ledger
    await ledger.add_member(new, sites.group.peer(new))
    await wait_until(lambda: new in ledger.members.voters and not ledger.members.changing)
    await ledger.remove_member(old)
    await sites.leader((new,))
    await sites.stop(old)


async def promote_west(sites, *, main_changes_members):
    """Promote a log that is much shorter than that of `main`, and leave `main` stopped."""
    await sites.set_up()
    await sites.stop(*sites.west)
    await sites.send(*[b"lost"] * 100)
    if main_changes_members:
        ledger = sites.context("n0").ledger
        await ledger.add_member("n3", sites.group.peer("n3"))
        await ledger.remove_member("n3")
    await sites.stop("n0")
    await sites.start(*sites.west)
    await sites.wait_state("standby", *sites.west)
    await sites.promote()
    await sites.send(b"new")


@pytest.mark.parametrize(
    ("reuses_name", "main_changes_members"), [(False, False), (True, False), (True, True)]
)
async def test_a_member_rejoins_after_all_the_members_that_it_knows_were_replaced(
    tmp_path, reuses_name, main_changes_members
):
    async with two_sites(tmp_path, 1, 3, set_up=False) as sites:
        sites.west = ("n1",)
        await promote_west(sites, main_changes_members=main_changes_members)
        await replace_only_voter(sites, "n1", "n2")
        if reuses_name:
            shutil.rmtree(tmp_path / "n1")
            await replace_only_voter(sites, "n2", "n1")
        await sites.start("n0")
        await rejoin_main(sites)
        assert [b"new"] == await sites.read("n0")


async def test_a_superseded_site_does_not_prevent_the_replacement_of_a_member(tmp_path):
    async with two_sites(tmp_path, 1, 3, set_up=False) as sites:
        sites.west = ("n1", "n2")
        await promote_west(sites, main_changes_members=True)
        await sites.start("n0")
        leader = await sites.leader(sites.west)
        ledger, (follower,) = sites.context(leader).ledger, set(sites.west) - {leader}
        await sites.wait_state("superseded", "n0")
        await wait_until(lambda: "n0" in ledger.members.known_peers)

        await ledger.remove_member(follower)
        await sites.stop(follower)
        shutil.rmtree(tmp_path / follower)
        await replace_only_voter(sites, leader, follower)
        assert [b"new"] == await sites.read(follower)


async def test_a_member_rejoins_although_the_promotion_lost_its_replacement(tmp_path):
    async with two_sites(tmp_path, 1, 2, set_up=False) as sites:
        sites.west = ("n1",)
        await sites.set_up()
        await sites.stop("n1")
        await replace_only_voter(sites, "n0", "n2")
        shutil.rmtree(tmp_path / "n0")
        sites.main = ()  # The empty directory must join instead of founding a group.
        await replace_only_voter(sites, "n2", "n0")
        await sites.stop("n0")
        await sites.start("n1")
        await sites.wait_state("standby", "n1")
        await sites.promote()
        await sites.send(b"new")

        await sites.start("n0")
        sites.main = ("n0",)
        await rejoin_main(sites)
        assert [b"new"] == await sites.read("n0")


async def replace_directory(sites, name):
    """Give a voter of `main` a new data directory. Return the commit index before that."""
    await sites.stop(name)
    shutil.rmtree(sites.group.folder / name)
    ledger = sites.context(await sites.leader(sites.main)).ledger
    before = ledger.applied_index
    await ledger.remove_member(name)
    founders, sites.main = sites.main, ()  # The empty directory must not found a group.
    await sites.start(name)
    sites.main = founders
    await ledger.add_member(name, sites.group.peer(name))
    await wait_until(lambda: name in ledger.members.voters and not ledger.members.changing)
    await sites.wait_replicated()
    return before


def forget_commits(directory, commit):
    """Undo what a clean stop saves, as in a crash before the commit index was saved again."""
    for snapshot in (directory / "snapshots").iterdir():
        snapshot.unlink()
    files = RealFiles()
    record = read_hard_state(files, str(directory))
    file = HardStateFile(files.open(str(directory / HARD_STATE_NAME), write=True), record)
    file.save(record.state.term, record.state.vote, commit)
    file.close()


@pytest.mark.parametrize("case", ["crash", "second replacement", "switch back"])
async def test_a_rejoin_replaces_a_directory_that_the_promoted_site_refuses(tmp_path, case):
    async with two_sites(tmp_path, 3, 1) as sites:
        await sites.stop("n3")
        commit = await replace_directory(sites, "n2")
        if case == "second replacement":
            await sites.stop("n2")
            shutil.copytree(tmp_path / "n2", tmp_path / "first")
            await sites.start("n2")
            await replace_directory(sites, "n2")
        await sites.stop(*sites.main)
        await sites.start("n3")
        await sites.wait_state("standby", "n3")
        await sites.promote()
        await sites.send(b"new")
        if case == "crash":
            forget_commits(tmp_path / "n2", commit)
        elif case == "second replacement":
            await sites.start("n2", data_dir=tmp_path / "first")
            members, first = (sites.context(name).ledger.members for name in ("n3", "n2"))
            await wait_until(lambda: members.directory_id_of("n2") == first.own.directory_id)
            await sites.stop("n2")
        await sites.start("n0", "n1")
        await sites.admin.rejoin_site(await sites.wait_state("superseded", "n0", "n1"), "main")
        group = await sites.wait_state("standby", "n0", "n1")
        if case == "switch back":
            await sites.admin.switch_site(group, "main")
            await wait_until(lambda: sites.routed("west").get(0) in sites.main)

        await sites.start("n2")
        group = await sites.wait_state("superseded", "n2")
        assert ("n2",) == await sites.admin.rejoin_site(group, "main")
        await sites.wait_state("active" if case == "switch back" else "standby", "n2")
        await sites.wait_replicated()
        assert [b"new"] == await sites.read("n2")


async def test_a_rejoin_that_must_replace_a_member_of_a_move_changes_nothing(tmp_path):
    async with two_sites(tmp_path, 3, 2, set_up=False) as sites:
        sites.west = ("n3",)
        await sites.set_up()
        commit = sites.context(await sites.leader()).ledger.applied_index
        await lose_replacement(sites, "n2")
        forget_commits(tmp_path / "n2", commit)
        moves = sites.context("n3").ledger.moves
        await moves.start("n4", sites.group.peer("n4"), "n2")
        await sites.start("n0", "n1")  # If they elected a leader, n2 would learn the commit index.
        await sites.wait_state("superseded", "n0", "n1")
        await sites.start("n2")
        group = await sites.wait_state("superseded", *sites.main)

        with pytest.raises(Refused, match="n4 is taking the place of n2"):
            await sites.admin.rejoin_site(group, "main")
        group = await sites.wait_state("superseded", *sites.main)
        assert not any(status.rejoining for status in group.statuses.values())

        await moves.cancel("n4", "n2")
        await sites.admin.rejoin_site(group, "main")
        await sites.wait_state("standby", *sites.main)


def test_a_refused_directory_on_another_machine_does_not_displace_the_listed_one():
    members = (
        SiteMember(node="n0", site="main", address="listed:1"),
        SiteMember(node="n1", site="west", address="west:1"),
    )
    listed = {"n0": RosterMember(site="main", directory_id="a", counts=True)}
    leader = SiteStatus(
        broker_name="broker-a",
        node="n1",
        site="west",
        state="active",
        leads=True,
        term=first_term_of(1),
        commit_index=9,
        last_index=9,
        members=members,
        roster=SiteRoster(term=first_term_of(1), index=9, members=listed),
    )
    old = evolve(leader, node="n0", site="main", state="superseded", leads=False, last_index=8)
    responses = {"west:1": leader, "other:1": evolve(old, directory_id="b")}

    group = GroupSites.of("broker-a", responses, ())
    assert (("n0",), "other:1") == (group.non_members, group.address_of("n0"))
    assert "replaceMember" in group.describe_non_member("n0")
    group = GroupSites.of("broker-a", {"listed:1": evolve(old, directory_id="a")} | responses, ())
    assert ((), "listed:1") == (group.non_members, group.address_of("n0"))
    assert not group.is_refused("n0")


async def test_a_refused_directory_that_leads_is_a_split_brain(tmp_path, run):
    async with two_sites(tmp_path) as sites:
        await sites.stop("n0")
        await sites.promote()
        (tmp_path / "n0").rename(tmp_path / "old")
        founders, sites.main = sites.main, ()
        await sites.start("n0")
        await sites.admin.replace_member("n0")
        await sites.wait_state("standby", "n0")
        await sites.stop("n0")
        sites.main = founders
        await sites.start("n0", data_dir=tmp_path / "old", namesrv=())
        await sites.leader(sites.main)

        _, errors = await run(sites, "status", code=1)
        assert "SPLIT BRAIN" in errors


async def lose_replacement(sites, name):
    """Promote a log that lists the old directory of `name`, and leave `main` stopped."""
    await sites.stop(*sites.west)
    await replace_directory(sites, name)
    await sites.stop(*sites.main)
    await sites.start(*sites.west)
    await sites.wait_state("standby", *sites.west)
    await sites.promote()
    await sites.send(b"new")


async def test_a_voter_that_expects_a_replaced_directory_again_is_superseded(tmp_path):
    async with two_sites(tmp_path, 3, 2) as sites:
        replaced = sites.context("n0").ledger.members.own.directory_id
        await lose_replacement(sites, "n0")
        await sites.wait_replicated()
        await sites.stop(await sites.leader())  # The follower sends only hellos to `main`.
        await sites.start("n1", namesrv=())
        ledger = sites.context("n1").ledger
        await wait_until(lambda: ledger.members.known_directory_id_of("n0") == replaced)
        assert ledger.sites.is_superseded


async def test_the_old_site_is_promoted_with_a_directory_that_the_other_never_knew(tmp_path):
    async with two_sites(tmp_path, 3, 1) as sites:
        await lose_replacement(sites, "n0")
        await sites.start("n1")
        await wait_until(lambda: "n3" in sites.context("n1").ledger.members.known_peers)
        await sites.stop("n3")
        await sites.start("n0")
        await sites.wait_state("superseded", "n0", "n1")
        await sites.promote("main")
        await sites.send(b"newer", at=sites.main)


async def test_a_directory_that_the_chosen_log_has_replaced_completes_no_majority(tmp_path):
    async with two_sites(tmp_path, 3, 1) as sites:
        await sites.stop("n0")
        shutil.copytree(tmp_path / "n0", tmp_path / "replaced")
        await sites.start("n0")
        await lose_replacement(sites, "n0")
        await sites.start("n0", data_dir=tmp_path / "replaced")
        await sites.start("n1")
        group = await sites.wait_state("superseded", "n0", "n1")
        await sites.stop("n3")
        with pytest.raises(ResponseError, match="n0: it has been removed or replaced"):
            await sites.admin.promote_site(group, "main")
