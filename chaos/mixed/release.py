"""The release from which the scenario upgrades: its installation, and its known faults."""

import sys
import tempfile
from pathlib import Path
from typing import Final

from attrs import evolve

from chaos.apache.programs import BuildFailed, call
from chaos.checkers.history import Fault, History, OffsetRead, Timed

COMMIT: Final = "9504b47f"
VERSION: Final = "0.8.0"
ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER: Final = ROOT / "build" / "releases" / COMMIT
"""This folder contains the release's `dledger_py`, which uses this environment's dependencies."""


def install() -> None:
    """Build the release from the repository's history, unless it is already installed.

    **Raises** BuildFailed if a tool is missing, or if the history does not contain the release.
    """
    if FOLDER.exists():
        return
    FOLDER.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=FOLDER.parent) as name:
        scratch = Path(name)
        try:
            call(["git", "archive", f"--output={scratch}/sources.tar", COMMIT], ROOT)
        except (BuildFailed, FileNotFoundError) as error:
            raise BuildFailed(
                f"cannot get release {VERSION}, which needs git and a clone with the commit"
                f" {COMMIT} (in a shallow clone, run git fetch --unshallow): {error}"
            ) from error
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index"]
        call([*pip, "--no-build-isolation", "--target=installed", "./sources.tar"], scratch)
        if not list(scratch.glob("installed/dledger_py/native/*.so")):
            raise BuildFailed(f"cannot build the C extension of release {VERSION}; install cc")
        (scratch / "installed").rename(FOLDER)  # An interrupted build leaves nothing behind.


def excuse_known_faults(history: History, *, until_ms: int) -> History:
    """Do not check the order of delivery times, or offset queries, while the release was running.

    A recall can make that release deliver a message after one that was due later. After a freeze,
    it can forward an offset commit that later commits have replaced.
    """
    upgrades_ns = (fault.at_ns for fault in history.of(Fault) if fault.what == "upgraded")
    until_ns = max(upgrades_ns, default=0)
    return History(
        tuple(
            evolve(event, exact=False)
            if isinstance(event, Timed) and event.earliest_ms < until_ms
            else event
            for event in history.events
            if not (isinstance(event, OffsetRead) and event.began_ns < until_ns)
        )
    )
