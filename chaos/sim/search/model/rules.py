"""The rules. Each yields the cases that break it, unless one of the `excuses` applies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import combinations, groupby, pairwise
from math import inf

from attrs import define, field

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.deliveries import Delivery, State, deliveries_in
from chaos.sim.search.model.excuses import EXCUSES, Excuse
from chaos.sim.search.model.history import PERIODIC_GROUP, Command, History, Run

CLOCK_ERROR_S = 0.1
STALL_S = 10.0
UNFINISHED = ("ready", "inFlight", "retrying", "blocked", "scheduled")


@define(eq=False)
class Model:
    """Judges a history whose ending has had time to finish."""

    history: History
    excuses: tuple[Excuse, ...] = EXCUSES
    excused: Counter[str] = field(factory=Counter)
    """How often each excuse has applied."""
    deliveries: list[Delivery] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.deliveries = deliveries_in(self.history)

    def violations(self) -> list[Case]:
        cases = (
            *self.stored_messages_are_finished(),
            *self.idle_consumers_get_ready_messages(),
            *self.only_owed_messages_run(),
            *self.dropped_messages_do_not_run(),
            *self.finished_messages_do_not_run_again(),
            *self.attempts_are_counted(),
            *self.keys_keep_their_order(),
            *self.runs_do_not_overlap(),
            *self.sends_succeed(),
            *self.counts_are_true(),
            *self.waiting_jobs_are_shown(),
            *self.only_dead_letters_remain(),
            *self.empty_groups_hold_nothing(),
            *self.previews_are_true(),
            *self.queues_change_only_by_command(),
            *self.the_cluster_recovers(),
        )
        return sorted((c for c in cases if not self._is_excused(c)), key=lambda c: c.ended_s)

    def _is_excused(self, case: Case, *, counts: bool = True) -> bool:
        for excuse in self.excuses:
            if case.rule in excuse.rules and excuse.applies(case):
                self.excused[excuse.name] += counts
                return True
        return False

    def _surely_owed(self, command: Command) -> Iterator[Delivery]:
        """Yield what was unfinished throughout a command, in the consumer group that it names."""
        for delivery in self.deliveries:
            message = delivery.message
            is_stored = message.outcome == "stored" and message.ended_s < command.began_s
            is_read = (
                command.option("-g") in ("", delivery.group) and delivery.joined_s < command.began_s
            )
            if is_stored and is_read and not delivery.may_have_ended(command.ended_s):
                loss = Case.of(Rule.LOSS, delivery, "", message.began_s, command.ended_s)
                if message.topic != PERIODIC_GROUP and not self._is_excused(loss, counts=False):
                    yield delivery

    # ---- messages

    def stored_messages_are_finished(self) -> Iterator[Case]:
        """Every group that reads a message finally acknowledges it, or has it as a dead letter."""
        for delivery in self.deliveries:
            if (state := delivery.state()) not in (State.DONE, State.DEAD):
                text = f"is still {state.name.lower()}"
                yield Case.of(Rule.LOSS, delivery, text, delivery.owed_since_s(), inf)

    def idle_consumers_get_ready_messages(self) -> Iterator[Case]:
        """A message that waits for nothing runs soon, if its group has nothing else to do."""
        for delivery in self.deliveries:
            for run, ready_s in delivery.ready_times():
                able = [c for c in delivery.consumers if c.accepts(delivery.message)]
                able = [c for c in (*able, run.consumer) if c.ended_s >= run.began_s]
                since_s = max(ready_s, min(consumer.joined_s for consumer in able))
                for began_s, ended_s in sorted(self._busy_periods(delivery, run)):
                    if since_s + STALL_S < began_s <= run.began_s:
                        text = f"waited from {since_s:.1f} s until {began_s:.1f} s"
                        yield Case.of(Rule.STALL, delivery, text, since_s, began_s)
                    since_s = max(since_s, ended_s)

    def _busy_periods(self, delivery: Delivery, run: Run) -> Iterator[tuple[float, float]]:
        """Yield the group's runs, each with its retry delay if that blocks the given run."""
        for other in (other for other in self.deliveries if other.group == delivery.group):
            kind, is_same_key = run.consumer.kind, other.message.key == delivery.message.key
            blocks = kind.is_ordered and (is_same_key or not kind.separates_keys)
            for earlier in other.runs:
                delay_s = (earlier.retry_after_s or 60) * (blocks and earlier.outcome == "retry")
                yield earlier.began_s, earlier.ended_s + delay_s

    def only_owed_messages_run(self) -> Iterator[Case]:
        """A message runs only if it was stored, is due, and matches the consumer's filter."""
        for delivery in self.deliveries:
            message = delivery.message
            for run in delivery.runs[:1]:
                if message.outcome in ("refused", "rolled back") or message.recall == "succeeded":
                    rule, text = (
                        Rule.PHANTOM,
                        "ran although it was refused, rolled back or recalled",
                    )
                elif run.began_s < message.due_s - CLOCK_ERROR_S:
                    rule, text = Rule.EARLY, "ran before it was due"
                elif not run.consumer.accepts(message) or run.consumer not in delivery.consumers:
                    rule, text = (
                        Rule.FILTER,
                        f"ran in {run.consumer.name}, which did not ask for it",
                    )
                else:
                    continue
                yield Case.of(rule, delivery, text, message.began_s, run.began_s)

    def dropped_messages_do_not_run(self) -> Iterator[Case]:
        """What an operator has dropped does not reach a consumer that starts afterwards."""
        for delivery in self.deliveries:
            message = delivery.message
            for command in delivery.commands("purgeQueue", "deleteTopic", "cancelJob"):
                drops_scheduled = command.name != "purgeQueue" or "--scheduled" in command.words
                stored_s = message.ended_s + (0 if drops_scheduled else message.delay_s + 1)
                is_meant = command.job in ("", message.name) and message.producer
                if command.succeeded and is_meant and stored_s < command.began_s:
                    for run in delivery.runs:
                        if run.consumer.began_s > command.ended_s:
                            text = f"ran after {command}"
                            yield Case.of(
                                Rule.DROPPED, delivery, text, command.began_s, run.began_s
                            )

    def finished_messages_do_not_run_again(self) -> Iterator[Case]:
        """A message does not run after it was acknowledged or given up, or before its retry."""
        for delivery in self.deliveries:
            for run, later in pairwise(delivery.runs):
                failures = delivery.failures(run.ended_s)
                is_last = run.outcome == "retry" and failures >= delivery.attempts_allowed[1]
                if run.outcome in ("ack", "reject") or is_last:
                    rule, text = Rule.REPEAT, f"ran again after its last attempt ({run.outcome})"
                elif (
                    run.outcome == "retry" and later.began_s < run.ended_s + run.retry_after_s - 0.2
                ):
                    rule, text = Rule.EARLY_RETRY, "was retried too early"
                else:
                    continue
                case = Case.of(rule, delivery, text, delivery.runs[0].began_s, later.began_s)
                yield case.with_runs(run, later)

    def attempts_are_counted(self) -> Iterator[Case]:
        """Only a failure counts as an attempt, and only the last attempt leaves a dead letter."""
        for delivery in self.deliveries:
            since_s = delivery.message.began_s
            for earlier, run in zip((None, *delivery.runs), delivery.runs, strict=False):
                expected = earlier.attempt + (earlier.outcome == "retry") if earlier else 1
                if run.attempt != expected:
                    text = f"had attempt {run.attempt} instead of {expected}"
                    case = Case.of(Rule.ATTEMPT, delivery, text, since_s, run.began_s)
                    yield case.with_runs(earlier or run, run)
            for letter in delivery.letters:
                if not delivery.was_given_up(letter.stored_s + CLOCK_ERROR_S):
                    text = (
                        f"became a dead letter after {delivery.failures(letter.stored_s)} failures"
                    )
                    yield Case.of(Rule.DEATH, delivery, text, since_s, letter.stored_s)
            for second in delivery.letters[1:]:
                text = "became a dead letter twice"
                yield Case.of(Rule.REPEAT, delivery, text, since_s, second.stored_s)

    # ---- keys

    def _by_key(self) -> Iterator[list[Delivery]]:
        def key_of(delivery: Delivery) -> tuple[str, str, str]:
            message = delivery.message
            return delivery.group, message.topic, message.key or f"only {message.name}"

        return (list(same) for _, same in groupby(sorted(self.deliveries, key=key_of), key_of))

    def keys_keep_their_order(self) -> Iterator[Case]:
        """In an ordered group, a message starts only when its key's earlier ones have ended."""
        for deliveries in self._by_key():
            plain = [d for d in deliveries if not (d.message.delay_s or d.message.is_transaction)]
            for first, second in combinations(sorted(plain, key=lambda d: d.message.began_s), 2):
                a, b = first.message, second.message
                is_concurrent = a.producer == b.producer and b.outcome == "stored"
                is_earlier = a.outcome == "stored" and (a.ended_s <= b.began_s or is_concurrent)
                for at_s in (run.began_s for run in second.runs[:1] if is_earlier):
                    if first.is_ordered(at_s) and not first.may_have_ended(at_s):
                        text = f"was overtaken by {b.name}"
                        yield Case.of(Rule.ORDER, first, text, a.began_s, at_s, other=second)

    def runs_do_not_overlap(self) -> Iterator[Case]:
        """A message runs in one handler at a time, and so does a key of an ordered group."""
        for deliveries in self._by_key():
            runs = sorted(((r, d) for d in deliveries for r in d.runs), key=lambda x: x[0].began_s)
            for (run, first), (later, second) in combinations(runs, 2):
                are_ordered = run.consumer.kind.is_ordered and later.consumer.kind.is_ordered
                if later.began_s < run.ended_s and (first is second or are_ordered):
                    text = f"was still running when {second.message.name} started"
                    case = Case.of(Rule.OVERLAP, first, text, run.began_s, later.began_s, second)
                    yield case.with_runs(run, later)

    # ---- producers and tools

    def sends_succeed(self) -> Iterator[Case]:
        for message in self.history.messages.values():
            if message.outcome in ("refused", "unknown") and message.ended_s < inf:
                delivery = Delivery(self.history, "", message, [], [], [])
                yield Case.of(Rule.SEND, delivery, "was not sent", message.began_s, message.ended_s)

    def _results(self, name: str) -> list[Command]:
        return [c for c in self.history.commands if c.name == name and c.succeeded]

    def counts_are_true(self) -> Iterator[Case]:
        """The counts omit no unfinished message."""
        for command in self._results("consumerProgress"):
            states = command.result[0]["states"] or {}
            owed = [delivery.message.name for delivery in self._surely_owed(command)]
            if (count := sum(states.get(state, 0) for state in UNFINISHED)) < len(owed):
                text = f"{command} counted {count} messages, but {', '.join(owed)} were unfinished"
                yield Case.about(Rule.COUNT, self.history, command, text)

    def waiting_jobs_are_shown(self) -> Iterator[Case]:
        """A delayed message, or the retry of a pop consumer, is listed and counted."""
        for command in (*self._results("jobs"), *self._results("consumerProgress")):
            for state in ("retrying", "scheduled"):
                waiting = {
                    delivery.message.name
                    for delivery in self._surely_owed(command)
                    if delivery.waits(state, command.began_s - 1, command.ended_s + 1)
                }
                if command.name == "consumerProgress":
                    is_true = (command.result[0]["states"] or {}).get(state, 0) >= len(waiting)
                else:
                    listed = {key for job in command.result["jobs"] for key in job["keys"]}
                    is_true = (
                        state not in command.words or command.result["cursor"] or listed >= waiting
                    )
                if not is_true:
                    text = f"{command} omits some of these {state} jobs: {sorted(waiting)}"
                    yield Case.about(Rule.JOBS, self.history, command, text)

    def only_dead_letters_remain(self) -> Iterator[Case]:
        """In the end, a group's counts have nothing but its dead letters."""
        reports = [command for command in self.history.final_reports if command.succeeded]
        lists = {
            command.option("-g"): command for command in reports if command.name == "deadLetters"
        }
        for command in (command for command in reports if command.name == "consumerProgress"):
            group = command.option("-g")
            states = command.result[0]["states"] or {}
            read = {t for c in self.history.consumers if c.group == group for t in c.topics}
            rows = [row for row in states.get("topics", ()) if row["topic"] in read]
            left = {
                (row["topic"], state): row[state]
                for row in rows
                for state in UNFINISHED
                if row[state]
            }
            if left and group != PERIODIC_GROUP:
                yield Case.about(
                    Rule.LEFTOVER, self.history, command, f"{command} still has {left}"
                )
            dead = sum(not row["resent"] for row in lists[group].result) if group in lists else None
            if dead not in (None, states.get("dead", 0)):
                text = f"{command} counts {states.get('dead')} dead letters instead of {dead}"
                yield Case.about(Rule.DEAD_COUNT, self.history, command, text)

    def empty_groups_hold_nothing(self) -> Iterator[Case]:
        """A broker group that is called empty has no message that any consumer group is owed."""
        for command in self._results("retireBrokerGroup"):
            if command.result["state"] in ("empty", "removed") and not command.result["left"]:
                for delivery in self._surely_owed(command):
                    if delivery.message.broker == command.option("-b"):
                        text = f"was unfinished when {command} found nothing left"
                        yield Case.of(Rule.EMPTY, delivery, text, 0, command.ended_s)

    def previews_are_true(self) -> Iterator[Case]:
        """A command is not refused directly after its dry run has succeeded."""
        for command in self.history.commands:
            if command.preview is not None and command.exit_code == 1:
                text = f"{command} failed after its dry run: {command.warnings.splitlines()[-1:]}"
                yield Case.about(Rule.READY, self.history, command, text, command.preview.began_s)

    def queues_change_only_by_command(self) -> Iterator[Case]:
        """A topic's queues and permission in a broker group stay as they are."""
        last: dict[tuple[str, str], tuple[Command, object]] = {}
        for command in self.history.commands:
            if command.name == "topicRoute" and command.exit_code in (0, 1):
                rows = command.result["queueDatas"] if command.succeeded else ()
                queues = {
                    row["brokerName"]: (row["readQueueNums"], row["writeQueueNums"], row["perm"])
                    for row in rows
                }
                for broker in ("broker-a", "broker-b", "broker-c"):
                    if broker in queues or not self.history.is_disturbed(command, after_s=5):
                        key, now = (command.option("-t"), broker), queues.get(broker)
                        earlier, before = last.get(key, (command, now))
                        last[key] = command, now
                        if now != before:
                            text = f"the queues of {key[0]} in {broker} became {now}, not {before}"
                            case = Case.about(
                                Rule.QUEUES, self.history, command, text, earlier.began_s
                            )
                            yield case.with_change(broker, before)

    def the_cluster_recovers(self) -> Iterator[Case]:
        """When the faults have ended and the operator has finished, every tool works."""
        for command in self.history.final_reports:
            if command.exit_code != 0:
                text = f"{command} still exits with {command.exit_code}: {command.warnings}"
                yield Case.about(Rule.RECOVERY, self.history, command, text)
