"""The releases from which the scenario upgrades: their installation, and their known faults."""

import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from attrs import evolve, frozen

from chaos.apache.programs import BuildFailed, call
from chaos.checkers.history import Enqueued, Fault, History, Leased, OffsetRead, Returned, Timed
from chaos.checkers.sequences import GROUP_TOPICS

ROOT: Final = Path(__file__).resolve().parents[2]


@frozen(kw_only=True)
class Release:
    """A release in the repository's history."""

    version: str
    commit: str

    @property
    def folder(self) -> Path:
        """The folder with the release's `dledger_py`, which uses this environment's packages."""
        return ROOT / "build" / "releases" / self.commit


OLDEST: Final = Release(version="0.8.0", commit="9504b47f")
FIRST_WITH_GAPS: Final = Release(version="0.9.0", commit="e632c2ab")


def install(release: Release) -> None:
    """Build the release from the repository's history, unless it is already installed.

    **Raises** BuildFailed if a tool is missing, or if the history does not contain the release.
    """
    folder, version, commit = release.folder, release.version, release.commit
    if folder.exists():
        return
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as name:
        scratch = Path(name)
        try:
            call(["git", "archive", f"--output={scratch}/sources.tar", commit], ROOT)
        except (BuildFailed, FileNotFoundError) as error:
            raise BuildFailed(
                f"cannot get release {version}, which needs git and a clone with the commit"
                f" {commit} (in a shallow clone, run git fetch --unshallow): {error}"
            ) from error
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index"]
        call([*pip, "--no-build-isolation", "--target=installed", "./sources.tar"], scratch)
        if not list(scratch.glob("installed/dledger_py/native/*.so")):
            raise BuildFailed(f"cannot build the C extension of release {version}; install cc")
        (scratch / "installed").rename(folder)  # An interrupted build leaves nothing behind.


def excuse_known_faults(history: History, *, until_ms: int) -> History:
    """Do not check the order of delivery times, or offset queries, while `OLDEST` was running.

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


def excuse_moved_keys(history: History, last_numbers: Mapping[str, int]) -> History:
    """Give each message up to its topic's last number its own key, so that it only has to arrive.

    Both releases move keys to other queues while a broker group is missing from a route.
    """
    events = list(history.events)
    for index, event in enumerate(events):
        if not isinstance(event, Enqueued | Leased | Returned):
            continue
        topic = event.topic if isinstance(event, Enqueued) else GROUP_TOPICS[event.group]
        number = event.numbers[0] if isinstance(event, Leased) else event.number
        if number <= last_numbers.get(topic, -1):
            if isinstance(event, Leased):
                event = evolve(event, sent_keys=tuple(f"{key}/{number}" for key in event.sent_keys))
            events[index] = evolve(event, key=f"{event.key}/{number}")
    return History(tuple(events))
