"""Checkers for transactions.

A commit stores one message, a rollback stores none, and every half message is eventually resolved.

A producer makes one attempt to send each half message. It may send its decision more than once, and
may even reverse the decision. The first acknowledged decision is the one that takes effect.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from chaos.checkers.history import Checked, Ended, Found, History, Outcome
from chaos.checkers.positions import copies, outcomes

TOPIC: Final = "ChaosTransactions"
EXPIRED_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"


def committed_missing(history: History) -> tuple[str, ...]:
    """Check that every acknowledged commit stored its message."""
    stored = copies(history, [TOPIC])
    return tuple(
        f"{value} was committed but is not stored"
        for value in _decisions(history, commit=True, acknowledged=True)
        if value not in stored
    )


def committed_twice(history: History) -> tuple[str, ...]:
    """Check that each half message produces at most one committed or expired message."""
    return tuple(
        f"{value} is stored {len(positions)} times: {_describe_locations(positions)}"
        for value, positions in copies(history, [TOPIC, EXPIRED_TOPIC]).items()
        if len(positions) > 1
    )


def rolled_back_visible(history: History) -> tuple[str, ...]:
    """Check that every stored message was committed and was not rolled back."""
    stored = copies(history, [TOPIC])
    rolled_back = _decisions(history, commit=False, acknowledged=True)
    committed = _decisions(history, commit=True, acknowledged=False)
    return tuple(
        f"{value} was {'rolled back' if value in rolled_back else 'never committed'} but is stored"
        for value in stored
        if value in rolled_back or value not in committed
    )


def rolled_back_expired(history: History) -> tuple[str, ...]:
    """Check that a rolled-back transaction does not expire."""
    ended = _decisions(history, commit=False, acknowledged=True)
    return tuple(
        f"{value} expired although it was rolled back"
        for value in copies(history, [EXPIRED_TOPIC])
        if value in ended
    )


def ended_twice(history: History) -> tuple[str, ...]:
    """Check that a second, conflicting decision about a transaction is not acknowledged."""
    rolled_back = _decisions(history, commit=False, acknowledged=True)
    return tuple(
        f"{value} was committed and rolled back, and both were acknowledged"
        for value in _decisions(history, commit=True, acknowledged=True)
        if value in rolled_back
    )


def unresolved(history: History) -> tuple[str, ...]:
    """Check that every acknowledged half message is committed, rolled back or expired."""
    stored = copies(history, [TOPIC, EXPIRED_TOPIC])
    rolled_back = _decisions(history, commit=False, acknowledged=False)
    return tuple(
        f"the half message {value} was acknowledged but was neither committed nor expired"
        for value, attempts in outcomes(history, TOPIC).items()
        if Outcome.DONE in attempts and value not in stored and value not in rolled_back
    )


def checks_repeated(history: History) -> tuple[str, ...]:
    """Check that no two transaction checks of a message have the same number.

    The leader records each check before sending it. Checks may arrive out of order if the leader is
    paused between those two steps.
    """
    seen: set[tuple[str, int]] = set()
    findings = []
    for check in history.of(Checked):
        key = (check.value, check.number)
        if check.number < 1 or key in seen:
            findings.append(f"check {check.number} of {check.value} was received twice")
        seen.add(key)
    return tuple(findings)


def wrongly_checked(history: History, *, timeout_ms: int, checks_max: int) -> tuple[str, ...]:
    """Check that no transaction is checked too early or too often."""
    return tuple(
        f"check {check.number} of {check.value} arrived after {check.age_ms} ms; expected at "
        f"most {checks_max} checks, none before {timeout_ms} ms"
        for check in history.of(Checked)
        if check.number > checks_max or check.age_ms < timeout_ms
    )


def transactions_idle(history: History) -> tuple[str, ...]:
    """Check that the run included commits and rollbacks, with and without a transaction check."""
    done = {
        (ended.commit, ended.by_check)
        for ended in history.of(Ended)
        if ended.outcome is Outcome.DONE
    }
    kinds = {
        "commit was acknowledged": (True, False),
        "rollback was acknowledged": (False, False),
        "commit was sent in response to a check": (True, True),
        "rollback was sent in response to a check": (False, True),
    }
    return tuple(f"no {description}" for description, kind in kinds.items() if kind not in done)


def figures(history: History) -> str:
    """Return a summary line for the report."""
    checks = sum(1 for _ in history.of(Checked))
    by_check = len(
        {
            decision.value
            for decision in history.of(Ended)
            if decision.by_check and decision.outcome is Outcome.DONE
        }
    )
    return (
        f"transactions: {len(copies(history, [TOPIC]))} committed, "
        f"{len(_decisions(history, commit=False, acknowledged=True))} rolled back, "
        f"{len(copies(history, [EXPIRED_TOPIC]))} expired; {by_check} resolved by {checks} checks"
    )


def _decisions(
    history: History, *, commit: bool, acknowledged: bool
) -> Mapping[str, list[Outcome]]:
    """Return the outcomes of the commits, or of the rollbacks, for each value.

    If `acknowledged` is true, include only the decisions that were acknowledged.
    """
    by_value: dict[str, list[Outcome]] = defaultdict(list)
    for ended in history.of(Ended):
        if ended.commit is commit and (not acknowledged or ended.outcome is Outcome.DONE):
            by_value[ended.value].append(ended.outcome)
    return by_value


def _describe_locations(positions: list[Found]) -> str:
    return ", ".join(
        f"{found.topic} queue {found.queue_id} offset {found.offset}" for found in positions
    )


CHECKERS = (
    committed_missing,
    committed_twice,
    rolled_back_visible,
    rolled_back_expired,
    ended_twice,
    unresolved,
    checks_repeated,
    transactions_idle,
)
