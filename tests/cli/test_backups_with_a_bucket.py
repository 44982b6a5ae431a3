"""`dledger log backup`, `verify` and `restore` check and keep the objects of a backup."""

import json
import shutil
from collections import defaultdict
from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve
from click.testing import CliRunner

from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.archive.chunk_format import chunk_name
from dledger_py.backup.manifest import decode_manifest, encode_manifest
from dledger_py.cli.log import backup_archive
from dledger_py.cli.log.backups import backup, restore
from dledger_py.cli.log.inspection import verify
from tests.broker.archive.bucket_groups import names, open_world


@pytest.fixture
def world(monkeypatch):
    return open_world(monkeypatch)


@pytest.fixture(autouse=True)
def buckets(world, monkeypatch, tmp_path):
    """The folders of the bucket, by the name of the broker group."""
    buckets = defaultdict(MemoryStore, {"broker-a": world.bucket})
    monkeypatch.setattr(backup_archive, "open_bucket", lambda _, cluster, group: buckets[group])
    monkeypatch.chdir(tmp_path)
    return buckets


def run(command, *arguments):
    return CliRunner().invoke(command, arguments, catch_exceptions=False)


def run_restore(*options):
    return run(restore, "backup", "restored/n0", "--member=n0", "--members=n0", *options)


def days_kept():
    until = json.loads(run(verify, "backup", "--json").stdout)["objectsKeptUntil"]
    return round((datetime.fromisoformat(until) - datetime.now(UTC)) / timedelta(days=1))


async def back_up(world, folder, *contents, local=False):
    async with world.running(folder / "original") as original:
        chunks = [await original.archive(content, local=local) for content in contents]
    result = run(backup, "original/n0", "backup", "--whole-log")
    return chunks, result


async def test_a_restored_group_stays_readable_while_the_original_runs(world, tmp_path):
    (chunk,), result = await back_up(world, tmp_path, b"kept")
    assert (0, True) == (result.exit_code, "kept at least until" in result.stdout)
    async with world.running(tmp_path / "original") as original:
        await original.drop(chunk)
        await world.pass_days(6.9, original)
        assert 0 == run(verify, "backup").exit_code == run_restore().exit_code

        await world.pass_days(100, original)  # The restored group has not been started yet.
        async with world.running(tmp_path / "restored") as restored:
            await world.pass_days(100, restored, original)
        await world.pass_days(100, original)
        async with world.running(tmp_path / "restored") as restored:
            assert b"kept" == await restored.read(chunk)
            await restored.drop(chunk)
            await world.pass_days(8, restored, original)
        assert not world.chunks()


async def test_a_restored_group_leaves_a_stopped_original_intact(world, tmp_path):
    (chunk,), _ = await back_up(world, tmp_path, b"kept")
    run_restore()
    async with world.running(tmp_path / "restored") as restored:
        await restored.drop(chunk)
        await world.pass_days(100, restored)
    assert names(chunk) == world.chunks()


async def test_a_backup_from_before_the_first_upload_needs_no_bucket(world, tmp_path):
    async with world.running(tmp_path / "original") as original:
        await original.group.wait_until((tmp_path / "original/n0/archive/bucket.json").exists)
    assert 0 == run(backup, "original/n0", "backup", "--whole-log").exit_code
    assert 0 == run(verify, "backup").exit_code == run_restore().exit_code
    assert not world.bucket.requests


async def test_verify_states_the_time_at_which_the_first_object_can_be_deleted(world, tmp_path):
    (chunk, _other), _ = await back_up(world, tmp_path, b"dropped", b"kept")
    assert 7 == days_kept()
    async with world.running(tmp_path / "original") as original:
        await original.collect()
        await original.drop(chunk)
        world.days = -5
        await original.collect()
    assert 2 == days_kept()
    run_restore()
    assert 7 == days_kept()


