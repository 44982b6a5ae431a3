"""Checks that each acknowledged message is handled by each consumer group that is subscribed.

This is the promise "No silent skips" in docs/reference/guarantees.md, for every kind of message and
consumer. A group need not handle a message only if one of the following applies:

- It was sent before the group was known to be subscribed.
- An operator has since deleted the topic or the group, or has reset the group's offsets.
- It was acknowledged in a period whose writes its broker group has lost, unless a promoted site has
  stored it.
- It is in a ruined chunk, or waits behind one that has not been given up.
- Compaction may have superseded it, or its key always fails.
- No rule keeps it, and a broker has reported the loss. A report excuses only as many messages as it
  names, and only messages that were sent before it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final, Protocol

from chaos.checkers.delivery_events import (
    Action,
    Decided,
    Failing,
    GaveUp,
    Handled,
    Published,
    Reported,
    Ruined,
    Subscribed,
    WritesLost,
)
from chaos.checkers.history import History


class _Period(Protocol):
    @property
    def began_s(self) -> float: ...
    @property
    def ended_s(self) -> float: ...


def skipped(history: History) -> tuple[str, ...]:
    """Check that each group has successfully handled every message that it must handle."""
    handled = {(event.group, event.value) for event in history.of(Handled) if event.succeeded}
    findings = []
    for group, topic in _topics(history).items():
        missing = [
            message
            for message in _due(history, group, topic)
            if (group, message.value) not in handled
        ]
        kept_since_s = _kept_since_s(history, topic)
        kept = [message for message in missing if message.began_s >= kept_since_s]
        others = [message for message in missing if message.began_s < kept_since_s]
        reports = [report for report in history.of(Reported) if report.group == group]
        for messages, reason in (
            (kept, "a rule keeps them"),
            (_unreported(others, reports), "no loss was reported"),
        ):
            if messages:
                findings.append(
                    f"{group} has not handled {len(messages)} messages of {topic}, although "
                    f"{reason}; the first is {messages[0].value}, sent to queue "
                    f"{messages[0].queue_id} at {messages[0].began_s:.2f} s"
                )
    return tuple(findings)


def invented(history: History) -> tuple[str, ...]:
    """Check that consumers receive only messages that may have been stored in their topic."""
    stored = {
        (message.topic, message.value)
        for message in history.of(Published)
        if message.is_stored is not False
    }
    return tuple(
        f"{event.group} received {event.value}, which was refused, rolled back or never sent to "
        f"{event.topic}"
        for event in history.of(Handled)
        if (event.topic, event.value) not in stored
    )


def overtaken(history: History) -> tuple[str, ...]:
    """Check that an ordered group first handles each key's messages in the order of their sends.

    Order is checked across queues and broker groups, or within each queue once the topic's queues
    have changed.
    """
    ordered = {event.group: event.topic for event in history.of(Subscribed) if event.is_ordered}
    lost_until_s = max((loss.ended_s for loss in history.of(WritesLost)), default=0.0)
    fixed, findings = _in_fixed_queues(history), []
    for group, topic in ordered.items():
        since_s = max(lost_until_s, _ordered_since_s(history, group))
        due = {
            ("" if message.value in fixed else message.broker, message.value): message
            for message in _due(history, group, topic)
            if message.keeps_order and message.began_s > since_s
        }
        newest: dict[tuple[str, str, int | None], Published] = {}
        for event in history.of(Handled):
            # If a key can move, a retried send may leave a copy in another broker group.
            copy = "" if event.value in fixed else event.broker, event.value
            if event.group == group and event.succeeded and (message := due.pop(copy, None)):
                scopes = [(message.key, message.broker, message.queue_id)]
                scopes += [(message.key, "*", None)] if message.value in fixed else []
                others = [newest.setdefault(scope, message) for scope in scopes]
                if later := [other for other in others if message.ended_s < other.began_s]:
                    findings.append(f"{group} handled {later[0].value} before {message.value}")
                for scope, other in zip(scopes, others, strict=True):
                    if other.began_s < message.began_s:
                        newest[scope] = message
    return tuple(findings)


def moved(history: History) -> tuple[str, ...]:
    """Check that each key stays in one queue of one broker group, unless the queues change."""
    return tuple(
        f"{key} of {topic} is in "
        + " and in ".join(f"{broker}/{queue} ({value})" for (broker, queue), value in found.items())
        for (topic, key), found in _queues_of_keys(history).items()
        if len(found) > 1
    )


def _queues_of_keys(history: History) -> dict[tuple[str, str], dict[tuple[str, int], str]]:
    """Return the queues of each topic and key that must not move, with a value from each queue."""
    fixed = _in_fixed_queues(history)
    # Other consumers may receive a message from a retry queue.
    ordered = {event.group for event in history.of(Subscribed) if event.is_ordered}
    handled = (event for event in history.of(Handled) if event.group in ordered)
    events: list[Published | Handled] = [*fixed.values(), *handled]
    queues: dict[tuple[str, str], dict[tuple[str, int], str]] = defaultdict(dict)
    for event in events:
        if (message := fixed.get(event.value)) and event.broker and event.queue_id is not None:
            queues[event.topic, message.key].setdefault((event.broker, event.queue_id), event.value)
    return dict(queues)


def _in_fixed_queues(history: History) -> dict[str, Published]:
    """Return the messages whose keys must not move, by value.

    A loss that reaches back beyond a topic's first message may have undone the topic's creation.
    """
    lost_since_s = min((loss.began_s for loss in history.of(WritesLost)), default=inf)
    messages = [event for event in history.of(Published) if event.keeps_order and event.keeps_queue]
    topics = {message.topic for message in messages if message.began_s < lost_since_s}
    return {message.value: message for message in messages if message.topic in topics}


def count_due(history: History) -> int:
    """Return the number of deliveries that `skipped` demands, or demands a report for."""
    return sum(1 for pair in _topics(history).items() for _ in _due(history, *pair))


def _topics(history: History) -> dict[str, str]:
    return {event.group: event.topic for event in history.of(Subscribed)}


def _due(history: History, group: str, topic: str) -> Iterator[Published]:
    """Yield the messages that the group must handle unless retention deletes them."""
    losses, since_s = list(history.of(WritesLost)), _due_since_s(history, group, topic)
    failing = {event.key for event in history.of(Failing) if event.group == group}
    ruined = {value for chunk in history.of(Ruined) for value in chunk.values}
    waiting = set() if any(history.of(GaveUp)) else _ruined_queues(history, topic)
    messages = [message for message in history.of(Published) if message.topic == topic]
    superseded = _superseded(messages)
    for message in messages:
        if (
            message.is_stored
            and message.began_s >= since_s
            and not any(_may_include(loss, message) for loss in losses)
            and message.value not in ruined
            and (message.broker, message.queue_id) not in waiting
            and not (waiting and message.queue_id is None)
            and message.key not in failing
            and message.value not in superseded
        ):
            yield message


def _may_include(loss: WritesLost, message: Published) -> bool:
    if message.value in loss.survivors or message.broker not in ("", loss.broker):
        return False
    return message.began_s <= loss.ended_s if message.is_repeated else _overlap(message, loss)


def _due_since_s(history: History, group: str, topic: str) -> float:
    """Return the time since which the group is subscribed and no operator has interfered."""
    topic_deletions = _decisions(history, topic, Action.DELETE_TOPIC)
    subscribed_s = _in_effect_since_s(
        (event for event in history.of(Subscribed) if event.group == group),
        revoked_by=_decisions(history, group, Action.DELETE_GROUP),
        doubtful_in=[*history.of(WritesLost), *topic_deletions],
    )
    skips = [*topic_deletions, *_decisions(history, group, Action.RESET_OFFSETS)]
    return max([subscribed_s, *(decision.ended_s for decision in skips)])


def _kept_since_s(history: History, topic: str) -> float:
    return _in_effect_since_s(
        _decisions(history, topic, Action.KEEP),
        revoked_by=_decisions(history, topic, Action.LIMIT, Action.DELETE_TOPIC),
        doubtful_in=list(history.of(WritesLost)),
    )


def _ordered_since_s(history: History, group: str) -> float:
    """Return the time since which the group has the definition that its order needs, if any."""
    if not (definitions := _decisions(history, group, Action.ORDER_GROUP)):
        return -inf
    return _in_effect_since_s(definitions, revoked_by=(), doubtful_in=list(history.of(WritesLost)))


def _in_effect_since_s(
    proofs: Iterable[_Period], *, revoked_by: Sequence[_Period], doubtful_in: Sequence[_Period]
) -> float:
    """Return the end of the first proof that follows all revocations and is not in doubt."""
    revoked_s = max((period.ended_s for period in revoked_by), default=-inf)
    return min(
        (
            proof.ended_s
            for proof in proofs
            if proof.began_s >= revoked_s
            and not any(_overlap(proof, period) for period in doubtful_in)
        ),
        default=inf,
    )


def _decisions(history: History, name: str, *actions: Action) -> list[Decided]:
    return [
        event for event in history.of(Decided) if event.name == name and event.action in actions
    ]


def _overlap(first: _Period, second: _Period) -> bool:
    return first.began_s <= second.ended_s and second.began_s <= first.ended_s


def _ruined_queues(history: History, topic: str) -> set[tuple[str, int]]:
    chunks = (chunk for chunk in history.of(Ruined) if chunk.topic == topic)
    return {(chunk.broker, queue_id) for chunk in chunks for queue_id in chunk.queue_ids}


def _superseded(messages: Sequence[Published]) -> set[str]:
    """Return the values that a newer message with the same key may have replaced."""
    by_key = defaultdict(list)
    for message in messages:
        if message.supersedes and message.is_stored is not False:
            by_key[message.key].append(message)
    return {
        message.value
        for same_key in by_key.values()
        for message in same_key
        for other in same_key
        # A message with an unknown outcome, a delay or a transaction may be stored at any time.
        if other is not message
        and (other.ended_s >= message.began_s or not (other.is_stored and other.keeps_order))
    }


def _unreported(missing: Sequence[Published], reports: Sequence[Reported]) -> list[Published]:
    """Let each report excuse the newest messages that precede it, and return the others."""
    remaining = sorted(missing, key=lambda message: message.began_s)
    for report in sorted(reports, key=lambda report: report.at_s):
        end = sum(message.began_s <= report.at_s for message in remaining)
        del remaining[max(0, end - report.count) : end]
    return remaining


CHECKERS: Final = (invented, overtaken, moved, skipped)
