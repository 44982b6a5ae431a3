"""Checks the journal that worker processes write while they handle messages.

All processes append to one file, so the journal's order is the order in which things happened. A
value has the form `key-number`, and the numbers of a key increase in the order of the sends.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from attrs import frozen


@frozen(kw_only=True)
class Step:
    """A handler started or finished its work on a message."""

    handler: str
    pid: int
    value: str
    is_finish: bool


@frozen(kw_only=True)
class DeadLetter:
    """A message in the dead-letter topic of a handler's consumer group."""

    handler: str
    value: str
    reason: str


def unhandled(journal: Sequence[Step], handler: str, acknowledged: Collection[str]) -> list[str]:
    """Check that the handler finished every acknowledged message at least once."""
    finished = {step.value for step in journal if step.handler == handler and step.is_finish}
    return [
        f"unhandled: {value} was acknowledged, but {handler} never finished it"
        for value in sorted(acknowledged)
        if value not in finished
    ]


def overtaken(journal: Sequence[Step], handler: str, acknowledged: Collection[str]) -> list[str]:
    """Check that no message was started before the previous one of its key had been finished.

    Repeats are allowed, because a killed process may not have sent its last acknowledgements.
    """
    previous: dict[str, str] = {}
    latest_of_key: dict[str, str] = {}
    for value in sorted(acknowledged):
        key = value.rpartition("-")[0]
        if key in latest_of_key:
            previous[value] = latest_of_key[key]
        latest_of_key[key] = value
    finished, findings = set(), []
    for step in journal:
        if step.handler != handler:
            continue
        if step.is_finish:
            finished.add(step.value)
        elif (earlier := previous.get(step.value)) and earlier not in finished:
            findings.append(f"overtaken: {handler} started {step.value} before finishing {earlier}")
    return findings


def abandoned(journal: Sequence[Step], graceful_pids: Collection[int]) -> list[str]:
    """Check that the processes that stopped gracefully finished everything that they started."""
    in_progress: dict[tuple[int, str, str], int] = {}
    for step in journal:
        if step.pid in graceful_pids:
            key = step.pid, step.handler, step.value
            in_progress[key] = in_progress.get(key, 0) + (-1 if step.is_finish else 1)
    return [
        f"abandoned: process {pid} received SIGTERM, and {handler} did not finish {value}"
        for (pid, handler, value), count in in_progress.items()
        if count
    ]


def repeated(journal: Sequence[Step], handler: str) -> list[str]:
    """Check that a handler whose processes all survived started each message only once."""
    starts = Counter(s.value for s in journal if s.handler == handler and not s.is_finish)
    return [
        f"repeated: {handler} started {value} {count} times"
        for value, count in starts.items()
        if count > 1
    ]


def misjudged(letters: Iterable[DeadLetter], poison: Mapping[tuple[str, str], str]) -> list[str]:
    """Check that each poison message, and no other, became a dead letter.

    `poison` maps a handler and a value to a text that the reason must contain. A dead letter
    may be repeated, because a worker can die before it acknowledges the original.
    """
    findings, missing = [], dict(poison)
    for letter in letters:
        expected = poison.get((letter.handler, letter.value))
        missing.pop((letter.handler, letter.value), None)
        subject = f"misjudged: {letter.value} became a dead letter of {letter.handler}"
        if expected is None:
            findings.append(f"{subject} although it is good")
        elif expected not in letter.reason:
            findings.append(f"{subject} with the reason {letter.reason!r} (expected {expected!r})")
    return findings + [
        f"misjudged: {value} never became a dead letter of {handler}" for handler, value in missing
    ]
