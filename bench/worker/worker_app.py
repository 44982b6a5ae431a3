"""Our worker with default settings. Running this module enqueues jobs with the blocking client."""

import os
from itertools import cycle
from typing import Any

from bench.worker import meter
from dledger_py.client.sync import connect
from dledger_py.worker import Worker


async def run_job_in_loop(job: list[Any]) -> None:
    meter.run_job(job)


app = Worker()
topics = [f"{os.environ[meter.QUEUE]}-{n}" for n in range(int(os.environ[meter.HANDLERS]))]
for topic in topics:
    register = app.handler(topic, group=topic)
    register(run_job_in_loop if os.environ.get(meter.IS_ASYNC) else meter.run_job)

if __name__ == "__main__":
    turns = cycle(topics)
    with connect(os.environ[meter.ADDRESS]) as mq:
        meter.enqueue_jobs(lambda now: mq.send(next(turns), json=meter.new_job(now)))
