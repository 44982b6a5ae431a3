"""Workers, which call decorated functions for the messages of a topic.

    app = Worker()

    @app.handler("Orders", group="billing", tags="paid", concurrency=20)
    async def bill(order: Order) -> None: ...

Run it with `dledger worker shop:app`, or inside your own program with `Worker.running`. See
docs/guide/applications/worker.md for the guide.
"""

from dledger_py.worker.app import Worker
from dledger_py.worker.outcomes import Postpone, Reject, Retry
from dledger_py.worker.running import RunningWorker
from dledger_py.worker.statistics import DURATION_BUCKETS_S, HandlerStatistics, WorkerStatistics

__all__ = [
    "DURATION_BUCKETS_S",
    "HandlerStatistics",
    "Postpone",
    "Reject",
    "Retry",
    "RunningWorker",
    "Worker",
    "WorkerStatistics",
]
