"""Opens a `PopConsumer` for the duration of a block."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from attrs import asdict

from dledger_py.client.consume.assignment import Services
from dledger_py.client.pop.consumer import PopConsumer
from dledger_py.client.pop.options import PopOptions
from dledger_py.client.subscriptions import Subscription
from dledger_py.client.telemetry.metrics import ClientMetrics
from dledger_py.client.transport.tasks import open_tasks


@asynccontextmanager
async def open_pop_consumer(
    services: Services,
    group: str,
    subscriptions: Mapping[str, Subscription],
    options: PopOptions,
    *,
    now_s: Callable[[], float],
    metrics: ClientMetrics | None = None,
) -> AsyncIterator[PopConsumer]:
    """Run a pop consumer in *group* for the duration of the block."""
    async with open_tasks() as tasks:
        consumer = PopConsumer(
            services, tasks, group, subscriptions, now_s=now_s, metrics=metrics, **asdict(options)
        )
        async with consumer._popping(tasks):
            yield consumer
