"""Collects the Prometheus metrics of one worker process."""

from collections.abc import Collection, Iterator
from itertools import accumulate
from typing import Final

from prometheus_client import REGISTRY, Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from dledger_py.worker import DURATION_BUCKETS_S, HandlerStatistics, WorkerStatistics
from dledger_py.worker.process.logs import logger

LABELS: Final = ("handler", "topic", "consumer_group")
BOUNDS: Final = (*map(str, DURATION_BUCKETS_S), "+Inf")


def collect(statistics: WorkerStatistics | None) -> list[Metric]:
    """Return the handlers' metrics, followed by the contents of the default registry."""
    metrics = list(_handler_metrics(statistics.handlers.values())) if statistics else []
    try:
        metrics += REGISTRY.collect()
    except Exception:
        logger.exception("one of the application's metrics could not be collected")
    return metrics


def _handler_metrics(handlers: Collection[HandlerStatistics]) -> Iterator[Metric]:
    messages = CounterMetricFamily(
        "dledger_worker_messages", "Deliveries by outcome.", labels=(*LABELS, "outcome")
    )
    timeouts = CounterMetricFamily(
        "dledger_worker_timeouts", "Calls that exceeded the time limit.", labels=LABELS
    )
    in_progress = GaugeMetricFamily(
        "dledger_worker_calls_in_progress", "Calls that are running.", labels=LABELS
    )
    concurrency = GaugeMetricFamily(
        "dledger_worker_concurrency", "The maximum number of simultaneous calls.", labels=LABELS
    )
    durations = HistogramMetricFamily(
        "dledger_worker_call_duration_seconds", "The duration of completed calls.", labels=LABELS
    )
    for handler in handlers:
        labels = (handler.name, handler.topic, handler.group)
        messages.add_metric((*labels, "succeeded"), handler.succeeded)
        messages.add_metric((*labels, "retried"), handler.retried)
        messages.add_metric((*labels, "dead_lettered"), handler.dead_lettered)
        messages.add_metric((*labels, "postponed"), handler.postponed)
        messages.add_metric((*labels, "released"), handler.released)
        timeouts.add_metric(labels, handler.timed_out)
        in_progress.add_metric(labels, handler.in_progress)
        concurrency.add_metric(labels, handler.concurrency)
        buckets = list(zip(BOUNDS, accumulate(handler.duration_counts), strict=True))
        durations.add_metric(labels, buckets, handler.duration_s)
    yield from (messages, timeouts, in_progress, concurrency, durations)
