"""A damaged consume queue is never served, and is rebuilt at the next startup."""

import shutil

import pytest

from dledger_py.broker.formats import UNIT
from dledger_py.broker.store.checkpoints import CannotResume, OffsetRange
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_files import QueueFiles
from dledger_py.ledger.errors import Reopen
from tests.broker.store.queue_builders import empty_queues

pytestmark = pytest.mark.usefixtures("instant_syncs")

FIRST, END = 130, 730  # Both are in the middle of a block.


def units(first, end):
    return b"".join(UNIT.pack(100 * offset, 100, offset) for offset in range(first, end))


def save(queues, name, *, meanwhile=lambda: None):
    checkpoint = queues.checkpoint(name)
    meanwhile()
    while checkpoint.write_some():
        pass
    checkpoint.sync()
    checkpoint.release()
    queues.end_checkpoint()
    queues.close()


def filled(directory):
    queues = empty_queues(directory)
    queues.index("orders", 0, FIRST, units(FIRST, END))
    return queues


def resumed(directory, name="7-1"):
    queues = ConsumeQueues(QueueFiles(directory), tail_units_max=1)
    ranges = {("orders", 0): OffsetRange(min_offset=FIRST, next_offset=END)}
    queues.resume(ranges, snapshot_position=100 * END, name=name)
    return queues


def flip(path, at):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def queue_file(directory):
    return directory / "orders/0" / f"{0:020d}"


@pytest.mark.parametrize("offset", [FIRST, 199, 200, 599])
@pytest.mark.parametrize("byte", [7, 11, 19], ids=["position", "size", "tag"])
def test_a_flipped_bit_fails_the_read_and_the_next_resumption(tmp_path, offset, byte):
    save(filled(tmp_path), "7-1")
    flip(queue_file(tmp_path), offset * UNIT.size + byte)
    queues = resumed(tmp_path)

    assert units(600, END) == queues.range("orders", 0, 600, 999).data
    with pytest.raises(Reopen, match="is corrupt"):
        queues.range("orders", 0, offset, 1)
    queues.close()
    with pytest.raises(CannotResume):
        resumed(tmp_path)


@pytest.mark.parametrize("checksums", [True, False])
def test_damage_to_the_checksums_or_to_the_last_block_is_found_at_startup(tmp_path, checksums):
    save(filled(tmp_path), "7-1")
    flip(tmp_path / ".checksums/7-1" if checksums else queue_file(tmp_path), -1)

    with pytest.raises(CannotResume):
        resumed(tmp_path)


@pytest.mark.parametrize("deleted", [True, False])
def test_changes_during_a_checkpoint_do_not_affect_its_checksums(tmp_path, deleted):
    queues = filled(tmp_path)

    def change():
        if deleted:
            queues.drop("orders")
        queues.index("orders", 0, END, units(END, END + 600))

    save(queues, "7-1", meanwhile=change)
    queues = resumed(tmp_path)
    queues.index("orders", 0, END, units(5000, 5300))

    assert units(FIRST, END) + units(5000, 5300) == queues.range("orders", 0, FIRST, 999).data
    queues.close()


def test_the_files_are_not_used_with_the_snapshot_of_another_log(tmp_path):
    save(filled(tmp_path), "7-1")

    with pytest.raises(CannotResume):
        resumed(tmp_path, "7-2")


def test_rebuilt_files_are_not_used_before_they_have_been_synced(tmp_path):
    save(filled(tmp_path), "7-1")
    filled(tmp_path).close()

    with pytest.raises(CannotResume):
        resumed(tmp_path)


def test_the_files_of_an_earlier_release_are_used_and_verified_from_then_on(tmp_path):
    save(filled(tmp_path), "7-1")
    shutil.rmtree(tmp_path / ".checksums")
    queues = resumed(tmp_path)

    assert units(FIRST, END) == queues.range("orders", 0, FIRST, 999).data
    flip(queue_file(tmp_path), -1)
    with pytest.raises(Reopen):
        queues.range("orders", 0, END - 1, 1)
    queues.close()
