"""A short run of the full-disk chaos scenario, with real processes on small file systems."""

from pathlib import Path

import pytest

from chaos import full_disk
from chaos.nemesis.disks import CannotMount, small_disks

pytestmark = pytest.mark.e2e


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return a directory in which file systems can be mounted, or skip the test."""
    try:
        with small_disks(tmp_path / "try", size_bytes=1 << 20):
            return tmp_path
    except CannotMount as error:
        pytest.skip(str(error))


@pytest.mark.usefixtures("sends_between_faults")
async def test_a_leader_with_a_full_disk_hands_over_exits_and_rejoins(
    directory: Path,
) -> None:
    log_lines: list[str] = []

    verdict = await full_disk.run(
        directory, full_disk.Plan(cases=("leader",)), say=log_lines.append
    )

    assert () == verdict.findings
    assert ["low on disk", "given space", "full", "given space"] == [
        gap.what for gap in verdict.gaps
    ]
    assert any("handed over" in line for line in log_lines)
    assert any("exited with code 70" in line for line in log_lines)


def test_a_small_disk_fills_up_and_releases_its_space(directory: Path) -> None:
    with small_disks(directory / "disk", size_bytes=1 << 20) as disks:
        (disk,) = disks.values()
        empty = disk.free_bytes
        disk.fill_until(1 << 18)
        free_before = disk.free_bytes
        disk.fill()
        with pytest.raises(OSError, match="No space left"):
            (directory / "disk/file").write_bytes(bytes(1))
        disk.remove_ballast()

        assert (1 << 20, 1 << 18) == (empty, free_before)
        assert disk.free_bytes >= empty - (1 << 13)
