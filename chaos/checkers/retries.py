"""Checkers for consumer retries.

Each send-back causes exactly one redelivery, and a message becomes a dead letter at most once.

If a send-back request gets no response, the consumer retries it. The number of copies must
therefore lie between the number of acknowledged attempts and the total number of attempts. Usually
these two numbers are equal.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from chaos.checkers.history import Found, History, Outcome, SentBack
from chaos.checkers.positions import copies, outcomes

TOPIC: Final = "ChaosRetries"
GROUP: Final = "chaos-retries"
RETRY_TOPIC: Final = f"%RETRY%{GROUP}"
DEAD_TOPIC: Final = f"%DLQ%{GROUP}"

# A send-back is identified by the value, the new retry count, and whether it creates a dead letter.
Step = tuple[str, int, bool]


def retries_lost(history: History) -> tuple[str, ...]:
    """Check that every acknowledged send-back put a copy in the retry or dead-letter topic."""
    stored = _copies_by_step(history)
    return tuple(
        f"{_describe_step(step)} {acknowledged_count} times, but is stored "
        f"{len(stored.get(step, ()))} times"
        for step, attempts in _send_backs(history).items()
        if len(stored.get(step, ())) < (acknowledged_count := attempts.count(Outcome.DONE))
    )


def retries_repeated(history: History) -> tuple[str, ...]:
    """Check that no send-back attempt created more than one copy of a message."""
    send_backs = _send_backs(history)
    return tuple(
        f"{_describe_step(step)} at most {count_max} times, but is stored {len(positions)} times"
        for step, positions in _copies_by_step(history).items()
        if len(positions) > (count_max := _count_not_refused(send_backs.get(step, [])))
    )


def retries_early(history: History) -> tuple[str, ...]:
    """Check that no message is redelivered before its retry delay has passed."""
    earliest: dict[Step, int] = {}
    for send_back in history.of(SentBack):
        step = _step_of(send_back)
        earliest[step] = min(send_back.earliest_ms, earliest.get(step, send_back.earliest_ms))
    return tuple(
        f"{_describe_step(step)}, and was redelivered {earliest[step] - found.stored_ms} ms "
        "too early"
        for step, positions in _copies_by_step(history).items()
        for found in positions
        if step in earliest and found.stored_ms < earliest[step]
    )


def originals_lost(history: History) -> tuple[str, ...]:
    """Check that each original message is stored once in its topic."""
    stored = copies(history, [TOPIC])
    return tuple(
        f"{value} was acknowledged and is stored {len(stored.get(value, ()))} times"
        for value, attempts in outcomes(history, TOPIC).items()
        if not attempts.count(Outcome.DONE)
        <= len(stored.get(value, ()))
        <= _count_not_refused(attempts)
    )


def retries_idle(history: History) -> tuple[str, ...]:
    """Check that the run included redeliveries, repeated redeliveries and dead letters."""
    steps = _copies_by_step(history)
    kinds = {
        "message was redelivered": any(not dead for _, _, dead in steps),
        "message was redelivered twice": any(times >= 2 and not dead for _, times, dead in steps),
        "message was rejected on its first delivery": any(
            times == 1 and dead for _, times, dead in steps
        ),
        "message exceeded its retry limit": any(times > 1 and dead for _, times, dead in steps),
    }
    return tuple(f"no {description}" for description, occurred in kinds.items() if not occurred)


def figures(history: History) -> str:
    """Return a summary line for the report."""
    unknown = sum(1 for send_back in history.of(SentBack) if send_back.outcome is Outcome.UNKNOWN)
    redelivered, dead = (
        sum(len(positions) for positions in copies(history, [topic]).values())
        for topic in (RETRY_TOPIC, DEAD_TOPIC)
    )
    return (
        f"retries: {redelivered} redelivered, {dead} dead letters; {unknown} requests got no "
        "response"
    )


def _send_backs(history: History) -> Mapping[Step, list[Outcome]]:
    steps: dict[Step, list[Outcome]] = defaultdict(list)
    for send_back in history.of(SentBack):
        steps[_step_of(send_back)].append(send_back.outcome)
    return steps


def _copies_by_step(history: History) -> Mapping[Step, list[Found]]:
    steps: dict[Step, list[Found]] = defaultdict(list)
    for positions in copies(history, [RETRY_TOPIC, DEAD_TOPIC]).values():
        for found in positions:
            steps[found.value, found.reconsume_times, found.topic == DEAD_TOPIC].append(found)
    return steps


def _count_not_refused(attempts: list[Outcome]) -> int:
    return sum(1 for outcome in attempts if outcome is not Outcome.REFUSED)


def _step_of(send_back: SentBack) -> Step:
    return send_back.value, send_back.times + 1, send_back.dead


def _describe_step(step: Step) -> str:
    value, times, dead = step
    return f"{value} was {'dead-lettered' if dead else 'sent back'} with retry count {times}"


CHECKERS = (
    retries_lost,
    retries_repeated,
    retries_early,
    originals_lost,
    retries_idle,
)
