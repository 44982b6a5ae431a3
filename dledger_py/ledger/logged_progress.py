"""Logs the progress of a member's long-running operations."""

from typing import Final

import structlog
import trio
from attrs import asdict

from dledger_py.raft.raft import Raft
from dledger_py.runtime.progress import StepState, TimedProgress

log = structlog.get_logger()

LOG_INTERVAL_S: Final = 5.0
POLL_TICKS: Final = 50  # The core's statistics are too expensive to collect on every tick.


class LoggedProgress(TimedProgress):
    """Logs `work.progressed` events with the given extra fields. Use it on the event loop."""

    def __init__(self, *, every_s: float = LOG_INTERVAL_S, **fields: object) -> None:
        super().__init__(trio.current_time, after_s=every_s, every_s=every_s)
        self._fields = fields

    def show(self, step: StepState) -> None:
        log.info("work.progressed", **asdict(step), percent=step.percent, **self._fields)


class CatchUpMonitor:
    """Logs the progress of followers that are catching up with entries from the leader's disk."""

    def __init__(self, core: Raft) -> None:
        self._core = core
        self._ticks = 0
        self._lagging_followers: dict[str, tuple[int, LoggedProgress]] = {}

    def tick(self) -> None:
        self._ticks += 1
        if self._ticks % POLL_TICKS:
            return
        statistics = self._core.statistics()
        previously_behind, self._lagging_followers = self._lagging_followers, {}
        for peer in statistics.peers:
            caught_up = peer.state == "streaming" or peer.match == statistics.last_index
            if caught_up and peer.peer in previously_behind:
                previously_behind[peer.peer][1].finish()
            if caught_up or peer.state != "catching-up":
                continue
            if peer.peer not in previously_behind:
                progress = LoggedProgress(peer=peer.peer)
                progress.begin("catching up", statistics.last_index - peer.match, "entries")
                previously_behind[peer.peer] = peer.match, progress
            first, progress = self._lagging_followers[peer.peer] = previously_behind[peer.peer]
            progress.update(peer.match - first, statistics.last_index - first)