@pytest.mark.parametrize("loss", ["deleted", "replaced"])
async def test_a_missing_object_is_named_before_anything_is_restored(world, tmp_path, loss):
    (lost, kept), _ = await back_up(world, tmp_path, b"lost", b"kept")
    (name,), (other_name,) = names(lost), names(kept)
    del world.bucket.objects[name]
    if loss == "replaced":
        world.bucket.objects[name] = world.bucket.objects[other_name]

    again = run(backup, "original/n0", "again", "--whole-log")
    for result in (again, run(verify, "backup"), run_restore()):
        assert 1 == result.exit_code
        assert f"{name} is missing or was replaced; it has 1 messages of topic" in result.output
        assert f"in s3://bucket/, the object {name}" in result.output
        assert other_name not in result.output
    assert not (tmp_path / "restored").exists()

    assert 0 == run_restore("--accept-data-loss").exit_code
    async with world.running(tmp_path / "restored") as restored:
        assert b"kept" == await restored.read(kept)


async def test_a_local_chunk_that_the_member_has_not_missed_yet_is_named(world, tmp_path):
    (chunk,), _ = await back_up(world, tmp_path, b"local", local=True)
    shutil.rmtree(tmp_path / "backup")
    shutil.rmtree(tmp_path / "original/n0/archive")

    taken = run(backup, "original/n0", "backup", "--whole-log")
    for result in (taken, run(verify, "backup"), run_restore()):
        assert (1, True) == (
            result.exit_code,
            f"{chunk_name(chunk.id)} is missing" in result.output,
        )


async def test_an_unreachable_bucket_fails_verify_and_restore_but_not_backup(world, tmp_path):
    await back_up(world, tmp_path, b"kept")
    world.bucket.outage = Fault.UNREACHABLE

    results = (
        run(backup, "original/n0", "again", "--whole-log"),
        run(verify, "backup"),
        run_restore(),
    )

    assert [0, 1, 1] == [result.exit_code for result in results]
    assert all("cannot check the 1 objects" in result.output for result in results)


async def test_a_restore_fails_if_it_cannot_keep_the_objects(world, tmp_path):
    await back_up(world, tmp_path, b"kept")
    world.bucket.fail_next("put", Fault.DENIED)

    result = run_restore()

    assert (1, True) == (result.exit_code, "cannot keep the backup's objects" in result.output)


async def test_a_renamed_group_gets_its_own_objects(world, buckets, tmp_path):
    (chunk,), _ = await back_up(world, tmp_path, b"kept")
    assert 0 == run_restore("--group=broker-b").exit_code
    world.bucket = buckets["broker-b"]

    async with world.running(tmp_path / "restored", broker_name="broker-b") as restored:
        assert b"kept" == await restored.read(chunk)
        await restored.drop(chunk)
        await world.pass_days(8, restored)
    assert not world.chunks()


async def test_a_backup_that_does_not_name_its_bucket_is_checked_with_config(world, tmp_path):
    (chunk,), _ = await back_up(world, tmp_path, b"lost")
    path = tmp_path / "backup/manifest.json"
    manifest = decode_manifest(path.read_bytes(), str(path))
    files = tuple(file for file in manifest.files if file.name != "archive/bucket.json")
    path.write_bytes(encode_manifest(evolve(manifest, files=files)))
    (tmp_path / "backup/archive/bucket.json").unlink()
    (tmp_path / "broker.toml").write_text('[archive]\nbucket = "bucket"\n')
    world.bucket.delete(*names(chunk))

    assert 1 == run(verify, "backup", "--config=broker.toml").exit_code
    assert 1 == run_restore("--config=broker.toml").exit_code
    for result in (run(verify, "backup"), run_restore()):
        assert (0, True) == (result.exit_code, "does not name their bucket" in result.stderr)


async def test_an_empty_listing_does_not_make_objects_missing(world, tmp_path, monkeypatch):
    await back_up(world, tmp_path, b"kept")
    monkeypatch.setattr(MemoryStore, "list", lambda _: [])

    for result in (run(verify, "backup"), run_restore()):
        assert (0, False) == (result.exit_code, "missing" in result.output)
