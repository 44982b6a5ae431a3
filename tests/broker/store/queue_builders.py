"""Opens consume queues in the two ways in which a member starts."""

from pathlib import Path

from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_files import QueueFiles


def empty_queues(directory: Path) -> ConsumeQueues:
    """Create empty queues, and remove any existing files."""
    queues = ConsumeQueues(QueueFiles(directory))
    queues.clear()
    return queues


def resumed_queues(directory: Path, ranges, *, snapshot_position: int) -> ConsumeQueues:
    """Open the queues from a checkpoint."""
    queues = ConsumeQueues(QueueFiles(directory))
    queues.resume(ranges, snapshot_position=snapshot_position)
    return queues
