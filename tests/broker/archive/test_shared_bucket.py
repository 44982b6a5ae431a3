"""Incarnations of a broker group share a bucket without harm, and garbage is still deleted."""

import shutil

import pytest

from chaos.doubles.memory_store import Fault
from dledger_py.broker.archive import claims
from dledger_py.broker.archive.bucket import object_name, writer_of
from dledger_py.broker.archive.claim_format import claim_name
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.ledger.repair.group_recovery import rescue_member
from dledger_py.storage import RealFiles
from tests.broker.archive.bucket_groups import DiskImage, names, open_world


@pytest.fixture
def world(monkeypatch):
    return open_world(monkeypatch)


async def copy_with_history(world, folder):
    """Create the directories `original` and `copy`, and return a chunk that both have."""
    async with world.running(folder / "original") as original:
        shared = await original.archive(b"shared")
    shutil.copytree(folder / "original", folder / "copy")
    return shared


async def test_an_unused_object_is_deleted_after_seven_days_despite_a_restart(world, tmp_path):
    async with world.running(tmp_path) as group:
        dropped, kept = await group.archive(b"dropped"), await group.archive(b"kept")
        await group.drop(dropped)
        await world.pass_days(6.9, group)
        assert names(dropped, kept) == world.chunks()
    async with world.running(tmp_path) as group:
        await world.pass_days(0.2, group)
        assert names(kept) == world.chunks()
        await group.drop(kept)
        await world.pass_days(7.1, group)
        await world.pass_days(0, group)
        assert (set(), 1) == (world.chunks(), len(world.claims()))


async def test_a_new_leader_deletes_the_objects_and_claims_of_a_lost_one(world, tmp_path):
    async with world.running(tmp_path, 3) as group:
        chunk, old_claims = await group.archive(b"old"), world.claims()
        await group.group.wait_followers()
        await group.group.stop((await group.context()).config.node)
        await group.drop(chunk)
        await world.pass_days(8, group)
        assert not world.chunks()
        assert not world.claims() & old_claims


async def test_a_restart_before_the_first_chunk_leaves_no_claim_behind(world, tmp_path):
    async with world.running(tmp_path, 3) as group:
        await group.group.wait_until(lambda: len(list(tmp_path.glob("*/*/bucket.json"))) == 3)
        first_leader = await group.context()
        await first_leader.archive.claims.writer()
        (first_claim,) = world.claims()
        await group.group.wait_followers()
    async with world.running(tmp_path, 3) as group:
        await group.group.stop(first_leader.config.node)
        await world.pass_days(0, group)
        assert first_claim not in world.claims()


async def test_an_idle_group_writes_nothing(world, tmp_path):
    async with world.running(tmp_path) as group:
        await group.archive(b"kept")
        await world.pass_days(1, group)
        index, puts = (await group.context()).ledger.applied_index, world.bucket.requests["put"]
        await world.pass_days(30, group)
        assert index == (await group.context()).ledger.applied_index
        assert puts == world.bucket.requests["put"]


@pytest.mark.parametrize("is_rescued", [False, True])
async def test_a_copy_that_runs_first_leaves_a_stopped_original_intact(world, tmp_path, is_rescued):
    shared = await copy_with_history(world, tmp_path)
    if is_rescued:
        shutil.rmtree(tmp_path / "copy")
        (tmp_path / "original").rename(tmp_path / "copy")  # Only the directory id will differ.
        shutil.copytree(tmp_path / "copy", tmp_path / "original")
        rescue_member(world.files, str(tmp_path / "copy/n0"), lambda bits: 7)
    async with world.running(tmp_path / "copy") as copy:
        await copy.drop(shared, await copy.archive(b"of the copy"))
        await world.pass_days(100, copy)
    async with world.running(tmp_path / "copy") as copy:
        await world.pass_days(100, copy)
        assert names(shared) == world.chunks()
    async with world.running(tmp_path / "original") as original:
        assert b"shared" == await original.read(shared)


@pytest.mark.parametrize("files", [RealFiles(), DiskImage()], ids=["files", "image"])
async def test_a_copy_that_runs_later_neither_overwrites_nor_deletes(world, tmp_path, files):
    world.files = files
    shared = await copy_with_history(world, tmp_path)
    async with world.running(tmp_path / "original") as original:
        later, address = await original.archive(b"original"), original.group.config("n0").listen
    async with world.running(tmp_path / "copy", listen=address, members={"n0": address}) as copy:
        twin = await copy.archive(b"the copy")
        assert (twin.id, b"the copy") == (later.id, await copy.read(twin))
        await copy.drop(shared, twin)
        await world.pass_days(100, copy)
    async with world.running(tmp_path / "original") as original:
        assert [b"shared", b"original"] == [await original.read(c) for c in (shared, later)]


async def test_a_former_follower_notices_that_its_group_is_a_copy(world, tmp_path):
    async with world.running(tmp_path / "original", 3) as original:
        shared, leader = await original.archive(b"shared"), (await original.context()).config.node
        await original.group.wait_until(lambda: len(list(tmp_path.glob("*/*/*/bucket.json"))) == 3)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    async with world.running(tmp_path / "copy", 3) as copy:
        await copy.group.wait_followers()
        await copy.group.stop(leader)
        await copy.drop(shared)
        await world.pass_days(100, copy)
    assert names(shared) == world.chunks()


