"""Checks batches, and the streams in which Apache's Java clients use one kind of message each."""

from collections import defaultdict
from typing import Final

from attrs import define, field

from chaos.checkers.history import History, Sent, Stored
from chaos.checkers.streams import NO_LIMIT, Stream, findings

BATCH_PRODUCER: Final = "batches"
BATCH_SIZE: Final = 4


def batches_torn(history: History) -> tuple[str, ...]:
    """Check that each batch is stored at consecutive offsets of one queue, or not at all.

    If the client repeats a batch in another broker group, each group's copy must be whole.
    """
    values = [sent.value for sent in history.of(Sent) if sent.producer == BATCH_PRODUCER]
    batch_of = {value: index // BATCH_SIZE for index, value in enumerate(values)}
    batches: dict[tuple[int, str], list[Stored]] = defaultdict(list)
    for stored in history.of(Stored):
        if stored.value in batch_of:
            batches[batch_of[stored.value], stored.broker].append(stored)
    if not batches:
        return ("no batch was stored",)
    return tuple(
        f"the batch that starts with {values[number * BATCH_SIZE]} is stored as "
        + ", ".join(f"{part.value} at {part.queue_id}/{part.offset}" for part in parts)
        for (number, _broker), parts in batches.items()
        if [(part.value, part.queue_id, part.offset) for part in parts]
        != [
            (values[number * BATCH_SIZE + index], parts[0].queue_id, parts[0].offset + index)
            for index in range(BATCH_SIZE)
        ]
    )


@define(kw_only=True)
class KindStream(Stream):
    """A stream whose messages can be withdrawn, delayed or dead-lettered.

    `acknowledged` has the messages that must be delivered. Times are those of the wall clock.
    """

    sent: set[str] = field(factory=set)
    """The keys of all sends, whatever their outcome."""
    withdrawn: set[str] = field(factory=set)
    """The messages that were rolled back or recalled."""
    due_s: dict[str, float] = field(factory=dict)
    failed_on_purpose: set[str] = field(factory=set)
    """The messages that the consumer failed at least once."""

    @property
    def name(self) -> str:
        return self.client


def kind_findings(stream: KindStream) -> list[str]:
    """Return the findings of every stream, and the deliveries that must not have occurred."""
    delivered = stream.delivered
    wrong = {
        "although they were never sent": [key for key in delivered if key not in stream.sent],
        "after a rollback or a recall": [key for key in delivered if key in stream.withdrawn],
        "early": [key for key, at_s in delivered.items() if at_s < stream.due_s.get(key, at_s)],
    }
    return findings(stream, (), NO_LIMIT) + [
        f"{stream.name}: {len(keys)} messages were delivered {how} (the first was {keys[0]})"
        for how, keys in wrong.items()
        if keys
    ]
