"""Tests for crashes and failed syncs during scripted log operations on a fault-injecting disk.

A crash at change n means that the power fails after n writes, syncs and directory changes. The seed
determines whether unsynced data is kept, lost or torn.
"""

import errno
import itertools
from collections.abc import Callable, Iterable, Iterator

import pytest

from dledger_py.storage import Corrupt, LogFailed
from dledger_py.storage.fault_injection import FaultyFiles, PowerCut
from tests.storage.log_harness import Life, Step, all_entries, open_log, retention_script, script

SEEDS = 6
POINTS = 18
"""How many crash points of a script `make test` tries for each seed."""

Script = Callable[[], Iterator[Step]]
Sample = Callable[[Iterable[int], int], list[int]]
SCRIPTS: dict[str, Script] = {"ends": script, "starts": retention_script}


def run_until_stopped(life: Life, changes: int, script: Script) -> bool:
    """Run the script, and return True if it finished before the scheduled power cut."""
    life.files.stop_after(changes)
    try:
        for step in script():
            step(life)
    except PowerCut:
        return False
    return True


def run_until_failed(life: Life, script: Script) -> bool:
    try:
        for step in script():
            step(life)
    except OSError:
        return True
    return False


def changes_of(script: Script) -> int:
    life = Life(FaultyFiles())
    for step in script():
        step(life)
    return life.files.changes


CHANGES = {name: changes_of(script) for name, script in SCRIPTS.items()}


def test_the_script_reaches_every_kind_of_change() -> None:
    life = Life(FaultyFiles())
    for step in script():
        step(life)
    kinds = {line.split()[0] for line in life.files.trace}

    assert {"create", "remove", "pwrite", "truncate", "fdatasync", "fsync", "fsync_directory"} == (
        kinds
    )


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_power_cut_anywhere_loses_nothing_that_was_synced(
    name: str, seed: int, sample: Sample
) -> None:
    """Also check that no unknown entries appear, the term never decreases, recovery is stable, and
    the log remains writable.
    """
    for changes in sample(range(CHANGES[name]), POINTS):
        life = Life(FaultyFiles(seed=f"{seed}/{changes}"))
        assert not run_until_stopped(life, changes, SCRIPTS[name])
        life.files.crash()
        life.open()
        once = all_entries(life.opened.log)
        # Crash right after recovery, to show that the recovered state was durable.
        life.files.crash()
        life.open()

        assert once == all_entries(life.opened.log)

        life.append(9, 33)
        life.append(9, 800, 1)
        life.drop(-1)
        life.files.crash()
        life.open()
        life.reopen()


@pytest.mark.parametrize("killed", [False, True])
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_power_cut_during_recovery_changes_nothing(
    name: str, killed: bool, sample: Sample
) -> None:
    """After a power cut, recovery finds only what is on disk. After a kill, it also finds unsynced
    data.
    """
    for changes in sample(range(1, CHANGES[name], 2), POINTS // 6):
        for nested in itertools.count():
            life = Life(FaultyFiles(seed=f"{killed}/{changes}/{nested}"))
            run_until_stopped(life, changes, SCRIPTS[name])
            if killed:
                life.files.kill()
            else:
                life.files.crash()
            life.files.stop_after(nested)
            try:
                life.open()
            except PowerCut:
                life.files.crash()
                life.open()
            else:
                break
        assert nested > 3


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("name", SCRIPTS)
def test_entries_recovered_after_a_kill_survive_a_later_power_cut(
    name: str, seed: int, sample: Sample
) -> None:
    """Recovery must sync data that is only in the page cache before the ledger relies on it."""
    for changes in sample(range(CHANGES[name]), POINTS):
        life = Life(FaultyFiles(seed=f"{seed}/{changes}"))
        run_until_stopped(life, changes, SCRIPTS[name])
        life.files.kill()
        life.open()
        found = all_entries(life.opened.log)
        life.files.crash()
        life.open()

        assert found == all_entries(life.opened.log)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("operation", ["fdatasync", "fsync", "fsync_directory", "pwrite", "remove"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_failed_write_or_sync_stops_the_log_and_recovery_distrusts_the_page_cache(
    name: str, operation: str
) -> None:
    """The nth call fails with EIO. The dropped pages stay readable, but must not be trusted."""
    for count in itertools.count():
        life = Life(FaultyFiles(seed=f"{operation}/{count}"))
        life.files.fail(operation, errno.EIO, after=count)
        if not run_until_failed(life, SCRIPTS[name]):
            break
        life.files.kill()
        life.open()
        found = all_entries(life.opened.log)
        life.files.crash()
        life.open()

        assert found == all_entries(life.opened.log)
    assert count >= 5


def test_after_a_failed_sync_nothing_more_is_written() -> None:
    files = FaultyFiles()
    life = Life(files)
    life.open()
    life.append(1, 10)
    files.fail("fdatasync", errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        life.append(1, 10)
    before = files.changes
    for act in (life.opened.log.persist_watermark, lambda: life.opened.log.write([])):
        with pytest.raises(LogFailed):
            act()
    life.opened.log.close()

    assert before == files.changes


def test_after_a_failed_save_no_further_vote_is_written() -> None:
    files = FaultyFiles()
    life = Life(files)
    life.open()
    files.fail("fdatasync", errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        life.save(1, "n0")
    before = files.changes
    with pytest.raises(LogFailed):
        life.save(2, "n1")

    assert before == files.changes


def append_for_ever(life: Life) -> None:
    while True:
        life.append(1, 30, 40)


@pytest.mark.parametrize("spare_bytes", range(0, 400, 7))
def test_a_full_disk_stops_the_log_and_keeps_what_was_synced(spare_bytes: int) -> None:
    files = FaultyFiles(seed=spare_bytes)
    life = Life(files)
    life.open()
    life.append(1, 10)
    files.capacity_bytes = 8192 + 4096 + 50 + spare_bytes
    with pytest.raises(OSError, match="No space"):
        append_for_ever(life)
    with pytest.raises(LogFailed):
        life.append(1, 1)
    files.kill()
    files.capacity_bytes = None
    life.open()
    life.append(2, 5)
    files.crash()
    life.open()


def test_read_error_while_opening_prevents_startup() -> None:
    life = Life(FaultyFiles())
    life.open()
    life.append(1, 10)
    life.opened.close()
    # The reads are for the hard state, the header, the end check, the entries and the rewrite.
    for count in range(5):
        life.files.fail("pread", errno.EIO, after=count)
        with pytest.raises(Corrupt, match="reading from the disk failed"):
            open_log(life.files)
        life.files.kill()
