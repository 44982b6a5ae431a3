"""A breach of a rule, with the facts that an excuse may need."""

from collections.abc import Iterator
from enum import StrEnum

from attrs import evolve, frozen

from chaos.sim.search.model.deliveries import Delivery
from chaos.sim.search.model.history import (
    OPERATOR,
    PERIODIC_GROUP,
    RECOVERY_S,
    SETTLING_S,
    Command,
    Fault,
    History,
    Message,
    Run,
)


class Rule(StrEnum):
    LOSS = "loss"
    STALL = "stall"
    PHANTOM = "phantom"
    EARLY = "early"
    FILTER = "filter"
    DROPPED = "dropped"
    REPEAT = "repeat"
    REDELIVERY = "redelivery"
    """A repeat although a broker had confirmed the acknowledgement."""
    EARLY_RETRY = "early retry"
    ATTEMPT = "attempt"
    DEATH = "death"
    ORDER = "order"
    PASSED = "passed"
    """A message was overtaken and then not delivered, as one that the group has skipped."""
    OVERLAP = "overlap"
    SEND = "send"
    COPY = "copy"
    STORED_ORDER = "stored order"
    MOVE = "move"
    RESEND = "resend"
    COUNT = "count"
    JOBS = "jobs"
    LEFTOVER = "leftover"
    DEAD_COUNT = "dead count"
    EMPTY = "empty"
    READY = "ready"
    QUEUES = "queues"
    SETTINGS = "settings"
    CLOSURE = "closure"
    RETIREMENT = "retirement"
    REFUSAL = "refusal"
    MEMBERS = "members"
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
    after: object = None
    states: frozenset[str] = frozenset()
    """The states in which messages are left over."""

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

    def with_change(self, broker: str, before: object, after: object) -> Case:
        return evolve(self, broker=broker, before=before, after=after)

    @property
    def history(self) -> History:
        return self.delivery.history

    @property
    def message(self) -> Message:
        return self.delivery.message

    @property
    def has_moved_key(self) -> bool:
        """Whether its two messages may have been in different queues."""
        second = self.other or self.delivery
        one, other = self.message, second.message
        queues = {run.place.queue for run in (*self.delivery.runs, *second.runs)}
        if self.delivery.runs and second.runs and len(queues) == 1:
            return False
        return (
            any(m.delay_s or m.is_transaction or m.is_idempotent for m in (one, other))
            or len(self.delivery.brokers | second.brokers) > 1  # Ticks and copies have no receipt.
            or (one.broker, one.queue_id) != (other.broker, other.queue_id)
        )

    @property
    def skippable_s(self) -> float:
        """The earliest time at which the group can have skipped its message."""
        return max(self.began_s, self.delivery.unskipped_s(self.ended_s))

    @property
    def has_repeat(self) -> bool:
        """Whether one of its two messages was delivered again or has become a dead letter.

        A key continues only in these ways after its running message has lost its lease.
        """
        return any(len(d.runs) > 1 or d.letters for d in (self.delivery, self.other) if d)

    @property
    def is_of_another_copy(self) -> bool:
        """Whether its two runs received their message from different places."""
        return self.runs[0].place != self.runs[1].place

    @property
    def is_in_two_broker_groups(self) -> bool:
        return len(self.delivery.brokers) > 1 or self.before not in (None, self.broker)

    def commands(self, *names: str, since_s: float | None = None) -> Iterator[Command]:
        """Yield the commands that may have taken effect in the case's period, or since a time."""
        since_s = self.began_s if since_s is None else since_s
        return self.delivery.commands_between(since_s, self.ended_s, *names)

    def has_command(self, *names: str, since_s: float | None = None) -> bool:
        return any(self.commands(*names, since_s=since_s))

    def causes(self, *names: str, within_s: float = SETTLING_S) -> Iterator[Command]:
        """Yield the commands that may have caused a change of its broker group or member."""
        broker, _, node = self.broker.partition("/")
        for command in self.commands(*names, since_s=self.began_s - within_s):
            is_meant = command.option("-b") in ("", broker) and command.option("-m") in ("", node)
            if is_meant and command.began_s != self.began_s:  # That one showed the earlier value.
                yield command

    @property
    def routed_s(self) -> float:
        """The time of the oldest route with which its messages may have been sent."""
        sent_s = min(d.message.began_s for d in (self.delivery, self.other) if d)
        routed_s = sent_s - self.history.route_age_s
        # A fault can keep a change from the name servers, or them from a producer.
        faults = (f for f in self.history.faults if f.overlaps(routed_s - RECOVERY_S, sent_s))
        ages = (f.began_s - self.history.route_age_s for f in faults if not f.brokers)
        return min([routed_s, *ages])

    def faults(self, since_s: float | None = None) -> list[Fault]:
        """Return the disturbances of the case's period, or since a time, that concern it.

        A fault of another broker group or another client excuses nothing.
        """
        since_s = self.began_s if since_s is None else since_s
        brokers = self.delivery.brokers | (self.other.brokers if self.other else set())
        if self.message.topic == PERIODIC_GROUP:  # Its timers may be in another broker group.
            brokers = set()
        consumers = (consumer.name for consumer in self.delivery.consumers)
        clients = {"", self.message.producer, OPERATOR * bool(self.command), *consumers}
        return [
            fault
            for fault in self.history.disturbances()
            if fault.overlaps(since_s - RECOVERY_S, self.ended_s)
            and fault.client in clients
            and fault.disturbs(brokers)
        ]
