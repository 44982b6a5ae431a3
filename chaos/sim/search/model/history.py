"""What the clients and the operators of one run did and saw. Times are seconds since its start."""

import json
import re
from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import cached_property
from math import inf
from typing import Any, Literal

from attrs import define, field, frozen

EPOCH_S = 1_750_000_000
"""The wall-clock time at the start of a run."""

PERIODIC_GROUP = "periodic-report"
"""The topic and the consumer group of the periodic job."""
PERIOD_S = 10
RARE_PERIOD_S = 40
"""The period in stories whose brokers forget an idempotency key in half of that time."""
DEAD_LETTERS = "%DLQ%"
LITE_TOPIC = "Sessions"
"""The parent topic of the lite topics, which are named after the keys."""
LITE_GROUP = "gateway"
NEW_PRODUCER = "newcomer"
"""It starts after the last command, so its routes are current."""
OPERATOR = "operator"
SETTLING_S = 0.5
"""The time in which a change reaches the name servers."""
SET_UP_S = 2.4
"""Until this time, commands only create the topics."""
RECOVERY_S = 8.0
"""The time after a fault in which servers start, elect a leader and are found by their clients."""
HEARTBEAT_S = 30.0
"""A running consumer registers with its leaders at least this often."""
MOVE_S = 40.0
"""How long a move of a member or a leader may continue after its command."""

VERSIONED_REQUESTS = {
    "wipeWritePerm": ("-b", 205),
    "addWritePerm": ("-b", 327),
    "updateTopic": ("-t", 17),
    "updateTopicPerm": ("-t", 17),
    "deleteTopic": ("-t", 215),
    "updateSubGroup": ("-g", 200),
    "deleteSubGroup": ("-g", 207),
}
"""By command, the option that names its subject, and the code of its request with a version."""
DELETE_ROUTE = 216

MEMBER_COMMANDS = (
    *("transferLeader", "addMember", "removeMember", "replaceMember"),
    *("machine add", "machine remove", "machine replace", "machine balance", "machine cancel"),
    *("site switch", "site promote", "site rejoin"),
)
QUEUE_COMMANDS = (
    *("updateTopic", "updateTopicPerm", "deleteTopic", "resizeTopic", "spreadTopics", "import"),
    *("wipeWritePerm", "addWritePerm", "retireBrokerGroup", "removeBrokerGroup"),
)
REPLAY_COMMANDS = ("resetOffsetByTime", "cloneGroupOffset", "deleteSubGroup", "unsubscribeGroup")


class Kind(StrEnum):
    PUSH = "push"
    ORDERED_PUSH = "ordered-push"
    BROADCAST = "broadcast"
    POP = "pop"
    ORDERED_POP = "ordered-pop"
    KEYED_POP = "keyed-pop"
    LITE = "lite"
    EXCLUSIVE = "exclusive-lite"
    GRPC = "grpc"
    ORDERED_GRPC = "ordered-grpc"
    WORKER = "worker"
    ORDERED_WORKER = "ordered-worker"
    PERIODIC = "periodic"

    @property
    def is_ordered(self) -> bool:
        return self not in (Kind.PUSH, Kind.BROADCAST, Kind.POP, Kind.GRPC, Kind.WORKER)

    @property
    def separates_keys(self) -> bool:
        """Whether a failing message blocks only its own key, and not its whole queue."""
        return self.is_lite or self in (Kind.KEYED_POP, Kind.ORDERED_WORKER)

    @property
    def is_lite(self) -> bool:
        return self in (Kind.LITE, Kind.EXCLUSIVE)

    @property
    def is_python_pop(self) -> bool:
        return not (self.pulls or self.is_grpc)

    @property
    def pulls(self) -> bool:
        return self in (Kind.PUSH, Kind.ORDERED_PUSH, Kind.BROADCAST)

    @property
    def is_grpc(self) -> bool:
        return self in (Kind.GRPC, Kind.ORDERED_GRPC)

    @property
    def is_worker(self) -> bool:
        return self in (Kind.WORKER, Kind.ORDERED_WORKER, Kind.PERIODIC)


