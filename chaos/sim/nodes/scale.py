"""Scales the broker's sizes and intervals down, so that a short run reaches them."""

import uuid
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

# This module copies `trio.to_thread.run_sync`, so it must be loaded before a run patches that.
import anyio._backends._trio  # noqa: F401
import trio

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.bucket import KEEP_UNUSED_S
from chaos.sim.nodes.mix import Feature, Mix, Workload
from dledger_py.access import cluster_keys
from dledger_py.access.settings import AccessSettings
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.broker.archive import garbage, repair, rewriter
from dledger_py.broker.leadership import move_guard
from dledger_py.broker.retention import retention, unfinished
from dledger_py.broker.state import archive
from dledger_py.ledger.peers import proof_exchange
from dledger_py.remoting.secret_files import create_secret_file

TRIMMED_SEGMENT_BYTES = 16 << 10
TRIMMED_LOG_BYTES = 32 << 10
"""The size limit of a trimmed log, which holds a few seconds of traffic."""

LAGGING_MEMBER_BYTES = 128 << 10
"""How much of the log is kept for a member that is down."""

RETENTION_INTERVAL_S = 2.0
ABANDONED_AFTER_S = 4

SHORT_INTERVALS: tuple[Patch, ...] = (
    (retention, "CHECK_INTERVAL_S", RETENTION_INTERVAL_S),
    (retention, "LAGGING_MEMBER_BYTES_MAX", LAGGING_MEMBER_BYTES),
    (unfinished, "SETTLING_MS", 3_000),
    (garbage, "CHECK_INTERVAL_S", 1.0),
    (garbage, "FILE_GRACE_S", 1.0),
    (repair, "SCRUB_INTERVAL_S", 15.0),
    (rewriter, "RETRY_INTERVAL_S", 3.0),
)
"""The background tasks normally run minutes or hours apart, which is longer than a run."""

ARCHIVE_ROWS: dict[Workload | Feature, int] = {
    **dict.fromkeys(Workload, 24),
    Workload.ARCHIVE: 80,
    **dict.fromkeys((Feature.MESSAGE_GROUPS, Feature.PRIORITIES, Feature.COMPACTION), 20),
    **dict.fromkeys((Feature.DELAYS, Feature.RETRIES, Feature.QUEUE_CHANGES), 16),
    **dict.fromkeys((Feature.OUTAGE, Feature.POISON, Feature.GREEDY_TENANT), 16),
    **dict.fromkeys((Feature.TRANSACTIONS, Feature.FAILING_KEY, Feature.LOST_CHUNK), 8),
}
"""What each part of a run adds to the size of the archive's table. The table is so small that a run
fills it unless small chunks are merged.
"""


def patches_of(mix: Mix, random: Random) -> tuple[Patch, ...]:
    """Return the run's changes to constants, and to the few calls that bypass the environment."""
    patches: list[Patch] = [
        (trio.to_thread, "run_sync", _run_inline),
        (uuid, "uuid4", lambda: uuid.UUID(int=random.getrandbits(128), version=4)),
        (cluster_keys, "secrets", _Secrets(random)),
        (proof_exchange, "secrets", _Secrets(Random(0))),  # Nonces do not affect a run.
        (move_guard, "FORWARDING_S", 3.0),  # Otherwise few faults would follow a move.
    ]
    if Feature.TRIMMING in mix:
        rows = sum(count for part, count in ARCHIVE_ROWS.items() if part in mix) or 24
        if Feature.UNFINISHED in mix:
            rows *= 10  # Otherwise the backlogs would fill the table, and sends would never resume.
        patches += [*SHORT_INTERVALS, (archive, "ROWS_MAX", rows * 4 // 5)]  # The rest is reserve.
    return tuple(patches)


# Any: the values of different settings.
def settings_of(mix: Mix, folder: Path) -> dict[str, Any]:
    """Return the broker settings that the run's features need. This creates the cluster key."""
    settings: dict[str, Any] = {"access": AccessSettings()}
    if Feature.ACCESS_CONTROL in mix:
        settings["access"] = enforced_access(folder)
    if Feature.TRIMMING in mix:
        settings["retention_bytes"] = TRIMMED_LOG_BYTES
    settings["keep_unfinished"] = Feature.UNFINISHED in mix
    if Feature.UNFINISHED in mix:
        # The archive's clients excuse no loss, even if faults keep them away for long.
        settings["abandoned_after_s"] = 0 if Workload.ARCHIVE in mix else ABANDONED_AFTER_S
    if Feature.BUCKET in mix:
        settings["archive"] = ArchiveSettings(keep_unused_s=KEEP_UNUSED_S)
    if Feature.ASYNC_FLUSH in mix:
        settings["flush"] = "async"
    if Workload.APPLICATIONS in mix:
        settings["transaction_check_interval_ms"] = 5_000
        settings["transaction_check_max"] = 1_000
    return settings


def enforced_access(folder: Path) -> AccessSettings:
    """Create the cluster key, and return the settings that enforce access control with it."""
    create_secret_file(folder / "key", "the-cluster-key-of-the-simulation")
    return AccessSettings(mode="enforcing", key_file=str(folder / "key"))


async def _run_inline[T](call: Callable[[], T]) -> T:
    await trio.lowlevel.checkpoint()
    return call()


class _Secrets:
    """Stands in for the `secrets` module."""

    def __init__(self, random: Random) -> None:
        self.token_bytes = random.randbytes
