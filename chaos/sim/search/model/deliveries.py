"""For each consumer group and message: whether it is owed, running, waiting, dead or done."""

from collections.abc import Iterator
from enum import Enum, auto
from functools import cached_property
from itertools import groupby, pairwise
from math import inf

from attrs import define, frozen

from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    HEARTBEAT_S,
    QUEUE_COMMANDS,
    REPLAY_COMMANDS,
    SET_UP_S,
    Command,
    Consumer,
    History,
    Kind,
    Message,
    Run,
)

GROUP_ATTEMPTS = 17
"""What a consumer group allows until an operator changes it."""


class State(Enum):
    OWED = auto()
    RUNNING = auto()
    WAITING = auto()
    DEAD = auto()
    DONE = auto()


@frozen
class Letter:
    """A dead letter, as the last list that had it showed it."""

    broker: str
    stored_s: float
    seen_dead_s: float
    """When a list last showed it as not resent."""
    is_resent: bool
    is_listed: bool
    """Whether the newest list still has it."""


@define(eq=False, slots=False)
class Delivery:
    """One message for one consumer group. Each broadcasting consumer counts as a group."""

    history: History
    group: str
    message: Message
    consumers: list[Consumer]
    """Those that have subscribed to the message's topic."""
    runs: list[Run]
    letters: list[Letter]

    def __str__(self) -> str:
        return f"{self.message.name} for {self.group}"

    def commands(self, *names: str) -> Iterator[Command]:
        """Yield those of these commands that name no other topic and no other group."""
        return self.commands_between(0, inf, *names)

    def commands_between(self, since_s: float, until_s: float, *names: str) -> Iterator[Command]:
        """Yield those of its `commands` that may have taken effect in a period."""
        for command in self.history.commands_between(since_s, until_s, *names):
            topic, group = command.option("-t"), command.option("-g") or command.option("-d")
            if topic in ("", self.message.topic) and group in ("", self.group.partition("/")[0]):
                yield command

    def departures(self, *, since_s: float, until_s: float) -> list[Command]:
        """Return the commands that removed its group, or the group whose dead letter it is."""
        names = "unsubscribeGroup", "deleteSubGroup"
        commands = list(self.commands_between(since_s, until_s, *names))
        if self.message.is_dead_letter:
            source = self.message.topic.removeprefix(DEAD_LETTERS)
            all_commands = self.history.commands_between(since_s, until_s, *names)
            commands += [command for command in all_commands if command.option("-g") == source]
        return commands

    def returned_s(self, departure: Command) -> float:
        """Return when the group had surely subscribed again after one of its `departures`."""
        history, left_s = self.history, self.history.effect_until_s(departure)
        times = [
            history.subscribed_s(consumer, self.message.topic)
            for consumer in self.consumers
            if consumer.began_s > left_s
        ]
        # A consumer that kept running subscribes with its next heartbeat.
        faults = (f for f in history.faults if f.overlaps(left_s, left_s + HEARTBEAT_S))
        heard_s = max([left_s, *(fault.recovered_s for fault in faults)]) + HEARTBEAT_S
        if any(c.joined_s < left_s < heard_s < history.leaves_s(c) for c in self.consumers):
            times.append(heard_s)
        return min(times, default=inf)

    @cached_property
    def precedes_a_return(self) -> bool:
        """Whether it was sent before its group, which an operator had removed, subscribed again."""
        departures = self.departures(since_s=0, until_s=inf)
        return any(self.message.began_s < self.returned_s(command) for command in departures)

    @cached_property
    def has_earlier_reader(self) -> bool:
        """Whether another group may have finished it before this group subscribed."""
        return any(
            self.message.topic in consumer.topics and consumer.began_s < self.joined_s
            for consumer in self.history.consumers
            if consumer not in self.consumers
        )

    @cached_property
    def has_lost_its_queue(self) -> bool:
        """Whether the routes have shown that consumers may have stopped reading its queue."""
        message = self.message
        routes = [r for r in self.history.results("topicRoute") if r.option("-t") == message.topic]
        if not routes:  # The operator looks only at the topics of producers.
            changes = self.commands_between(SET_UP_S, inf, *QUEUE_COMMANDS)
            return any(command.option("-t") == message.topic for command in changes)
        queues: set[tuple[str, int]] = set()
        if message.has_known_queue:
            queues.add((message.broker, message.queue_id))
        for route in routes:
            readable = {
                (row["brokerName"], queue_id)
                for row in route.result["queueDatas"]
                for queue_id in range(row["readQueueNums"])
            }
            if route.ended_s > message.began_s and not queues <= readable:
                return True
            if not message.has_known_queue:
                queues |= readable
        return False

    def unskipped_s(self, until_s: float) -> float:
        """Return a time at which the group had surely not skipped it, judging by the earlier runs.

        A purge, a reset or a filter cannot skip it without the earlier messages of its kind.
        """
        message = self.message
        if not message.has_known_queue:
            return 0
        earlier = {
            other.name: other
            for other in self.history.messages.values()
            if other.has_known_queue and other.ended_s < message.began_s and other.is_like(message)
        }
        # A run may have been prefetched at any time since its consumer started.
        starts = (
            run.consumer.began_s
            for run in self.history.runs
            if run.consumer in self.consumers and run.began_s <= until_s and run.message in earlier
            if run.is_from_the_first_copy(earlier[run.message])
        )
        return max(starts, default=0)

    def was_passed_by(self, consumer: Consumer) -> bool:
        """Check whether a consumer has started a message that was stored later in its queue."""
        message = self.message
        names = {run.message for run in self.history.runs if run.consumer is consumer}
        return message.has_known_queue and any(
            (other.topic, other.broker, other.queue_id)
            == (message.topic, message.broker, message.queue_id)
            and other.has_known_queue
            and other.began_s > message.ended_s
            for other in self.history.messages.values()
            if other.name in names
        )

    def may_be_skipped_at(self, at_s: float) -> bool:
        """Check whether it was unfinished at a time, and ran later only if it was brought back."""
        if self.may_have_ended(at_s):
            return False
        later_s = min((run.began_s for run in self.runs if run.began_s >= at_s), default=inf)
        since_s, names = self.message.began_s, (*REPLAY_COMMANDS, "resendDeadLetters")
        losses = (loss for loss in self.history.disturbances() if loss.loses_since_s < inf)
        return (
            later_s == inf
            or (self.message.is_idempotent and any(self.commands("deleteTopic")))  # Sent again.
            or any(self.commands_between(since_s, later_s, *names))
            or any(loss.overlaps(since_s, later_s) for loss in losses)
        )

    def has_run(self, before_s: float) -> bool:
        return any(run.began_s <= before_s for run in self.runs)

    @property
    def is_broadcast(self) -> bool:
        return any(consumer.kind is Kind.BROADCAST for consumer in self.consumers)

    @cached_property
    def joined_s(self) -> float:
        topic = self.message.topic
        return min((self.history.subscribed_s(c, topic) for c in self.consumers), default=inf)

    @cached_property
    def brokers(self) -> set[str]:
        """The broker groups that are known to have had it."""
        return {self.message.broker, *(run.broker for run in self.runs)} - {""}

    @cached_property
    def clustering_neighbours(self) -> list[Consumer]:
        """The clustering consumers in the group of a broadcasting one. They take its resets."""
        group, is_broadcast, _ = self.group.partition("/")
        consumers = (c for c in self.history.consumers if is_broadcast and c.group == group)
        return [consumer for consumer in consumers if consumer.kind is not Kind.BROADCAST]

    def owed_since_s(self, at_s: float = inf) -> float:
        """Return when the message was last given to the group: by a send, a resend or a replay."""
        times = [letter.stored_s for letter in self.letters if letter.is_resent and at_s == inf]
        for reset in self.commands("resetOffsetByTime"):
            is_whole = reset.succeeded and reset.option("-s") == "0" and not reset.option("-b")
            is_whole &= not self.clustering_neighbours
            if is_whole and self.joined_s < reset.began_s <= reset.ended_s <= at_s:
                times.append(reset.began_s)
        return max([self.message.began_s, *times])

    def state(self, at_s: float = inf) -> State:
        since_s = self.owed_since_s(at_s)
        runs = [run for run in self.runs if run.ended_s >= since_s and run.began_s <= at_s]
        finished = [run for run in runs if run.ended_s <= at_s and run.ended_s < inf]
        if any(run.outcome == "ack" for run in finished):
            return State.DONE
        if any(self._is_dead_at(letter, at_s) for letter in self.letters):
            return State.DEAD
        if len(finished) < len(runs):
            return State.RUNNING
        is_waiting = runs and runs[-1].ended_s + runs[-1].retry_after_s > at_s
        return State.WAITING if is_waiting and runs[-1].outcome == "retry" else State.OWED

    @staticmethod
    def _is_dead_at(letter: Letter, at_s: float) -> bool:
        return letter.is_listed and not letter.is_resent if at_s == inf else letter.stored_s <= at_s

    def waits(self, state: str, since_s: float, until_s: float) -> bool:
        """Check whether it was `scheduled` or `retrying` for a whole period."""
        earlier = [run for run in self.runs if run.began_s <= until_s]
        if state == "scheduled" or not earlier:
            return state == "scheduled" and not earlier and self.message.due_s > until_s
        last = earlier[-1]
        is_known = last.consumer.kind.is_python_pop
        return (
            is_known
            and self.state(since_s) is self.state(until_s) is State.WAITING
            and last.ended_s < since_s
        )

    def surely_waits(self, since_s: float, until_s: float) -> bool:
        """Check whether it was due only after a period, and no operator had ended its wait."""
        commands = self.history.commands_between(0, until_s, "runJob")
        return not any(command.job == self.message.name for command in commands) and any(
            self.waits(state, since_s, until_s) for state in ("scheduled", "retrying")
        )

    def ready_times(self) -> Iterator[tuple[Run, float]]:
        """Yield each run for which it is known when the message became ready."""
        if self.runs and self.message.outcome == "stored":
            yield self.runs[0], self.message.ended_s + self.message.delay_s
        for run, later in pairwise(self.runs):
            if run.outcome == "retry" and run.retry_after_s and not self.was_given_up(run.ended_s):
                yield later, run.ended_s + run.retry_after_s

    def is_redelivery(self, run: Run, later: Run) -> bool:
        """Check whether a run repeats one whose acknowledgement had been confirmed.

        An earlier run without a confirmation can have left a retry, which is a message of its own.
        """
        earlier = (other for other in self.runs if other.began_s < run.began_s)
        may_be_retry = later.place != run.place and not all(r.is_confirmed for r in earlier)
        return run.confirmed_s < later.began_s and not may_be_retry

    def failures(self, before_s: float = inf) -> int:
        return sum(run.outcome == "retry" and run.ended_s <= before_s for run in self.runs)

    def was_given_up(self, before_s: float = inf) -> bool:
        """Check whether a handler rejected it, or it failed as often as some limit allows."""
        rejections = (run.outcome == "reject" and run.ended_s <= before_s for run in self.runs)
        # For push consumers, the attempts of a dead letter continue.
        earlier = self.runs[0].attempt - 1 if self.runs and self.message.is_dead_letter else 0
        failures = self.failures(before_s)
        return any(rejections) or (failures > 0 and earlier + failures >= self.attempts_allowed[0])

    def may_have_ended(self, before_s: float) -> bool:
        is_finished = self.state(before_s) in (State.DONE, State.DEAD)
        acks = (run.outcome == "ack" and run.ended_s <= before_s for run in self.runs)
        return is_finished or any(acks) or self.was_given_up(before_s)

    @cached_property
    def attempts_allowed(self) -> tuple[float, float]:
        """The lowest and the highest limit that may apply."""
        changes = (command.option("-r") for command in self.commands("updateSubGroup"))
        group_limits = [GROUP_ATTEMPTS, *(int(retries) + 1 for retries in changes if retries)]
        limits: list[float] = []
        for consumer in self.consumers:
            own = consumer.attempts or inf
            if consumer.kind.is_grpc or consumer.kind is Kind.POP:
                limits += group_limits + [inf] * consumer.kind.is_grpc
            elif consumer.kind in (Kind.PUSH, Kind.WORKER) and not consumer.attempts:
                limits += group_limits
            else:
                limits.append(own)
        return min(limits, default=inf), max(limits, default=inf)

    def is_ordered(self, until_s: float) -> bool:
        """Check whether every consumer that could have received it until then was ordered."""
        return all(
            consumer.kind.is_ordered
            for consumer in self.consumers
            if consumer.overlaps(self.message.began_s, until_s)
        )


def by_key(deliveries: list[Delivery]) -> Iterator[list[Delivery]]:
    """Yield the deliveries of each key to each group. A message without a key is on its own."""

    def key_of(delivery: Delivery) -> tuple[str, str, str]:
        message = delivery.message
        return delivery.group, message.topic, message.key or f"only {message.name}"

    return (list(same) for _, same in groupby(sorted(deliveries, key=key_of), key_of))