@pytest.mark.parametrize("member", ["lagging", "new"])
async def test_a_member_that_missed_the_original_s_last_term_leaves_its_claim_alone(
    world, tmp_path, member
):
    async with world.running(tmp_path / "original", 3) as original:
        await original.group.wait_followers()
        late = (await original.context()).config.node
        await original.collect()
        await original.group.stop(late)
        shared = await original.archive(b"shared")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    if member == "new":
        shutil.rmtree(tmp_path / "copy" / late / "archive")
    async with world.running(tmp_path / "copy", 3) as copy:
        await copy.group.wait_all_applied()
        await (await copy.context()).ledger.transfer_leadership(late)
        await copy.group.wait_until(
            lambda: copy.group.members[late].broker.context.leadership.leads
        )
        await copy.drop(shared)
        await world.pass_days(100, copy)
    assert names(shared) == world.chunks()


async def test_a_shared_object_stays_until_neither_group_needs_it(world, tmp_path):
    world.files = DiskImage()
    shared = await copy_with_history(world, tmp_path)
    async with (
        world.running(tmp_path / "original") as original,
        world.running(tmp_path / "copy") as copy,
    ):
        await original.drop(shared)
        await world.pass_days(100, original, copy)
        assert b"shared" == await copy.read(shared)

        await copy.drop(shared)
        await world.pass_days(6, copy, original)
        assert names(shared) == world.chunks()  # A backup of the copy may need it.
        await world.pass_days(2, copy, original)
        assert not world.chunks()


async def test_an_image_of_a_running_member_does_not_take_its_claim_away(world, tmp_path):
    world.files = DiskImage()
    async with world.running(tmp_path / "original") as original:
        shared = await original.archive(b"shared")
        await world.pass_days(0, original)
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        async with world.running(tmp_path / "copy") as copy:
            await copy.drop(shared, await copy.archive(b"of the copy"))
            await world.pass_days(0, copy)
            await original.collect()
            later = await original.archive(b"with a writer that the copy knows")
            await world.pass_days(100, copy)
        assert names(shared, later) == world.chunks()


async def test_a_group_created_again_deletes_nothing_of_its_predecessor(world, tmp_path):
    async with world.running(tmp_path / "first") as first:
        old = await first.archive(b"old")
    for name in world.claims():
        world.bucket.delete(name)
    async with world.running(tmp_path / "second") as second:
        await second.drop(await second.archive(b"new"))
        await world.pass_days(100, second)
    assert names(old) == world.chunks()


async def test_deleting_the_claims_of_a_group_that_is_gone_frees_its_objects(world, tmp_path):
    shared = await copy_with_history(world, tmp_path)
    async with world.running(tmp_path / "copy") as copy:
        await copy.drop(shared)
        await world.pass_days(8, copy)
        for name in world.claims():
            world.bucket.delete(name)
        await world.pass_days(8, copy)
    assert not world.chunks()


async def test_a_damaged_claim_of_another_group_stops_deletions_but_not_uploads(world, tmp_path):
    world.bucket.put(claim_name(5), [b"damaged"])
    async with world.running(tmp_path) as group:
        chunk = await group.archive(b"dropped")
        await group.drop(chunk)
        await world.pass_days(100, group)
    assert names(chunk) == world.chunks()


async def test_nothing_is_uploaded_before_a_claim_covers_it(world, tmp_path):
    async with world.running(tmp_path) as group:
        world.bucket.choose_fault = lambda _operation, name: (
            Fault.DENIED if name.startswith("claim-") else None
        )
        with pytest.raises(StoreFailed, match="claim-"):
            await group.archive(b"unclaimed")
        assert not world.chunks()


async def test_writers_without_objects_are_forgotten(world, tmp_path, monkeypatch):
    monkeypatch.setattr(claims, "WRITER_MEMORY_MS", -1)
    async with world.running(tmp_path) as group:
        chunks = []
        for _ in range(6):
            chunks.append(await group.archive(b"kept"))
            await group.collect()
        writers = (await group.context()).state.writers.by_number
        assert chunks[0].writer in writers
        assert len(writers) <= 4


async def test_only_the_objects_of_the_group_s_own_members_of_0_8_are_deleted(world, tmp_path):
    async with world.running(tmp_path, 2) as group:
        context = await group.context()
        (follower,) = await group.group.wait_followers()
        own, other = (c.ledger.members.own for c in (context, follower.broker.context))
        own, other = (writer_of(d.directory_id, d.contact) for d in (own, other))
        former, stranger = 5, 6
        context.archive.folder.write_lines(
            "writers", ["DLEDGWRT 1", f"{own:016x}", f"{former:016x}"]
        )
        for writer in (own, other, former, stranger):
            world.bucket.put(object_name(writer, (0, 1)), [b"unused"])
        await group.drop(await group.archive(b"dropped"))
        await world.pass_days(8, group)
        assert {object_name(stranger, (0, 1))} == world.chunks()
