"""Our worker with default settings. Running this module enqueues jobs with the blocking client."""

import os

from bench.worker import meter
from dledger_py.client.sync import connect
from dledger_py.worker import Worker


async def record_start_in_loop(enqueued_at: float) -> None:
    meter.record_start(enqueued_at)


app = Worker()
register = app.handler("Jobs", group="jobs")
register(record_start_in_loop if os.environ.get(meter.IS_ASYNC) else meter.record_start)

if __name__ == "__main__":
    with connect(os.environ[meter.ADDRESS]) as mq:
        meter.enqueue_jobs(lambda now: mq.send("Jobs", json=now))
