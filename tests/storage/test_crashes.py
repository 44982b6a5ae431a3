"""Tests for crashes and failed syncs during scripted log operations on a fault-injecting disk.

A crash at change n means that the power fails after n writes, syncs and directory changes. The seed
determines whether unsynced data is kept, lost or torn.
"""

import errno
import itertools
from collections.abc import Callable, Iterable, Iterator

import pytest

from chaos.doubles.fault_injection import FaultyFiles, PowerCut
from dledger_py.storage import Corrupt, LogFailed
from tests.storage.log_harness import (
    LogModel,
    Step,
    all_entries,
    open_log,
    retention_script,
    script,
)

SEEDS = 6
POINTS = 18
"""How many crash points of a script `make test` tries for each seed."""

Script = Callable[[], Iterator[Step]]
Sample = Callable[[Iterable[int], int], list[int]]
SCRIPTS: dict[str, Script] = {"ends": script, "starts": retention_script}


def run_until_stopped(model: LogModel, changes: int, script: Script) -> bool:
    """Run the script, and return True if it finished before the scheduled power cut."""
    model.files.stop_after(changes)
    try:
        for step in script():
            step(model)
    except PowerCut:
        return False
    return True


def run_until_failed(model: LogModel, script: Script) -> bool:
    try:
        for step in script():
            step(model)
    except OSError:
        return True
    return False


def changes_of(script: Script) -> int:
    model = LogModel(FaultyFiles())
    for step in script():
        step(model)
    return model.files.changes


CHANGES = {name: changes_of(script) for name, script in SCRIPTS.items()}


def test_the_script_reaches_every_kind_of_change() -> None:
    model = LogModel(FaultyFiles())
    for step in script():
        step(model)
    kinds = {line.split()[0] for line in model.files.trace}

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
        model = LogModel(FaultyFiles(seed=f"{seed}/{changes}"))
        assert not run_until_stopped(model, changes, SCRIPTS[name])
        model.files.crash()
        model.open()
        once = all_entries(model.opened.log)
        # Crash right after recovery, to show that the recovered state was durable.
        model.files.crash()
        model.open()

        assert once == all_entries(model.opened.log)

        model.append(9, 33)
        model.append(9, 800, 1)
        model.drop(-1)
        model.files.crash()
        model.open()
        model.reopen()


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
            model = LogModel(FaultyFiles(seed=f"{killed}/{changes}/{nested}"))
            run_until_stopped(model, changes, SCRIPTS[name])
            if killed:
                model.files.kill()
            else:
                model.files.crash()
            model.files.stop_after(nested)
            try:
                model.open()
            except PowerCut:
                model.files.crash()
                model.open()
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
        model = LogModel(FaultyFiles(seed=f"{seed}/{changes}"))
        run_until_stopped(model, changes, SCRIPTS[name])
        model.files.kill()
        model.open()
        found = all_entries(model.opened.log)
        model.files.crash()
        model.open()

        assert found == all_entries(model.opened.log)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("operation", ["fdatasync", "fsync", "fsync_directory", "pwrite", "remove"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_failed_write_or_sync_stops_the_log_and_recovery_distrusts_the_page_cache(
    name: str, operation: str
) -> None:
    """The nth call fails with EIO. The dropped pages stay readable, but must not be trusted."""
    for count in itertools.count():
        model = LogModel(FaultyFiles(seed=f"{operation}/{count}"))
        model.files.fail(operation, errno.EIO, after=count)
        if not run_until_failed(model, SCRIPTS[name]):
            break
        model.files.kill()
        model.open()
        found = all_entries(model.opened.log)
        model.files.crash()
        model.open()

        assert found == all_entries(model.opened.log)
    assert count >= 5


def test_after_a_failed_sync_nothing_more_is_written() -> None:
    files = FaultyFiles()
    model = LogModel(files)
    model.open()
    model.append(1, 10)
    files.fail("fdatasync", errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        model.append(1, 10)
    before = files.changes
    for act in (model.opened.log.persist_watermark, lambda: model.opened.log.write([])):
        with pytest.raises(LogFailed):
            act()
    model.opened.log.close()

    assert before == files.changes


def test_after_a_failed_save_no_further_vote_is_written() -> None:
    files = FaultyFiles()
    model = LogModel(files)
    model.open()
    files.fail("fdatasync", errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        model.save(1, "n0")
    before = files.changes
    with pytest.raises(LogFailed):
        model.save(2, "n1")

    assert before == files.changes


def append_for_ever(model: LogModel) -> None:
    while True:
        model.append(1, 30, 40)


@pytest.mark.parametrize("spare_bytes", range(0, 400, 7))
def test_a_full_disk_stops_the_log_and_keeps_what_was_synced(spare_bytes: int) -> None:
    files = FaultyFiles(seed=spare_bytes)
    model = LogModel(files)
    model.open()
    model.append(1, 10)
    files.capacity_bytes = 8192 + 4096 + 50 + spare_bytes
    with pytest.raises(OSError, match="No space"):
        append_for_ever(model)
    with pytest.raises(LogFailed):
        model.append(1, 1)
    files.kill()
    files.capacity_bytes = None
    model.open()
    model.append(2, 5)
    files.crash()
    model.open()


def test_read_error_while_opening_prevents_startup() -> None:
    model = LogModel(FaultyFiles())
    model.open()
    model.append(1, 10)
    model.opened.close()
    # The reads are for the hard state, the header, the end check, the entries and the rewrite.
    for count in range(5):
        model.files.fail("pread", errno.EIO, after=count)
        with pytest.raises(Corrupt, match="read error"):
            open_log(model.files)
        model.files.kill()
