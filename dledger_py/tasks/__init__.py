"""Typed tasks: functions whose calls are enqueued, and run later in a worker.

    app = TaskApp("shop")

    @app.task(attempts=3)
    def remind(order_id: int) -> None: ...

    remind.using(delay="2h").enqueue(4711)

Run it with `dledger worker shop:app`. See docs/guide/applications/tasks.md for the guide.
"""

from dledger_py.tasks.app import TaskApp
from dledger_py.tasks.current import CurrentJob, current_job
from dledger_py.tasks.errors import TaskCancelled, TaskFailed, UnknownJob
from dledger_py.tasks.jobs import Job
from dledger_py.tasks.table.rows import Status
from dledger_py.tasks.tasks import Call, Task
from dledger_py.worker import Postpone, Reject, Retry

__all__ = [
    "Call",
    "CurrentJob",
    "Job",
    "Postpone",
    "Reject",
    "Retry",
    "Status",
    "Task",
    "TaskApp",
    "TaskCancelled",
    "TaskFailed",
    "UnknownJob",
    "current_job",
]
