"""Dramatiq with default settings. Running this module enqueues jobs."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from bench.worker import meter

dramatiq.set_broker(RedisBroker(url=os.environ[meter.ADDRESS]))
job = dramatiq.actor(meter.record_start)

if __name__ == "__main__":
    meter.enqueue_jobs(job.send)
