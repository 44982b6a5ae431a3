"""Checkers for delayed messages.

A delayed message is delivered exactly once, in order, and never early. A recalled message is not
delivered.

A producer retries a send only if it received no response. The retry has the same unique id, so the
broker deduplicates it. If a message is found twice, the broker must therefore have delivered it
twice.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from chaos.checkers.history import Found, History, Outcome, Recalled, Timed, Tried
from chaos.checkers.positions import copies, outcomes

TOPIC: Final = "ChaosTimers"
ORDER_RESOLUTION_MS: Final = 50
"""Messages whose delivery times are at least this far apart are delivered in order."""
ORDERED_DELAY_MAX_MS: Final = 10_000
"""Delivery order is guaranteed only for delays up to this length. A message with a longer delay
must be moved within the timer wheel before it is due, so it may be delivered late.
"""


def timers_lost(history: History) -> tuple[str, ...]:
    """Check that every acknowledged message is delivered unless it was recalled."""
    stored = copies(history, [TOPIC])
    recalls = _recalls(history)
    return tuple(
        f"{value} was acknowledged but never delivered"
        for value, attempts in outcomes(history, TOPIC).items()
        if Outcome.DONE in attempts
        and value not in stored
        and all(outcome is Outcome.REFUSED for outcome in recalls.get(value, ()))
    )


def timers_repeated(history: History) -> tuple[str, ...]:
    """Check that no message is delivered twice."""
    return tuple(
        f"{value} was delivered {len(positions)} times, at {_offsets(positions)}"
        for value, positions in copies(history, [TOPIC]).items()
        if len(positions) > 1
    )


def timers_early(history: History) -> tuple[str, ...]:
    """Check that no message is delivered early."""
    earliest_ms = {timed.value: timed.earliest_ms for timed in history.of(Timed)}
    return tuple(
        f"{value} was delivered {earliest_ms[value] - found.stored_ms} ms too early"
        for value, positions in copies(history, [TOPIC]).items()
        for found in positions
        if value in earliest_ms and found.stored_ms < earliest_ms[value]
    )


def recalled_delivered(history: History) -> tuple[str, ...]:
    """Check that a message is never delivered after a successful recall."""
    stored = copies(history, [TOPIC])
    return tuple(
        f"{value} was recalled but is stored at {_offsets(stored[value])}"
        for value, outcome in _recalls(history).items()
        if Outcome.DONE in outcome and value in stored
    )


def timers_reordered(history: History) -> tuple[str, ...]:
    """Check the delivery order within each queue.

    Messages with the same delay level must appear in the order in which they were acknowledged.
    Messages with individual delivery times must appear in the order of those times. This rule
    applies only if the times are at least `ORDER_RESOLUTION_MS` apart and the delays are at most
    `ORDERED_DELAY_MAX_MS`.

    Only messages that were acknowledged before they were due are checked, because a message that is
    sent late is also delivered late.
    """
    acknowledged_ms = {
        attempts.value: attempts.at_ms
        for attempts in history.of(Tried)
        if attempts.topic == TOPIC and attempts.outcome is Outcome.DONE
    }
    stored = copies(history, [TOPIC])
    by_level: dict[tuple[str, int, int], list[Timed]] = defaultdict(list)
    for timed in history.of(Timed):
        delay_ms = timed.earliest_ms - acknowledged_ms.get(timed.value, timed.earliest_ms)
        exact = timed.exact and delay_ms <= ORDERED_DELAY_MAX_MS
        if delay_ms > 0 and timed.value in stored and (timed.level or exact):
            by_level[timed.broker, timed.queue_id, timed.level].append(timed)
    findings = []
    for same_level in by_level.values():
        if not same_level[0].level:
            same_level.sort(key=lambda timed: timed.earliest_ms)
        before: list[Timed] = []
        for timed in same_level:
            offset = stored[timed.value][0].offset
            earlier = [
                other
                for other in before
                if timed.level or timed.earliest_ms - other.earliest_ms >= ORDER_RESOLUTION_MS
            ]
            before.append(timed)
            last = max(earlier, key=lambda other: stored[other.value][0].offset, default=None)
            if last is not None and stored[last.value][0].offset > offset:
                findings.append(
                    f"{timed.value} was delivered before {last.value}, which was due first"
                )
    return tuple(findings)


def timers_idle(history: History) -> tuple[str, ...]:
    """Check that the run included delay levels, individual delivery times and recalls."""
    stored = copies(history, [TOPIC])
    delivered = [timed for timed in history.of(Timed) if timed.value in stored]
    recalled = any(recall.outcome is Outcome.DONE for recall in history.of(Recalled))
    kinds = {
        "message with a delay level was delivered": any(timed.level for timed in delivered),
        "message with a delivery time was delivered": any(not t.level for t in delivered),
        "recall was acknowledged": recalled,
    }
    return tuple(f"no {description}" for description, occurred in kinds.items() if not occurred)


def figures(history: History) -> str:
    """Return a summary line for the report."""
    stored = copies(history, [TOPIC])
    lateness_ms = [
        stored[timed.value][0].stored_ms - timed.earliest_ms
        for timed in history.of(Timed)
        if timed.value in stored
    ]
    recalls = _recalls(history)
    recalled = sum(1 for outcome in recalls.values() if Outcome.DONE in outcome)
    return (
        f"delayed: {len(lateness_ms)} delivered, at most {max(lateness_ms, default=0)} ms "
        f"late; {recalled} of "
        f"{len(recalls)} recalls succeeded"
    )


def _recalls(history: History) -> Mapping[str, list[Outcome]]:
    by_value: dict[str, list[Outcome]] = defaultdict(list)
    for recall in history.of(Recalled):
        by_value[recall.value].append(recall.outcome)
    return by_value


def _offsets(positions: list[Found]) -> str:
    return ", ".join(f"queue {found.queue_id} offset {found.offset}" for found in positions)


CHECKERS = (
    timers_lost,
    timers_repeated,
    timers_early,
    recalled_delivered,
    timers_reordered,
    timers_idle,
)
