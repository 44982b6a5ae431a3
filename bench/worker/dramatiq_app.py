"""Dramatiq with default settings. Running this module enqueues jobs."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from bench.worker import meter

dramatiq.set_broker(RedisBroker(url=os.environ[meter.ADDRESS]))
job = dramatiq.actor(meter.run_job, queue_name=os.environ[meter.QUEUE])

if __name__ == "__main__":
    meter.enqueue_jobs(lambda now: job.send(meter.new_job(now)))
