"""What the clients and the operators of one run did and saw. Times are seconds since its start."""

from __future__ import annotations

import json
from enum import StrEnum
from math import inf
from typing import Any, Literal

from attrs import define, field

EPOCH_S = 1_750_000_000
"""The wall-clock time at the start of a run."""

PERIODIC_GROUP = "periodic-report"
"""The topic and the consumer group of the periodic job."""
PERIOD_S = 10
DEAD_LETTERS = "%DLQ%"


class Kind(StrEnum):
    PUSH = "push"
    ORDERED_PUSH = "ordered-push"
    BROADCAST = "broadcast"
    POP = "pop"
    ORDERED_POP = "ordered-pop"
    KEYED_POP = "keyed-pop"
    LITE = "lite"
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
        return self in (Kind.KEYED_POP, Kind.LITE, Kind.ORDERED_WORKER)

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
    broker: str = ""
    queue_id: int = -1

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
    joined_s: float = inf
    """When the call that subscribes it returned."""
    was_killed: bool = False

    def accepts(self, message: Message) -> bool:
        return not self.tags or message.tag in self.tags

    @property
    def shares_tags(self) -> bool:
        """Whether it leaves the messages with other tags for the group's other consumers."""
        return not (self.kind.pulls or self.kind.is_grpc or self.uses_sql)


@define(eq=False, kw_only=True)
class Run(Span):
    """One call of a handler."""

    consumer: Consumer
    message: str
    attempt: int
    outcome: Literal["ack", "retry", "reject", "release", "interrupted"] = "interrupted"
    retry_after_s: float = 0.0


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
    preview: Command | None = None
    """The dry run that directly preceded it."""

    @property
    def name(self) -> str:
        """The name without `admin`, such as `purgeQueue`, `import` or `site promote`."""
        first = self.words[0]
        if first in ("site", "machine"):
            return " ".join(self.words[:2])
        return self.words[1] if first == "admin" else first

    def option(self, flag: str) -> str:
        return self.words[self.words.index(flag) + 1] if flag in self.words else ""

    @property
    def succeeded(self) -> bool:
        return self.exit_code == 0 and "--dry-run" not in self.words

    @property
    def may_have_effect(self) -> bool:
        """False if it was refused. A command that first pauses or closes something is not."""
        is_refused = self.exit_code in (1, 2) and "--route-wait" not in self.words
        return not is_refused and "--dry-run" not in self.words

    # Any: the JSON document of any command.
    @property
    def result(self) -> Any:
        return json.loads(self.output)

    def __str__(self) -> str:
        return f"`dledger {' '.join(self.words)}` at {self.began_s:.1f} s"


@define(eq=False, kw_only=True)
class Fault(Span):
    """A fault of the network or of a machine."""

    kind: str
    brokers: frozenset[str] = frozenset()
    """The broker groups that have lost the writes since `loses_since_s`."""
    loses_since_s: float = inf


@define(eq=False)
class History:
    messages: dict[str, Message] = field(factory=dict)
    consumers: list[Consumer] = field(factory=list)
    runs: list[Run] = field(factory=list)
    commands: list[Command] = field(factory=list)
    faults: list[Fault] = field(factory=list)
    ending_s: float = inf
    """When the last step had been taken, and the faults were healed."""
    final_reports: list[Command] = field(factory=list)
    """The newest run of each command with which the ending inspects the cluster."""

    def is_disturbed(self, span: Span, *, after_s: float) -> bool:
        """Check whether a fault was active during a span, or at most `after_s` before it."""
        return any(fault.overlaps(span.began_s - after_s, span.ended_s) for fault in self.faults)

    def effect_until_s(self, command: Command) -> float:
        """Return until when a command may change something. One that succeeded has finished."""
        until_s = command.ended_s
        if command.exit_code != 0:
            until_s = max(until_s, command.late_until_s) + 1
            for fault in self.faults:
                if fault.overlaps(command.began_s, until_s):
                    until_s = max(until_s, fault.ended_s + 5)
        return until_s
