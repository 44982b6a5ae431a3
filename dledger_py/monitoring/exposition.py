"""Renders samples in the Prometheus text format, yielding to other tasks between small batches.

Rendering runs on the event loop. A worker thread would compete for the GIL, adding a delay of 5 ms
to every system call that the event loop makes.
"""

from collections.abc import Iterator
from typing import Final

import trio
from attrs import frozen
from prometheus_client import Metric, ProcessCollector, generate_latest

from dledger_py.monitoring.samples import Samples

SLICE_SERIES: Final = 50  # about a millisecond of work

_PROCESS: Final = ProcessCollector(registry=None)


@frozen
class _Slice:
    metric: Metric

    def collect(self) -> Iterator[Metric]:
        yield self.metric


async def render(samples: Samples) -> list[bytes]:
    """Render the samples and the process metrics as chunks of text. This empties `samples`."""
    # Collecting the process metrics lists all open files, so it runs in a worker thread.
    chunks = [await trio.to_thread.run_sync(generate_latest, _PROCESS)]
    for name in tuple(samples.families):
        family = samples.families.pop(name)
        for start in range(0, len(family.series), SLICE_SERIES):
            metric = Metric(name, family.help_text, family.kind)
            for series in family.series[start : start + SLICE_SERIES]:
                metric.add_sample(*series)
            text = generate_latest(_Slice(metric))
            chunks.append(text.split(b"\n", 2)[2] if start else text)  # Emit HELP and TYPE once.
            await trio.lowlevel.checkpoint()
    return chunks