@define(eq=False, kw_only=True)
class Span:
    began_s: float
    ended_s: float = inf

    def overlaps(self, began_s: float, ended_s: float) -> bool:
        return self.began_s <= ended_s and began_s <= self.ended_s


@define(eq=False, kw_only=True)
class Message(Span):
    """A message, and the call that sent it. Its body is its name."""

    name: str
    topic: str
    producer: str = ""
    key: str = ""
    tag: str = ""
    delay_s: float = 0.0
    is_transaction: bool = False
    is_idempotent: bool = False
    """Whether it was sent twice with one idempotency key."""
    outcome: Literal["stored", "refused", "unknown", "rolled back"] = "unknown"
    recall: Literal["", "succeeded", "unknown"] = ""
    copies: int = 1
    """How often a dead-letter topic has it."""
    broker: str = ""
    queue_id: int = -1

    @property
    def is_dead_letter(self) -> bool:
        return self.topic.startswith(DEAD_LETTERS)

    @property
    def has_known_queue(self) -> bool:
        """Whether its receipt names the queue from which consumers receive it."""
        is_moved = self.delay_s or self.is_transaction or self.is_dead_letter
        return self.queue_id >= 0 and not is_moved

    @property
    def is_withdrawn(self) -> bool:
        return self.outcome in ("refused", "rolled back") or self.recall == "succeeded"

    def is_like(self, other: Message) -> bool:
        """Check whether it has the same queue, key and tag as another message."""
        fields = "topic", "broker", "queue_id", "key", "tag"
        return all(getattr(self, name) == getattr(other, name) for name in fields)

    def precedes(self, other: Message) -> bool:
        """Check whether the manual promises that it is stored before another message."""
        is_concurrent = self.producer == other.producer and other.outcome == "stored"
        is_concurrent &= not self.is_idempotent  # Its first call may have failed.
        return (
            (self.topic, self.key, self.outcome) == (other.topic, other.key or None, "stored")
            and not any(m.delay_s or m.is_transaction for m in (self, other))
            and (self.began_s if is_concurrent else self.ended_s) < other.began_s
        )

    @property
    def due_s(self) -> float:
        """The earliest time at which a consumer may receive it."""
        return self.began_s + self.delay_s


@define(eq=False, kw_only=True)
class Consumer(Span):
    """A process with one consumer."""

    name: str
    group: str
    kind: Kind
    topics: tuple[str, ...]
    tags: frozenset[str]
    """If there are none, the consumer accepts every message."""
    uses_sql: bool
    attempts: int
    """The consumer's own limit, or 0."""
    lease_s: float
    starts_last: bool = False
    is_fair: bool = False
    joined_s: float = inf
    """When the call that subscribes it returned."""
    stopping_s: float = inf
    was_killed: bool = False

    def accepts(self, message: Message) -> bool:
        return not self.tags or message.tag in self.tags

    @property
    def shares_tags(self) -> bool:
        """Whether it leaves the messages with other tags for the group's other consumers."""
        return self.kind.is_python_pop and not self.uses_sql


@frozen(kw_only=True)
class Place:
    """Identifies one stored copy of a message."""

    queue: str
    offset: int
    stored_ms: int
    """This distinguishes a popped retry, which is shown with its original queue."""


@define(eq=False, kw_only=True)
class Run(Span):
    """One call of a handler."""

    consumer: Consumer
    message: str
    is_dead_letter: bool
    """Whether the consumer received it from a dead-letter topic."""
    broker: str
    attempt: int
    message_id: str = ""
    outcome: Literal["ack", "retry", "reject", "release", "interrupted"] = "interrupted"
    retry_after_s: float = 0.0
    place: Place
    """Where the message was delivered from."""
    confirmed_s: float = inf
    """When a broker had confirmed the acknowledgement, or a commit of a later offset."""

    @property
    def is_confirmed(self) -> bool:
        return self.confirmed_s < inf

    def is_from_the_first_copy(self, message: Message) -> bool:
        """Check that it was not a redelivery, and that no broker had stored its message again."""
        stored_s = self.place.stored_ms / 1000 - EPOCH_S
        return self.attempt == 1 and message.overlaps(stored_s - 0.01, stored_s + 0.01)


