"""Log entries in flight, each made of what many requests asked for in one event-loop iteration.

There is no linger timer. While `ENTRIES_IN_FLIGHT_MAX` entries are in flight, further requests wait
for one of them and become one larger entry: the disk is the timer. An entry costs every member the
same whether it holds one message or sixty, so a busy broker gets its rate from large entries, and
an idle one never waits.

See also: what is gathered: messages (`produce.put_batch`), pops and acknowledgements (`pop.batch`),
consumer offsets (`consume.offset_commits`).
"""

from collections.abc import Callable
from typing import Any, Final

from attrs import define

from dledger_py.broker.proposing.proposer import Proposer

ENTRIES_IN_FLIGHT_MAX: Final = 4
"""One at the leader, one at the followers, one on its way back, one to spare."""


@define(eq=False)
class Pipeline:
    """Proposes entries and counts those in flight."""

    _proposer: Proposer
    in_flight: int = 0

    @property
    def is_full(self) -> bool:
        """Whether requests have to wait for an entry that is in flight."""
        return self.in_flight >= ENTRIES_IN_FLIGHT_MAX

    def propose(
        self, payload: bytes, applied: Callable[[Any], None], failed: Callable[[Exception], None]
    ) -> None:
        """Propose an entry, even if the pipeline is full.

        Calls `applied` with the reply once the entry is durable at a quorum and applied, or
        `failed` with what to tell the clients.
        """
        self.in_flight += 1

        def on_applied(reply: object) -> None:
            self.in_flight -= 1
            applied(reply)

        def on_failed(error: Exception) -> None:
            self.in_flight -= 1
            failed(error)

        self._proposer.submit(payload, on_applied, on_failed)
