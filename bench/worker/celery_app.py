"""Celery with late acknowledgements, as our worker has. Running this module enqueues jobs."""

import os

from celery import Celery

from bench.worker import meter

app = Celery("bench", broker=os.environ[meter.ADDRESS])
app.conf.task_acks_late = True
app.conf.task_default_queue = os.environ[meter.QUEUE]
if app.conf.broker_url.startswith("amqp://"):
    app.conf.task_default_queue_type = "quorum"
    app.conf.broker_transport_options = {"confirm_publish": True}
job = app.task(meter.run_job, name="job")

if __name__ == "__main__":
    meter.enqueue_jobs(lambda now: job.delay(meter.new_job(now)))
