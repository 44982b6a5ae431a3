"""The folder store and the memory store follow the contract, and report their failures."""

import errno
from pathlib import Path

import pytest

from chaos.doubles.fault_injection import FaultyFiles
from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.archive.object_store import ObjectStoreError
from dledger_py.storage.files import RealFiles
from tests.storage.folder_store import FolderStore
from tests.storage.store_contract import check_contract


def test_the_folder_store_follows_the_contract(tmp_path: Path) -> None:
    check_contract(FolderStore(RealFiles(), f"{tmp_path}/archive"))


def test_the_memory_store_follows_the_contract() -> None:
    check_contract(MemoryStore())


def test_a_full_disk_leaves_no_partial_file() -> None:
    files = FaultyFiles(seed=1)
    files.fail("pwrite", errno.ENOSPC)

    with pytest.raises(ObjectStoreError, match="cannot write archive/a"):
        FolderStore(files, "archive").put("a", [b"content"])
    assert files.list("archive") == []


@pytest.mark.parametrize(
    ("fault", "immediately", "later"),
    [
        (Fault.UNREACHABLE, False, False),
        (Fault.DENIED, False, False),
        (Fault.RESPONSE_LOST, True, True),
        (Fault.DELAYED, False, True),
    ],
)
def test_a_failed_put_may_take_effect(fault: Fault, immediately: bool, later: bool) -> None:
    store = MemoryStore()
    store.fail_next("put", fault)

    with pytest.raises(ObjectStoreError):
        store.put("a", [b"x"])
    assert bool(store.list()) == immediately
    store.deliver_delayed()
    assert bool(store.list()) == later
