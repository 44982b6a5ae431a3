"""Divides the demand for a backlog among concurrent pops, if one response cannot satisfy it.

Each pop waits for a replication round. Concurrent pops share their rounds, and so do the
acknowledgements of their messages.

See also: docs/decisions/prefetch-limit.md.
"""

from collections.abc import Sequence
from typing import Final

from attrs import frozen

from dledger_py.client.pop.prefetch import HORIZON_S
from dledger_py.client.pop.sequence import PendingPop
from dledger_py.remoting.commands.pop import RESPONSE_BYTES_MAX

POP_BATCH_SIZE: Final = 32
"""The maximum number of messages that brokers return for one pop."""

POPS_MAX: Final = 8
"""The limit for one topic and broker group. Other responses wait behind those of these pops."""


@frozen(kw_only=True)
class Split:
    """How many pops may be in flight, and how many messages each of them asks for."""

    pops: int
    messages_max: int


def split_after(
    *, messages: int, size_bytes: int, waited_s: float, messages_max: int, bytes_max: int
) -> Split | None:
    """Return the split that follows a response, or None if one pop at a time is enough.

    The pops ask for at most *messages_max* and *bytes_max* together. At the rate of that response,
    all their messages arrive within `HORIZON_S`.
    """
    per_pop = max(1, min(POP_BATCH_SIZE, RESPONSE_BYTES_MAX * messages // size_bytes))
    if waited_s > 0:
        messages_max = min(messages_max, int(messages * HORIZON_S / waited_s))
    pops = min(POPS_MAX, messages_max // per_pop, bytes_max // max(RESPONSE_BYTES_MAX, size_bytes))
    return Split(pops=pops, messages_max=per_pop) if pops > 1 else None


def share_of(demand: int, split: Split | None, pending: Sequence[PendingPop]) -> int:
    """Return how much of the *demand* a pop asks for, beside the *pending* ones of its queue."""
    if not pending:
        return min(demand, split.messages_max if split else POP_BATCH_SIZE)
    if split is None or len(pending) >= split.pops:
        return 0
    unrequested = demand - sum(pop.messages_max for pop in pending)
    return split.messages_max if unrequested >= split.messages_max else 0
