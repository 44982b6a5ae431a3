"""Limits the number of batched log entries that are in flight.

Each entry combines the requests from one event-loop iteration. There is no linger timer. Instead,
while `ENTRIES_IN_FLIGHT_MAX` entries are in flight, new requests accumulate until one of those
entries completes. The requests are then combined into one larger entry, so the speed of the disk
determines the batch size. The overhead of an entry is the same whether it contains one message or
sixty. A busy broker therefore achieves high throughput with large entries, while an idle broker
adds no delay.

See also: `produce.put_batch` batches messages, `pop.batch` batches pops and acknowledgements, and
`consume.offset_commits` batches consumer offsets.
"""

from collections.abc import Callable
from typing import Any, Final

from attrs import define

from dledger_py.broker.proposing.proposer import Proposer

ENTRIES_IN_FLIGHT_MAX: Final = 4
"""The maximum number of entries in flight: one for each stage (the leader's write, the followers'
writes, and the acknowledgement), plus one spare.
"""


@define(eq=False)
class Pipeline:
    """Proposes entries and counts how many are in flight."""

    _proposer: Proposer
    in_flight: int = 0

    @property
    def is_full(self) -> bool:
        """Whether new requests must wait for an entry in flight to finish."""
        return self.in_flight >= ENTRIES_IN_FLIGHT_MAX

    def propose(
        self, payload: bytes, applied: Callable[[Any], None], failed: Callable[[Exception], None]
    ) -> None:
        """Propose an entry, even if the pipeline is full.

        Call `applied` with the reply once the entry is durable on a quorum and applied. Otherwise,
        call `failed` with the error to send to the clients.
        """
        self.in_flight += 1

        def on_applied(reply: object) -> None:
            self.in_flight -= 1
            applied(reply)

        def on_failed(error: Exception) -> None:
            self.in_flight -= 1
            failed(error)

        self._proposer.submit(payload, on_applied, on_failed)
