"""A breach of a rule, with the facts that an excuse may need."""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum

from attrs import evolve, frozen

from chaos.sim.search.model.deliveries import Delivery
from chaos.sim.search.model.history import Command, History, Message, Run


class Rule(StrEnum):
    LOSS = "loss"
    STALL = "stall"
    PHANTOM = "phantom"
    EARLY = "early"
    FILTER = "filter"
    DROPPED = "dropped"
    REPEAT = "repeat"
    EARLY_RETRY = "early retry"
    ATTEMPT = "attempt"
    DEATH = "death"
    ORDER = "order"
    OVERLAP = "overlap"
    SEND = "send"
    COUNT = "count"
    JOBS = "jobs"
    LEFTOVER = "leftover"
    DEAD_COUNT = "dead count"
    EMPTY = "empty"
    READY = "ready"
    QUEUES = "queues"
    RECOVERY = "recovery"


@frozen(kw_only=True)
class Case:
    rule: Rule
    text: str
    began_s: float
    ended_s: float
    """The cause lies between these times."""
    delivery: Delivery
    """If the case is about a command, this has only its topic and its consumer group."""
    other: Delivery | None = None
    runs: tuple[Run, ...] = ()
    command: Command | None = None
    broker: str = ""
    before: object = None

    def __str__(self) -> str:
        return f"{self.rule}: {self.text}"

    @classmethod
    def of(
        cls,
        rule: Rule,
        delivery: Delivery,
        text: str,
        began_s: float,
        ended_s: float,
        other: Delivery | None = None,
    ) -> Case:
        text = f"{delivery if delivery.group else delivery.message.name} {text}"
        return cls(
            rule=rule, text=text, began_s=began_s, ended_s=ended_s, delivery=delivery, other=other
        )

    @classmethod
    def about(
        cls, rule: Rule, history: History, command: Command, text: str, began_s: float | None = None
    ) -> Case:
        group, began_s = command.option("-g"), command.began_s if began_s is None else began_s
        message = Message(name="", topic=command.option("-t"), began_s=began_s)
        consumers = [consumer for consumer in history.consumers if consumer.group == group]
        return cls(
            rule=rule,
            text=text,
            began_s=began_s,
            ended_s=command.ended_s,
            delivery=Delivery(history, group, message, consumers, [], []),
            command=command,
        )

    def with_runs(self, *runs: Run) -> Case:
        return evolve(self, runs=runs)

    def with_change(self, broker: str, before: object) -> Case:
        return evolve(self, broker=broker, before=before)

    @property
    def history(self) -> History:
        return self.delivery.history

    @property
    def message(self) -> Message:
        return self.delivery.message

    def commands(self, *names: str, since_s: float | None = None) -> Iterator[Command]:
        """Yield the commands that may have taken effect in the case's period, or since a time."""
        since_s = self.began_s if since_s is None else since_s
        for command in self.delivery.commands(*names):
            if command.began_s <= self.ended_s and since_s <= self.history.effect_until_s(command):
                yield command

    def has_command(self, *names: str, since_s: float | None = None) -> bool:
        return any(self.commands(*names, since_s=since_s))

    def has_fault(self, *, before_s: float = 0.0) -> bool:
        """Check whether a fault was active in the case's period, or shortly before it."""
        return any(f.overlaps(self.began_s - before_s, self.ended_s) for f in self.history.faults)
