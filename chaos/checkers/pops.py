"""Checkers for pop consumption.

A message is leased to one consumer at a time, and is not delivered again once it is acknowledged.

Times come from broker timestamps and client clocks. They are comparable because everything runs on
one machine. An acknowledgement has definitely taken effect if its response arrives before the
invisible time expires. A later acknowledgement may have no effect even if the broker reports
success. An acknowledgement without a response may have taken effect.
"""

from collections import defaultdict
from collections.abc import Mapping
from itertools import pairwise
from typing import Final

from chaos.checkers.history import History, Outcome, PopAcknowledged, Popped
from chaos.checkers.positions import outcomes

TOPIC: Final = "ChaosPops"
GROUP: Final = "chaos-pops"
RETRY_TOPIC: Final = f"%RETRY%{GROUP}+{TOPIC}"


def pops_lost(history: History) -> tuple[str, ...]:
    """Check that every sent message was popped, and that its last delivery was acknowledged.

    An acknowledgement with an unknown outcome is assumed to have succeeded. If the acknowledgement
    was rejected, the message must be delivered again.
    """
    last: dict[str, int] = {}
    for popped in history.of(Popped):
        last[popped.value] = max(popped.popped_ms, last.get(popped.value, 0))
    completed = {
        (ack.value, ack.popped_ms)
        for ack in history.of(PopAcknowledged)
        if ack.outcome is not Outcome.REFUSED
    }
    return tuple(
        f"{value} was sent but "
        + (f"not acknowledged after its pop at {last[value]}" if value in last else "never popped")
        for value, attempts in outcomes(history, TOPIC).items()
        if Outcome.DONE in attempts and (value, last.get(value)) not in completed
    )


def popped_after_acknowledgement(history: History) -> tuple[str, ...]:
    """Check that a message is not popped again after it was acknowledged in time."""
    acknowledged = _acknowledged(history)
    return tuple(
        f"{popped.value} was acknowledged at {acknowledged[popped.value]}, but popped at "
        f"{popped.popped_ms} by a request that started at {popped.began_ms}"
        for popped in history.of(Popped)
        if popped.began_ms > acknowledged.get(popped.value, popped.began_ms)
    )


def popped_by_two(history: History) -> tuple[str, ...]:
    """Check that no message is popped again before its invisible time has expired."""
    by_value: dict[str, list[Popped]] = defaultdict(list)
    for popped in history.of(Popped):
        by_value[popped.value].append(popped)
    return tuple(
        f"{value} was popped at {earlier.popped_ms}, hidden until {earlier.until_ms}, and"
        f" popped again at {later.popped_ms}"
        for value, pops in by_value.items()
        for earlier, later in pairwise(sorted(pops, key=_popped_ms))
        if later.popped_ms < earlier.until_ms
    )


def pops_unknown(history: History) -> tuple[str, ...]:
    """Check that every popped message was sent and was not rejected."""
    sent = outcomes(history, TOPIC)
    return tuple(
        f"{popped.value} was popped but never sent"
        for popped in history.of(Popped)
        if all(outcome is Outcome.REFUSED for outcome in sent.get(popped.value, ()))
    )


def pops_idle(history: History) -> tuple[str, ...]:
    """Check that the run included acknowledgements and redeliveries."""
    kinds = {
        "message was acknowledged": bool(_acknowledged(history)),
        "message was redelivered": any(popped.times for popped in history.of(Popped)),
    }
    return tuple(f"no {description}" for description, occurred in kinds.items() if not occurred)


def figures(history: History) -> str:
    """Return a summary line for the report."""
    popped = list(history.of(Popped))
    redelivered = sum(1 for pop in popped if pop.times)
    unknown = sum(1 for ack in history.of(PopAcknowledged) if ack.outcome is Outcome.UNKNOWN)
    return (
        f"pops: {len(popped)} popped, {redelivered} of them redelivered; {unknown} "
        "acknowledgements got no response"
    )


def _acknowledged(history: History) -> Mapping[str, int]:
    """Return the time of each message's first timely acknowledgement.

    An acknowledgement is timely if it completed within the invisible time.
    """
    first: dict[str, int] = {}
    for ack in history.of(PopAcknowledged):
        if ack.outcome is Outcome.DONE and ack.at_ms < ack.until_ms:
            first[ack.value] = min(ack.at_ms, first.get(ack.value, ack.at_ms))
    return first


def _popped_ms(popped: Popped) -> int:
    return popped.popped_ms


CHECKERS = (
    pops_lost,
    popped_after_acknowledgement,
    popped_by_two,
    pops_unknown,
    pops_idle,
)