@define(eq=False, kw_only=True)
class Command(Span):
    """One `dledger` command."""

    words: tuple[str, ...]
    job: str = ""
    """The name of the message whose job id the command was given."""
    exit_code: int | None = None
    """This is None if the command was killed."""
    output: str = ""
    warnings: str = ""
    late_until_s: float = 0.0
    """When its delayed request arrived, if it had one."""
    late_code: int = 0
    """The code of that request."""
    preview: Command | None = None
    """The dry run that directly preceded it."""

    @cached_property
    def name(self) -> str:
        """The name without `admin`, such as `purgeQueue`, `import` or `site promote`."""
        first = self.words[0]
        if first in ("site", "machine"):
            return " ".join(self.words[:2])
        return self.words[1] if first == "admin" else first

    @property
    def is_observation(self) -> bool:
        """Whether it is one of the queries that every story repeats for the model."""
        return self.name in ("topicRoute", "getConsumerConfig", "clusterList", "printMsg")

    @property
    def is_query(self) -> bool:
        names = (
            "consumerProgress",
            "deadLetters",
            "jobs",
            "locateMessage",
            "health",
            "site status",
        )
        return self.is_observation or self.name in names or "--dry-run" in self.words

    def option(self, flag: str) -> str:
        return self.words[self.words.index(flag) + 1] if flag in self.words else ""

    @property
    def time_s(self) -> float:
        """The time to which it resets offsets. Any form but milliseconds counts as the start."""
        return int(text) / 1000 - EPOCH_S if (text := self.option("-s")).isdigit() else -inf

    @property
    def succeeded(self) -> bool:
        return self.exit_code == 0 and "--dry-run" not in self.words

    @property
    def lacks_force(self) -> bool:
        """Whether it changed nothing because it would have cost unfinished work."""
        return self.exit_code == 1 and "to accept this, run the command again" in self.warnings

    def may_cost(self, message: Message) -> bool:
        """Check whether it was forced, or may have counted the work before a message arrived."""
        is_counted = message.outcome == "stored" and message.ended_s < self.began_s
        return "--force" in self.words or not is_counted

    @property
    def may_have_effect(self) -> bool:
        """False if it was refused. A command that first pauses or closes something is not."""
        is_refused = self.exit_code in (1, 2) and "--route-wait" not in self.words
        is_refused &= not (self.words[0] == "site" and self.output.count("brokerName") > 1)
        is_refused &= not re.search("may have been applied|repaired [1-9]", self.warnings)
        is_refused &= "was not stored" not in self.warnings  # Other dead letters were resent.
        is_refused &= '"promoted": true' not in self.output  # It also exits with 1 after a split.
        is_refused &= self.name != "deleteTopic"  # It still removes a stale route.
        return not (is_refused or self.lacks_force) and "--dry-run" not in self.words

    # Any: the JSON document of any command.
    @cached_property
    def result(self) -> Any:
        return json.loads(self.output)

    def __str__(self) -> str:
        return f"`dledger {' '.join(self.words)}` at {self.began_s:.1f} s"


@define(eq=False, kw_only=True)
class Fault(Span):
    """A fault of the network or of a machine."""

    kind: str
    brokers: frozenset[str] = frozenset()
    """The broker groups that it disturbs. If there are none, it disturbs all."""
    client: str = ""
    """If this is set, it disturbs no other client."""
    loses_since_s: float = inf
    """The writes since this time may be lost."""

    @property
    def recovered_s(self) -> float:
        return self.ended_s + RECOVERY_S

    def loses(self, write: Span, brokers: set[str]) -> bool:
        """Check whether it may have undone a write to one of these broker groups."""
        is_loss = self.loses_since_s < inf and self.disturbs(brokers)
        return is_loss and write.overlaps(self.loses_since_s - 1, self.ended_s)

    def disturbs(self, brokers: set[str]) -> bool:
        """Check whether it affects one of these broker groups. An empty set stands for all."""
        return not (self.brokers and brokers and self.brokers.isdisjoint(brokers))


