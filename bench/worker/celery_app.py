"""Celery with late acknowledgements, as our worker has. Running this module enqueues jobs."""

import os

from celery import Celery

from bench.worker import meter

app = Celery("bench", broker=os.environ[meter.ADDRESS])
app.conf.task_acks_late = True
job = app.task(meter.record_start, name="job")

if __name__ == "__main__":
    meter.enqueue_jobs(job.delay)
