"""The job libraries on their brokers."""

from pathlib import Path
from typing import Final

from attrs import frozen

from bench.worker import meter
from bench.worker.applications import Application
from bench.worker.brokers import Environment

_WORKERS: Final = {
    "worker": "dledger_py.cli worker bench.worker.worker_app:app --log-level warning -n {address}",
    "celery": "celery --app bench.worker.celery_app worker -c 2 -l error --without-mingle",
    "dramatiq": "dramatiq bench.worker.dramatiq_app --processes 1",
}
"""The arguments of `python -m` that start each library's worker."""


@frozen
class System:
    """A library on one of `brokers.BROKERS`."""

    title: str
    library: str
    broker: str
    is_async: bool = False


SYSTEMS: Final = {
    "ours": System("Our client and worker", "worker", "plain"),
    "ours-secure": System("Our client and worker, secure", "worker", "secure"),
    "ours-async": System("With an async handler", "worker", "plain", is_async=True),
    "ours-async-secure": System("With an async handler, secure", "worker", "secure", is_async=True),
    "celery": System("Celery on our brokers", "celery", "plain"),
    "celery-secure": System("Celery on our brokers, secure", "celery", "secure"),
    "celery-rabbitmq": System("Celery on RabbitMQ quorum queues", "celery", "rabbitmq"),
    "celery-redis": System("Celery on Redis", "celery", "redis"),
    "dramatiq": System("Dramatiq on Redis", "dramatiq", "redis"),
    "dramatiq-always": System("Dramatiq on Redis, appendfsync always", "dramatiq", "redis-always"),
}


def application_of(system: System, broker: Environment, folder: Path) -> Application:
    """Return a system's application. Its queues are new, because they are named after *folder*."""
    return Application(
        title=system.title,
        producer=("-m", f"bench.worker.{system.library}_app"),
        worker=_WORKERS[system.library].format(address=broker[meter.ADDRESS]),
        env={**broker, meter.IS_ASYNC: "1" * system.is_async},
        folder=folder,
    )