Period = tuple[float, float]


def calm_periods(since_s: float, until_s: float, faults: Sequence[Fault]) -> Iterator[Period]:
    """Yield the parts of a period without a fault or the recovery from one."""
    for fault in sorted(faults, key=lambda fault: fault.began_s):
        if since_s < min(fault.began_s, until_s):
            yield since_s, min(fault.began_s, until_s)
        since_s = max(since_s, fault.recovered_s)
    if since_s < until_s:
        yield since_s, until_s


@define(eq=False)
class History:
    is_trimmed: bool
    route_age_s: float
    """How long a client may use a route that has changed."""
    period_s: int
    """The time between two ticks of the periodic job."""
    messages: dict[str, Message] = field(factory=dict)
    consumers: list[Consumer] = field(factory=list)
    runs: list[Run] = field(factory=list)
    commands: list[Command] = field(factory=list)
    faults: list[Fault] = field(factory=list)
    ending_s: float = inf
    """When the last step had been taken, and the faults were healed."""
    calm_s: float = inf
    """When the consumers had first finished all their work after that."""
    final_reports: list[Command] = field(factory=list)
    """The newest run of each command with which the ending inspects the cluster."""

    def leaves_s(self, consumer: Consumer) -> float:
        """Return when a consumer starts to stop, or may be evicted."""
        rivals = (
            other.began_s
            for other in self.consumers
            if other.kind is consumer.kind is Kind.EXCLUSIVE
            and other is not consumer
            and other.joined_s > consumer.began_s
        )
        return min(consumer.stopping_s, consumer.ended_s, *rivals)

    def subscribed_s(self, consumer: Consumer, topic: str) -> float:
        """Return when a consumer had surely reached a broker, which needs an existing topic."""
        sends = [m for m in self.messages.values() if m.topic == topic and m.broker]
        times = [
            run.began_s
            for run in self.runs
            if run.consumer is consumer and run.place.queue.startswith(f"{topic}@")
        ]
        routes = [
            c
            for c in self.results("topicRoute", "updateTopic")
            if c.succeeded and c.option("-t") == topic
        ]
        deletions = (c for c in self.commands if (c.name, c.option("-t")) == ("deleteTopic", topic))
        deleted_s = max((c.ended_s for c in deletions if c.began_s < consumer.joined_s), default=0)
        creations = (span for span in (*sends, *routes) if span.began_s > deleted_s)
        created_s = min((span.ended_s for span in creations), default=inf)
        is_cut_off = any(
            fault.overlaps(consumer.began_s - 3, consumer.joined_s)
            and fault.client in ("", consumer.name)
            and not (fault.kind.startswith("kill") and fault.kind.endswith("majority"))
            for fault in self.faults
        )
        # A gRPC consumer has joined when it has received from one of its topics.
        has_joined_all = not consumer.kind.is_grpc or len(consumer.topics) == 1
        # Without its topic, a Python consumer registers with the brokers that could create it.
        can_reach = created_s < consumer.began_s or not (
            consumer.kind.is_grpc or consumer.kind.is_lite or deleted_s
        )
        if can_reach and has_joined_all and not is_cut_off:
            times.append(consumer.joined_s)
        if not any(self.commands_between(created_s, inf, "deleteTopic")):
            since_s, until_s = max(created_s, consumer.joined_s), self.leaves_s(consumer)
            times += [
                began_s + self.route_age_s
                for began_s, ended_s in calm_periods(since_s, until_s, self.faults)
                if began_s + self.route_age_s < ended_s and not consumer.kind.is_grpc
            ]
        losses = [fault for fault in self.disturbances() if fault.loses_since_s < inf]
        kept = (s for s in times if not any(f.loses_since_s - 1 <= s <= f.ended_s for f in losses))
        return min(kept, default=inf)

    def has_kept(self, topic: str) -> bool:
        """Check whether a broker group has had a topic since before the first fault."""
        first_fault_s = min((fault.began_s for fault in self.faults), default=inf)
        return not any(self.commands_between(0, inf, "deleteTopic")) and any(
            message.topic == topic
            and message.broker
            and message.ended_s < first_fault_s
            and not any(fault.loses(message, {message.broker}) for fault in self.disturbances())
            for message in self.messages.values()
        )

    def results(self, *names: str) -> list[Command]:
        return [c for c in self.commands if c.name in names and c.exit_code == 0]

    def commands_between(self, since_s: float, until_s: float, *names: str) -> Iterator[Command]:
        """Yield those of these commands that may have taken effect in a period."""
        for command in self.commands:
            is_candidate = command.name in names and command.began_s <= until_s
            if is_candidate and command.may_have_effect and since_s <= self.effect_until_s(command):
                yield command

    def disturbances(self) -> Iterator[Fault]:
        """Yield the faults, and the commands that change leaders."""
        yield from self.faults
        for command in self.commands:
            if command.name not in MEMBER_COMMANDS or not command.may_have_effect:
                continue
            fault = Fault(
                kind=command.name,
                brokers=frozenset(command.option("-b").split()),
                began_s=command.began_s,
                ended_s=self.effect_until_s(command) + MOVE_S * (command.words[0] == "machine"),
            )
            if command.name == "site promote":  # The other site may serve until the faults end.
                spans = [
                    f
                    for f in (*self.faults, fault)
                    if f.overlaps(fault.began_s - 10, fault.ended_s)
                ]
                fault.loses_since_s = min(span.began_s for span in spans)
                fault.ended_s = max(span.ended_s for span in spans) + self.route_age_s
            yield fault

    def completed_s(self, command: Command) -> float:
        """Return when a command had surely taken effect.

        A deletion that missed a broker group has done so if the topic could be created again in
        one that it reached.
        """
        if command.succeeded:
            return command.ended_s
        if (command.name, command.exit_code) != ("deleteTopic", 3) or not command.output:
            return inf
        creations = (
            later.ended_s
            for later in self.commands
            if (later.name, later.option("-t")) == ("updateTopic", command.option("-t"))
            and later.began_s > command.ended_s
            and later.may_have_effect
            and later.output
            and later.result["created"]
            and set(command.result["brokers"]) & set(later.result["brokers"])
        )
        return min(creations, default=inf)

    def effect_until_s(self, command: Command) -> float:
        """Return until when a command may change something. One that succeeded has finished."""
        until_s = command.ended_s
        # A name server that does not respond causes only a warning, and may drop the route later.
        if command.exit_code != 0 or command.late_code == DELETE_ROUTE:
            until_s = max(until_s, min(command.late_until_s, self._overruled_s(command))) + 1
            for fault in self.faults:
                if fault.client in ("", OPERATOR) and fault.overlaps(command.began_s, until_s):
                    until_s = max(until_s, fault.ended_s + 5)
        return until_s

    def _overruled_s(self, command: Command) -> float:
        """Return when a later command had changed the version that a delayed request carries.

        A loss of writes can bring that version back.
        """
        flag, code = VERSIONED_REQUESTS.get(command.name, ("", None))
        if command.late_code != code or any(fault.loses_since_s < inf for fault in self.faults):
            return inf
        ends = (
            later.ended_s
            for later in self.commands
            if later.name in VERSIONED_REQUESTS
            and VERSIONED_REQUESTS[later.name][0] == flag
            and later.option(flag) == command.option(flag)
            and later.option("-b") in ("", command.option("-b"))
            and later.began_s >= command.ended_s
            and later.succeeded
        )
        return min(ends, default=inf)
