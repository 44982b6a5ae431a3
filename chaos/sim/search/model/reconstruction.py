"""Derives the deliveries from a history's sends, runs, ticks and lists of dead letters."""

import json
from collections.abc import Iterator
from datetime import datetime
from math import inf

from attrs import evolve

from chaos.sim.search.model.deliveries import Delivery, Letter
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    EPOCH_S,
    PERIODIC_GROUP,
    Consumer,
    History,
    Kind,
    Message,
)


def deliveries_in(history: History) -> list[Delivery]:
    """Return what each group has received, and every stored message that it reads."""
    letters = _letters(history)
    messages = [*history.messages.values(), *_ticks(history)]
    by_name = {message.name: message for message in messages}
    received = {run.message for run in history.runs}
    groups: dict[str, list[Consumer]] = {}
    for consumer in history.consumers:
        own = f"/{consumer.name}@{consumer.began_s:.0f}" * (consumer.kind is Kind.BROADCAST)
        groups.setdefault(consumer.group + own, []).append(consumer)
    deliveries = []
    for group, consumers in groups.items():
        runs = [run for run in history.runs if run.consumer in consumers]
        topics = sorted({topic for consumer in consumers for topic in consumer.topics})
        dead = [
            _as_dead_letter(by_name[name], topic, found)
            for topic in topics
            for name, found in letters.get(topic.partition(DEAD_LETTERS)[2], {}).items()
            if name in by_name
        ]
        for message in (*messages, *dead):
            readers = [consumer for consumer in consumers if message.topic in consumer.topics]
            own_runs = [
                run
                for run in runs
                if run.message == message.name and run.is_dead_letter == message.is_dead_letter
            ]
            is_stored = message.outcome == "stored" or message.name in received
            if own_runs or (is_stored and any(reader.accepts(message) for reader in readers)):
                own_letters = letters.get(group, {}).get(message.name, [])
                if message.topic == DEAD_LETTERS + group:
                    own_letters = []
                deliveries.append(Delivery(history, group, message, readers, own_runs, own_letters))
    return deliveries


def _as_dead_letter(message: Message, topic: str, letters: list[Letter]) -> Message:
    stored_s = letters[0].stored_s
    return evolve(
        message,
        topic=topic,
        key="",
        copies=len(letters),
        broker=letters[0].broker,
        began_s=stored_s,
        ended_s=stored_s,
        delay_s=0,
    )


def _letters(history: History) -> dict[str, dict[str, list[Letter]]]:
    """Return the dead letters that any list has shown, by consumer group and message."""
    seen: dict[str, dict[tuple[str, str, int, int], Letter]] = {}
    for command in history.commands:
        if command.name == "deadLetters" and command.succeeded:
            known = seen.setdefault(command.option("-g"), {})
            known.update({key: evolve(letter, is_listed=False) for key, letter in known.items()})
            for row in command.result:
                key = row["body"], row["brokerName"], row["offset"], row["storedTimestamp"]
                earlier_s = known[key].seen_dead_s if key in known else 0
                known[key] = Letter(
                    broker=row["brokerName"],
                    stored_s=row["storedTimestamp"] / 1000 - EPOCH_S,
                    seen_dead_s=earlier_s if row["resent"] else command.began_s,
                    is_resent=row["resent"],
                    is_listed=True,
                )
    letters: dict[str, dict[str, list[Letter]]] = {}
    for group, known in seen.items():
        for (body, *_), letter in sorted(known.items(), key=lambda item: item[1].stored_s):
            name = f"tick-{tick_time_s(body):.0f}" if body.startswith('"') else body
            letters.setdefault(group, {}).setdefault(name, []).append(letter)
    return letters


def tick_time_s(body: str) -> float:
    return datetime.fromisoformat(json.loads(body)).timestamp() - EPOCH_S


def _ticks(history: History) -> Iterator[Message]:
    """Yield a message for each tick since the periodic job first started, and each one that ran."""
    workers = [consumer for consumer in history.consumers if consumer.kind is Kind.PERIODIC]
    start_s = min((worker.joined_s for worker in workers), default=inf)
    times = {int(run.message[5:]) for run in history.runs if run.consumer in workers}
    end_s = max([int(history.ending_s), *times])
    times |= {s for s in range(0, end_s + 1, history.period_s) if s > start_s + 1}
    for at_s in sorted(times):
        yield Message(
            name=f"tick-{at_s}",
            topic=PERIODIC_GROUP,
            key="tick",
            outcome="stored",
            began_s=at_s,
            ended_s=at_s,
        )
