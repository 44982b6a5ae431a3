"""The rules. Each yields the cases that break it, unless one of the `excuses` applies."""

from collections import Counter
from collections.abc import Iterator
from itertools import combinations, pairwise, permutations, product
from math import inf

from attrs import define, evolve, field

from chaos.sim.search.model.cases import Case, Rule
from chaos.sim.search.model.deliveries import Delivery, State, by_key
from chaos.sim.search.model.excuses import EXCUSES
from chaos.sim.search.model.excuses.excuse import Excuse
from chaos.sim.search.model.history import (
    NEW_PRODUCER,
    PERIODIC_GROUP,
    Command,
    Consumer,
    History,
    Kind,
    Message,
)
from chaos.sim.search.model.reconstruction import deliveries_in
from chaos.sim.search.model.reports import controlled_things, ready_sites

CLOCK_ERROR_S = 0.1
STALL_S = 10.0
UNFINISHED = ("ready", "inFlight", "retrying", "blocked", "scheduled")


@define(eq=False)
class Model:
    """Judges a history whose ending has had time to finish."""

    history: History
    excused: Counter[str] = field(factory=Counter)
    """How often each excuse has applied."""
    deliveries: list[Delivery] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.deliveries = deliveries_in(self.history)

    def violations(self) -> list[Case]:
        cases = (
            *self.cases_about_runs(),
            *self.idle_consumers_get_ready_messages(),
            *self.only_owed_messages_run(),
            *self.dropped_messages_do_not_run(),
            *self.ticks_are_enqueued_once(),
            *self.attempts_are_counted(),
            *self.sends_succeed(),
            *self.messages_are_stored_once_and_in_order(),
            *self.topics_have_only_their_messages(),
            *self.new_topics_have_no_old_messages(),
            *self.keys_stay_in_their_queues(),
            *self.resent_messages_follow_their_keys(),
            *self.resent_messages_have_readers(),
            *self.counts_are_true(),
            *self.located_messages_are_unfinished(),
            *self.ready_sites_can_be_promoted(),
            *self.waiting_jobs_are_shown(),
            *self.only_dead_letters_remain(),
            *self.empty_groups_hold_nothing(),
            *self.previews_are_true(),
            *self.things_change_only_by_command(),
            *self.the_cluster_recovers(),
        )
        verdicts = [(case, self.excuse_for(case)) for case in cases]
        self.excused = Counter(excuse.name for _, excuse in verdicts if excuse)
        return sorted((case for case, excuse in verdicts if not excuse), key=lambda c: c.ended_s)

    def cases_about_runs(self) -> Iterator[Case]:
        """Yield the losses, repeats, overtaken messages and overlaps, whether excused or not."""
        yield from self.stored_messages_are_finished()
        yield from self.finished_messages_do_not_run_again()
        yield from self.keys_keep_their_order()
        yield from self.runs_do_not_overlap()

    def excuse_for(self, case: Case) -> Excuse | None:
        return next((e for e in EXCUSES if case.rule in e.rules and e.applies(case)), None)

    def _surely_owed(self, command: Command, rule: Rule) -> Iterator[Delivery]:
        """Yield what was unfinished throughout a command, and what it has no excuse to omit."""
        for delivery in self.deliveries:
            message = delivery.message
            if (
                command.option("-g") in ("", delivery.group)
                and command.option("-t") in ("", message.topic)
                and message.topic != PERIODIC_GROUP
                and message.outcome == "stored"
                and not delivery.may_have_ended(command.ended_s)
                and max(message.ended_s, delivery.joined_s) < command.began_s
            ):
                omission = Case.of(rule, delivery, "", message.began_s, command.ended_s)
                if not (
                    self._may_be_dropped(delivery, command.ended_s) or self.excuse_for(omission)
                ):
                    yield delivery

    def _may_be_dropped(self, delivery: Delivery, at_s: float) -> bool:
        return bool(
            self.excuse_for(Case.of(Rule.LOSS, delivery, "", delivery.message.began_s, at_s))
        )

    # ---- messages

    def stored_messages_are_finished(self) -> Iterator[Case]:
        """Every group that reads a message finally acknowledges it, or has it as a dead letter."""
        for delivery in self.deliveries:
            if (state := delivery.state()) not in (State.DONE, State.DEAD):
                text = f"is still {state.name.lower()}"
                yield Case.of(Rule.LOSS, delivery, text, delivery.owed_since_s(), inf)

    def idle_consumers_get_ready_messages(self) -> Iterator[Case]:
        """A message that waits for nothing runs soon, if a consumer has nothing else to do."""
        for delivery in self.deliveries:
            able = [c for c in delivery.consumers if c.accepts(delivery.message)]
            for (run, ready_s), consumer in product(delivery.ready_times(), able):
                since_s = max(ready_s, consumer.joined_s)
                until_s = min(run.began_s, self.history.leaves_s(consumer))
                if since_s + STALL_S > until_s:
                    continue
                busy = sorted(self._busy_periods(delivery, consumer, since_s, until_s))
                for began_s, ended_s in (*busy, (until_s, until_s)):
                    if since_s + STALL_S < (began_s := min(began_s, until_s)):
                        text = f"waited for {consumer.name} from {since_s:.1f} to {began_s:.1f} s"
                        if not self._may_be_dropped(delivery, began_s):
                            yield Case.of(Rule.STALL, delivery, text, since_s, began_s)
                    since_s = max(since_s, ended_s)

    def _busy_periods(
        self, delivery: Delivery, consumer: Consumer, since_s: float, until_s: float
    ) -> Iterator[tuple[float, float]]:
        """Yield the runs and the retry delays that may keep a message from a consumer."""
        kinds = {c.kind for c in delivery.consumers if c.overlaps(since_s, until_s)}
        shares_work = all(kind.is_python_pop and not kind.is_lite for kind in kinds)
        for other in (other for other in self.deliveries if other.group == delivery.group):
            is_same_key = other.message.key == delivery.message.key
            blocks = any(k.is_ordered and (is_same_key or not k.separates_keys) for k in kinds)
            for run in other.runs:
                if blocks or run.consumer is consumer or not shares_work or len(kinds) > 1:
                    delay_s = (run.retry_after_s or 60) * (blocks and run.outcome == "retry")
                    yield run.began_s, run.ended_s + delay_s

    def only_owed_messages_run(self) -> Iterator[Case]:
        """A message runs only if it was stored, is due, and matches the consumer's filter."""
        for delivery in self.deliveries:
            message = delivery.message
            for run in delivery.runs[:1]:
                if message.is_withdrawn and not message.is_dead_letter:  # Its original is judged.
                    rule, text = (
                        Rule.PHANTOM,
                        "ran although it was refused, rolled back or recalled",
                    )
                elif run.began_s < message.due_s - CLOCK_ERROR_S and not message.is_dead_letter:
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
        """What an operator has dropped does not run, unless a consumer may have prefetched it."""
        for delivery in self.deliveries:
            message = delivery.message
            for command in delivery.commands("purgeQueue", "deleteTopic", "cancelJob"):
                drops_scheduled = command.name != "purgeQueue" or "--scheduled" in command.words
                stored_s = message.ended_s + (0 if drops_scheduled else message.delay_s + 1)
                is_meant = command.job in ("", message.name) and message.producer
                if is_meant and stored_s < command.began_s:
                    completed_s = self.history.completed_s(command)
                    was_waiting = delivery.surely_waits(command.began_s, completed_s + 1)
                    for run in delivery.runs:
                        if (run if was_waiting else run.consumer).began_s > completed_s:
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
                if delivery.is_redelivery(run, later):
                    rule, text = Rule.REDELIVERY, "ran again after its confirmed acknowledgement"
                elif run.outcome in ("ack", "reject") or is_last:
                    rule, text = Rule.REPEAT, f"ran again after its last attempt ({run.outcome})"
                elif (
                    run.outcome == "retry" and later.began_s < run.ended_s + run.retry_after_s - 0.2
                ):
                    rule, text = Rule.EARLY_RETRY, "was retried too early"
                else:
                    continue
                case = Case.of(rule, delivery, text, delivery.runs[0].began_s, later.began_s)
                yield case.with_runs(run, later)

    def ticks_are_enqueued_once(self) -> Iterator[Case]:
        """A fault may repeat the run of a tick, but all its runs are of one message."""
        for delivery in self.deliveries:
            if delivery.message.topic == PERIODIC_GROUP and not delivery.letters:
                for run, later in pairwise(delivery.runs):
                    if run.message_id != later.message_id:
                        text, tick_s = "was enqueued twice", delivery.message.began_s
                        yield Case.of(Rule.COPY, delivery, text, tick_s, later.began_s)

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

    def keys_keep_their_order(self) -> Iterator[Case]:
        """In an ordered group, a message starts only when its key's earlier ones have ended.

        Nothing holds it back once it is stored in another queue.
        """
        for deliveries in by_key(self.deliveries):
            for first, second in permutations(deliveries, 2):
                a, b = first.message, second.message
                if not (a.precedes(b) and second.runs):
                    continue
                run = second.runs[0]
                at_s, text = run.began_s, f"was overtaken by {b.name}"
                is_apart = b.broker and (a.broker, a.queue_id) != (b.broker, b.queue_id)
                # A repeated send may have stored it again, in the queue of the later message.
                if is_apart and first.runs and first.runs[0].place.queue != run.place.queue:
                    at_s = min(at_s, b.ended_s)
                    text = f"was unfinished when {b.name} left its queue"
                if first.is_ordered(run.began_s) and not first.may_have_ended(at_s):
                    # A push consumer's skip is undone if it does not commit its offset.
                    is_undone = run.consumer.kind.pulls and not run.is_confirmed
                    is_skip = is_undone or first.may_be_skipped_at(run.began_s)
                    rule = Rule.PASSED if is_skip else Rule.ORDER
                    yield Case.of(rule, first, text, a.began_s, run.began_s, other=second)

    def runs_do_not_overlap(self) -> Iterator[Case]:
        """A message runs in one handler at a time, and so does a key of an ordered group."""
        for deliveries in by_key(self.deliveries):
            runs = sorted(((r, d) for d in deliveries for r in d.runs), key=lambda x: x[0].began_s)
            for (run, first), (later, second) in combinations(runs, 2):
                are_ordered = run.consumer.kind.is_ordered and later.consumer.kind.is_ordered
                if later.began_s < run.ended_s and (first is second or are_ordered):
                    text = f"was still running when {second.message.name} started"
                    case = Case.of(Rule.OVERLAP, first, text, run.began_s, later.began_s, second)
                    yield case.with_runs(run, later)

    # ---- producers and tools

    def _about_sends(self, rule: Rule, text: str, first: Message, last: Message) -> Case:
        one, other = (Delivery(self.history, "", message, [], [], []) for message in (first, last))
        return Case.of(rule, one, text, first.began_s, max(first.ended_s, last.ended_s), other)

    def _printed_topics(self) -> list[Command]:
        topics = {message.topic for message in self.history.messages.values()}
        return [c for c in self.history.results("printMsg") if c.option("-t") in topics]

    def sends_succeed(self) -> Iterator[Case]:
        for message in self.history.messages.values():
            if message.outcome in ("refused", "unknown") and message.ended_s < inf:
                yield self._about_sends(Rule.SEND, "was not sent", message, message)

    def messages_are_stored_once_and_in_order(self) -> Iterator[Case]:
        """A topic has one copy of each message, and a queue has each key in order."""
        for command in self._printed_topics():
            rows = sorted(command.result, key=lambda row: row["offset"])
            stored = [
                (self.history.messages[r["body"]], (r["brokerName"], r["queueId"])) for r in rows
            ]
            for (first, queue), (second, other_queue) in combinations(stored, 2):
                if first is second:
                    case = self._about_sends(Rule.COPY, "was stored twice", first, first)
                    yield evolve(
                        case, ended_s=command.ended_s, before=queue[0], broker=other_queue[0]
                    )
                elif queue == other_queue and second.precedes(first):
                    text = f"was stored after {first.name}"
                    case = self._about_sends(Rule.STORED_ORDER, text, second, first)
                    yield evolve(case, ended_s=command.ended_s)

    def topics_have_only_their_messages(self) -> Iterator[Case]:
        """A topic has no message that was refused, rolled back, recalled or deleted."""
        for command in self._printed_topics():
            for message in (self.history.messages[row["body"]] for row in command.result):
                case = self._about_sends(Rule.PHANTOM, "is in its topic", message, message)
                case = evolve(case, ended_s=command.ended_s)
                if message.is_withdrawn:
                    yield evolve(
                        case, text=f"{case.text}, but was refused, rolled back or recalled"
                    )
                for deletion in case.commands("deleteTopic"):
                    is_complete = self.history.completed_s(deletion) < command.began_s
                    if is_complete and message.broker and message.ended_s < deletion.began_s:
                        yield evolve(case, rule=Rule.DROPPED, text=f"{case.text} after {deletion}")

    def new_topics_have_no_old_messages(self) -> Iterator[Case]:
        """A deleted topic is not called new while a broker group still has its messages."""
        for deletion in self.history.commands:
            if deletion.succeeded or (created_s := self.history.completed_s(deletion)) == inf:
                continue
            for message in self.history.messages.values():
                text = f"survived {deletion}, but its topic was created again"
                case = evolve(
                    self._about_sends(Rule.DROPPED, text, message, message), ended_s=created_s
                )
                deletions = list(case.commands("deleteTopic"))
                missed = f"{message.broker} is not registered"
                is_old = message.outcome == "stored" and message.ended_s < deletion.began_s
                if (
                    is_old
                    and deletion in deletions
                    and all(missed in d.warnings for d in deletions)
                ):
                    yield case

    def keys_stay_in_their_queues(self) -> Iterator[Case]:
        last: dict[tuple[str, str], Message] = {}
        for message in self.history.messages.values():
            if message.key and message.broker and not (message.delay_s or message.is_transaction):
                earlier = last.get((message.topic, message.key), message)
                last[message.topic, message.key] = message
                if (earlier.broker, earlier.queue_id) != (message.broker, message.queue_id):
                    text = f"and {message.name} have the same key, but different queues"
                    yield self._about_sends(Rule.MOVE, text, earlier, message)

    def resent_messages_follow_their_keys(self) -> Iterator[Case]:
        """An ordered pop consumer gets a resent dead letter from the broker group of its key."""
        for deliveries in by_key(self.deliveries):
            runs = [(r, d) for d in deliveries for r in d.runs if r.began_s > self.history.calm_s]
            for (run, resent), (other, new) in permutations(runs, 2):
                is_ordered = all(c.kind.is_ordered and not c.kind.pulls for c in resent.consumers)
                is_new = new.message.producer == NEW_PRODUCER
                if is_ordered and resent.letters and is_new and run.broker != other.broker:
                    text = f"is in {other.broker}, but {run.message} was resent to {run.broker}"
                    yield Case.of(Rule.RESEND, new, text, self.history.calm_s, run.began_s)

    def resent_messages_have_readers(self) -> Iterator[Case]:
        """A dead letter is not resent to a group that has been unsubscribed from its topic."""
        for delivery in (d for d in self.deliveries if not d.clustering_neighbours):
            commands = delivery.commands("unsubscribeGroup"), delivery.commands("resendDeadLetters")
            for departure, resend in product(*commands):
                if (
                    departure.succeeded
                    and resend.succeeded
                    and not resend.option("--to")
                    and departure.ended_s < resend.began_s
                    and {consumer.topics for consumer in delivery.consumers}
                    == {(delivery.message.topic,)}
                    and not any(
                        consumer.overlaps(departure.began_s, resend.ended_s)
                        for consumer in delivery.consumers
                    )
                    and not any(  # A reset subscribes the group again.
                        reset.overlaps(departure.began_s, resend.ended_s)
                        for reset in delivery.commands(
                            "resetOffsetByTime", "skipAccumulatedMessage"
                        )
                    )
                    and resend.result
                ):
                    text = f"{resend} succeeded after {departure}"
                    yield Case.about(Rule.RESEND, self.history, resend, text, departure.began_s)

    def counts_are_true(self) -> Iterator[Case]:
        """The counts omit no unfinished message."""
        for command in self.history.results("consumerProgress", "purgeQueue"):
            if command.name == "consumerProgress":
                count = sum((command.result[0]["states"] or {}).get(s, 0) for s in UNFINISHED)
            elif {"--dry-run", "--scheduled"} <= {*command.words}:
                count = sum(command.result["counts"].values())
            else:
                continue
            owed = [delivery.message.name for delivery in self._surely_owed(command, Rule.COUNT)]
            if count < len(owed):
                text = f"{command} counted {count} messages, but {', '.join(owed)} were unfinished"
                yield Case.about(Rule.COUNT, self.history, command, text)

    def located_messages_are_unfinished(self) -> Iterator[Case]:
        """A message that a group is owed is not shown as finished or dead."""
        for command in self.history.results("locateMessage"):
            rows = [row for message in command.result for row in message["groups"]]
            for delivery in self._surely_owed(command, Rule.COUNT):
                states = {row["state"] for row in rows if row["group"] == delivery.group}
                is_meant = self.history.messages.get(command.words[2]) is delivery.message
                if is_meant and states and states <= {"finished", "dead"}:
                    text = f"{command} shows {delivery} as {min(states)}"
                    yield Case.about(Rule.COUNT, self.history, command, text)

    def waiting_jobs_are_shown(self) -> Iterator[Case]:
        """A delayed message, or the retry of a pop consumer, is listed and counted."""
        for command in self.history.results("jobs", "consumerProgress"):
            for state in ("retrying", "scheduled"):
                waiting = {
                    delivery.message.name
                    for delivery in self._surely_owed(command, Rule.JOBS)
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
            readers = (c for c in self.history.consumers if c.kind is not Kind.BROADCAST)
            read = {t for c in readers if c.group == group for t in c.topics}
            for row in states.get("topics", ()):
                left = {state: row[state] for state in UNFINISHED if row[state]}
                if left and row["topic"] in read and group != PERIODIC_GROUP:
                    text = f"{command} has {left} in {row['topic']}"
                    case = Case.about(Rule.LEFTOVER, self.history, command, text)
                    case.message.topic = row["topic"]
                    yield evolve(case, states=frozenset(left))
            dead = sum(not row["resent"] for row in lists[group].result) if group in lists else None
            if dead not in (None, states.get("dead", 0)):
                text = f"{command} counts {states.get('dead')} dead letters instead of {dead}"
                yield Case.about(Rule.DEAD_COUNT, self.history, command, text)

    def empty_groups_hold_nothing(self) -> Iterator[Case]:
        """A broker group that is called empty has no unfinished message and no dead letter."""
        for command in self.history.results("retireBrokerGroup"):
            if not command.result["left"] and "--reopen" not in command.words:
                for delivery in self._surely_owed(command, Rule.EMPTY):
                    if delivery.message.broker == command.option("-b"):
                        text = f"was unfinished when {command} found nothing left"
                        yield Case.of(Rule.EMPTY, delivery, text, 0, command.ended_s)
                for delivery, letter in ((d, x) for d in self.deliveries for x in d.letters):
                    is_dead = letter.stored_s < command.began_s < letter.seen_dead_s
                    if is_dead and letter.broker == command.option("-b"):
                        text = f"was a dead letter when {command} found nothing left"
                        yield Case.of(Rule.EMPTY, delivery, text, 0, command.ended_s)

    def previews_are_true(self) -> Iterator[Case]:
        """A command is not refused directly after its dry run has succeeded."""
        for command in self.history.commands:
            if command.preview is not None and command.exit_code == 1 and not command.lacks_force:
                text = f"{command} failed after its dry run: {command.warnings.splitlines()[-1:]}"
                yield from self._unless_disturbed(command.preview, command, text)

    def _unless_disturbed(self, promise: Command, command: Command, text: str) -> Iterator[Case]:
        """Yield a broken promise, unless a fault has started or ended since it was made."""
        case = Case.about(Rule.READY, self.history, command, text, promise.began_s)
        if not any(
            fault.began_s > case.began_s - 3 or fault.ended_s < case.ended_s or fault.client
            for fault in case.faults()
            if fault.began_s != command.began_s
        ):
            yield case

    def ready_sites_can_be_promoted(self) -> Iterator[Case]:
        """If most members of a site are shown as ready, only a running leader prevents that."""
        for command in self.history.commands:
            if command.name == "site promote" and command.exit_code == 1 and command.output:
                errors = {row["brokerName"]: row.get("error") for row in command.result}
                for report, broker in ready_sites(self.history, command):
                    if errors.get(broker) and "dledger site switch" not in errors[broker]:
                        text = f"{command} failed after {report}: {errors[broker]}"
                        yield from self._unless_disturbed(report, command, text)

    def things_change_only_by_command(self) -> Iterator[Case]:
        """Queues, permissions, settings, closures and members stay as a command has left them."""
        last: dict[tuple[Rule, str, str], tuple[Command, object]] = {}
        for command in sorted(self.history.commands, key=lambda command: command.ended_s):
            for rule, broker, now in controlled_things(self.history, command):
                key = rule, command.option("-t") or command.option("-g"), broker
                earlier, before = last.get(key, (command, now))
                last[key] = command, now
                if now != before and earlier.ended_s < command.began_s:
                    text = f"{command} shows {now} for {broker}, instead of {before}"
                    case = Case.about(rule, self.history, command, text, earlier.began_s)
                    yield case.with_change(broker, before, now)

    def the_cluster_recovers(self) -> Iterator[Case]:
        """When the faults have ended and the operator has finished, every tool works."""
        for command in self.history.commands:
            is_resend = (
                command.name == "resendDeadLetters" and command.began_s >= self.history.calm_s
            )
            if is_resend and not command.succeeded:
                text = f"{command} failed: {command.warnings}"
                yield Case.about(Rule.REFUSAL, self.history, command, text)
        for command in self.history.final_reports:
            if command.exit_code != 0:
                text = f"{command} still exits with {command.exit_code}: {command.warnings}"
                yield Case.about(Rule.RECOVERY, self.history, command, text)
