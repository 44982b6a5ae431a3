"""The S3 store works with a real server."""

import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dledger_py.archive.chunk_format import chunk_name
from dledger_py.archive.object_store import ObjectNotFound, ObjectStoreDenied, ObjectStoreError
from dledger_py.archive.s3_store import PAGE_OBJECTS
from tests.storage.store_contract import check_contract
from toolchain.seaweed import KEY_ID, SECRET, Seaweed, write_credentials


async def test_the_store_follows_the_contract(seaweed: Seaweed) -> None:
    neighbour = seaweed.open("broker-a2")
    neighbour.put("a", [b"another group's object"])

    check_contract(seaweed.open("broker-a"))

    assert neighbour.read("a", 0, 7) == b"another"


async def test_a_listing_continues_after_its_first_page(seaweed: Seaweed) -> None:
    store = seaweed.open("broker-a")
    names = [chunk_name((1, sequence)) for sequence in range(PAGE_OBJECTS + 5)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: store.put(name, [b"x"]), names))

    assert [item.name for item in store.list()] == names


async def test_wrong_credentials_and_buckets_are_reported(seaweed: Seaweed, tmp_path: Path) -> None:
    seaweed.open("broker-a").put("a", [b"x"])
    for key_id, secret in ((KEY_ID, "PRIVATEWRONG"), ("PRIVATEWRONG", SECRET)):
        file = write_credentials(tmp_path / "wrong", key_id, secret)
        store = seaweed.open("broker-a", credentials_file=file)
        for request, *arguments in (
            (store.put, "a", [b"y"]),
            (store.read, "a", 0, 1),
            (store.size, "a"),
            (store.delete, "a"),
            (store.list,),
        ):
            with pytest.raises(ObjectStoreDenied, match="check the credentials") as raised:
                request(*arguments)
            assert "PRIVATE" not in "".join(traceback.format_exception(raised.value))

    write_credentials(tmp_path / "wrong")
    assert store.read("a", 0, 1) == b"x"
    with pytest.raises(ObjectStoreError, match="the bucket does not exist") as missing:
        seaweed.open("broker-a", bucket="missing").read("a", 0, 1)
    assert not isinstance(missing.value, ObjectNotFound)
