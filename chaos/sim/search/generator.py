"""Draws the plot of a story from a seed.

As in swarm testing, each story first draws a small cast and a few kinds of step, and then uses only
those. Features therefore meet in one consumer group, one topic and one key.
"""

import json
from collections.abc import Callable, Sequence
from itertools import product
from math import inf
from random import Random

from attrs import define, evolve, field

from chaos.sim.nodes.members import STANDBY_NAMES, STANDBY_SITE
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.commands import Dledger
from chaos.sim.search.actions.consumers import KEYS, Consume
from chaos.sim.search.actions.producers import Flood, Send
from chaos.sim.search.actions.servers import (
    BAD_LINKS,
    OUTAGES,
    BackUp,
    BadLink,
    LoseDisk,
    Mishap,
    Outage,
    Restore,
    StartGroup,
)
from chaos.sim.search.cluster import GROUPS, SPARE, Layout
from chaos.sim.search.command_lines import COMMANDS, OCCASIONS, QUERIES, WITHOUT_DRY_RUN
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    LITE_GROUP,
    LITE_TOPIC,
    PERIODIC_GROUP,
    Kind,
)
from chaos.sim.search.story import Step, Story
from chaos.sim.search.variations import STEADY_PREFIX, vary_plot
from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.terms import MAIN_SITE

LARGE_THEMES = ("members", "machines", "sites")
LARGE_CASTS = (["members"], ["members"], ["machines"], ["sites"], ["sites", "members"])

UNREAD_TOPIC = "Events"
"""This topic gets its first consumer in the last step."""

CONSUMERS_MAX = 3
"""The number of consumers that run in one group at a time."""

STEADY_MESSAGES = 25

TAG_EXPIRY_S = IN_FORCE_MS / 1000 + 20
"""After this pause, the tags of the consumers that have stopped are no longer in force."""


def draw_plot(seed: int, *, has_faults: bool) -> Story:
    """Return what the users and the operator do, and what happens to servers and links."""
    story = _Author(Random(f"{seed}/story"), has_faults).write(seed)
    return vary_plot(story, Random(f"{seed}/variations"))


@define(eq=False)
class _Author:
    random: Random
    has_faults: bool
    now_s: float = 0.0
    steps: list[Step] = field(factory=list)
    layout: Layout = field(init=False)
    brokers: list[str] = field(init=False)
    topics: list[str] = field(init=False)
    groups: dict[str, list[str]] = field(init=False)
    """The topics that each consumer group may read."""
    kinds: list[Kind] = field(init=False)
    keys: list[str] = field(init=False)
    filters: list[str] = field(init=False)
    themes: list[str] = field(init=False)
    _favourites: dict[str, str] = field(factory=dict)
    _last_choices: dict[str, object] = field(factory=dict)
    _rates: dict[str, float] = field(factory=dict)

    def write(self, seed: int) -> Story:
        self._draw_cast()
        self._define_topics()
        draws: dict[Callable[[], Action | None], float] = {
            self._send: self.pick(2, 3),
            self._consume: self.pick(1, 2, 3),
            self._redeploy: self.pick(0, 0.7, 1.5),
            self._command: self.pick(1.5, 2, 3) * bool(self.themes),
            self._query: 0.7,
            Flood: 0.7 * self.layout.trims,
            self._start_group: 0.5 * self.sometimes("new groups", 0.3),
            self._scale_out: self.pick(0, 1, 2),
            self._fault: self.pick(0.5, 1) * self.has_faults,
            self._restart: self.pick(0, 1, 1) * self.has_faults,
            self._mishap: self.pick(0, 0.5) * self.has_faults,
            self._recover: self.pick(0, 0, 0, 0.7, 1.5) * self.has_faults,
        }
        if self.has_faults and self.pick(True, False, False):
            self._add(self.pick(self._fault, self._recover)())
        steps = self.random.randint(12, 32)
        steps_without_consumers = self.pick(0, 0, 0, steps // 2)
        for number in range(steps):
            if number == steps_without_consumers:
                self._add(self._consume("billing", is_first=True))
                if self.pick(True, False):  # All applications are deployed together.
                    for group in [*self.groups][1:]:
                        self._add(self._consume(group))
            (draw,) = self.random.choices(list(draws), list(draws.values()))
            if number == 0:
                draw = self._send
            if draw not in (self._consume, self._redeploy) or number >= steps_without_consumers:
                self._add(draw())
        self.now_s += self.pick(0, 3, 12)
        if self.random.random() < 0.85:
            self._add_steady_traffic()
        if seed % 3 == 0 and len(self.filters) > 1:
            self.now_s += TAG_EXPIRY_S
        if not self._running("billing") and self.pick(True, False):
            # Otherwise, the ending starts consumers before it resends the dead letters.
            self._add(Dledger(line="admin resendDeadLetters -g billing --all"))
        self._add(self._query())
        if UNREAD_TOPIC in self.topics:
            kind = self.pick(Kind.ORDERED_PUSH, Kind.KEYED_POP)
            self._add(
                Consume(name="late", group="archive", kind=kind, topics=UNREAD_TOPIC, work_s=1.0)
            )
        self._make_pops_fair(Random(f"{seed}/fair"))
        return Story(seed, self.layout, tuple(self.steps))

    def _make_pops_fair(self, random: Random) -> None:
        """Make none, some or all of the unordered pop consumers and workers fair."""
        share = random.choice((0.0, 0.5, 1.0))
        for index, step in enumerate(self.steps):
            if isinstance(step.action, Consume) and step.action.kind in (Kind.POP, Kind.WORKER):
                action = evolve(step.action, is_fair=random.random() < share)
                self.steps[index] = evolve(step, action=action)

    # ---- chance

    def pick[T](self, *choices: T) -> T:
        return self.random.choice(choices)

    def some[T](self, choices: Sequence[T], *counts: int) -> list[T]:
        return self.random.sample(choices, min(len(choices), self.pick(*counts)))

    def mostly(self, what: str, choices: Sequence[str]) -> str:
        """Prefer one choice throughout the story, so that its steps concern the same thing."""
        favourite = self._favourites.setdefault(what, self.pick(*choices))
        return self.pick(favourite, self.pick(*choices))

    def varied[T](self, what: str, choices: Sequence[T]) -> T:
        """Prefer another choice than the last time, because changes cause most faults."""
        others = [choice for choice in choices if choice != self._last_choices.get(what)]
        self._last_choices[what] = choice = self.pick(*choices, *others, *others)
        return choice

    def sometimes(self, feature: str, share_of_stories: float = 0.3) -> bool:
        """Return False in most stories, and True about half of the time in the others."""
        if feature not in self._rates:
            is_used = self.random.random() < share_of_stories
            self._rates[feature] = self.pick(0.25, 0.5, 0.9) * is_used
        return self.random.random() < self._rates[feature]

    def _add(self, action: Action | None) -> None:
        if action is None:
            return
        if (
            isinstance(action, Send | Consume)
            and self.has_faults
            and self.sometimes("mishaps", 0.8)
        ):
            sender = action.producer if isinstance(action, Send) else action.name
            self.steps.append(Step(round(self.now_s, 3), self._mishap(sender)))
        self.steps.append(Step(round(self.now_s, 3), action))
        scale_s = self.random.choices((0.01, 0.5, 3, 12, 60), (2, 5, 6, 2, 0.15))[0]
        if isinstance(action, Outage | BadLink | Mishap):
            scale_s = min(scale_s, action.for_s / 2)
        elif isinstance(action, Restore):
            scale_s = min(scale_s, action.for_s + action.gap_s)
        self.now_s += self.random.random() * scale_s
        if isinstance(action, Outage | Restore) and self.sometimes("starts during outages", 0.6):
            self._add(self._start_producer())

    # ---- the cast

    def _draw_cast(self) -> None:
        # Stories with many servers are slow, so their themes are rare.
        themes = [theme for theme in COMMANDS if theme not in LARGE_THEMES]
        themes += ["resizes", "departures"]  # These are the most often refused.
        themes += ["offsets", "departures", "deletions"]  # These disturb the most state.
        self.themes = self.some(themes, 0, 2, 3, 3, 4, 4, 5, 6)
        if self.random.random() < 0.2:
            self.themes[self.pick(0, 1) :] = self.pick(*LARGE_CASTS)
        self.layout = self._draw_layout()
        self.brokers = list(GROUPS[: self.layout.groups])
        self.topics = self.pick(["Orders"], ["Orders"], ["Orders"], ["Orders", "Mail"])
        self.groups = {"billing": self.topics}
        moves_keys = self._has_theme(
            "resizes", "retirements", "closures", "topics", "imports", "placement"
        )
        for group, topics, share in (
            ("shipping", self.topics, 0.2),
            ("audit", [f"{DEAD_LETTERS}billing"], 0.3),
            (LITE_GROUP, [LITE_TOPIC], 0.12),
            (PERIODIC_GROUP, [PERIODIC_GROUP], 0.3 if moves_keys else 0.12),
        ):
            if self.random.random() < share:
                self.groups[group] = topics
        if PERIODIC_GROUP in self.groups:
            self.layout = evolve(self.layout, has_rare_ticks=self.pick(True, False))
        if moves_keys and self.pick(True, False):
            self.topics = [*self.topics, UNREAD_TOPIC]
        if LITE_GROUP in self.groups:
            self.topics = [*self.topics, LITE_TOPIC]
        kinds = [kind for kind in Kind if not kind.is_lite and kind is not Kind.PERIODIC]
        if self.pick(True, True, False, moves_keys):
            kinds = [kind for kind in kinds if kind.is_ordered]
        self.filters = self.pick(*[[""]] * 4, ["a"], ["a", "b"], ["a", "b"], ["a", "a,b", ""])
        if len(self.filters) > 1 and self.pick(True, False, False):
            kinds = [kind for kind in kinds if kind.is_python_pop]
        self.kinds = self.some(kinds, 1, 2, 2, 3)
        # Most kinds pop, so a uniform choice would rarely have both protocols.
        pulling = [kind for kind in kinds if kind.pulls]
        if self.pick(True, False, False) and pulling:
            self.kinds = [self.pick(*pulling), self.pick(*[k for k in kinds if not k.pulls])]
        if all(kind.is_python_pop for kind in self.kinds) and self.random.random() < 0.15:
            self.groups["billing"] = [*self.groups["billing"], f"{DEAD_LETTERS}billing"]
        self.keys = self.some(KEYS, 1, 2, 3) + [""] * self.pick(0, 1, 1)
        # A command means little without the messages and the time that it needs.
        if self.pick(True, False):
            self._rates["slow handlers"] = 0.9
        if "jobs" in self.themes or self._needs_dead_letters:
            self._rates["failures"] = 0.9
        if "jobs" in self.themes:
            self._rates["delays"] = 0.4

    def _has_theme(self, *themes: str) -> bool:
        return any(theme in self.themes for theme in themes)

    def _draw_layout(self) -> Layout:
        """Draw few servers beyond those that the themes need, because each makes a run slower."""
        moves_members = self._has_theme("members", "machines")
        needs_groups = self._has_theme(
            "closures", "retirements", "placement", "resizes", "deletions"
        )
        is_replicated = moves_members or self.random.random() < (0.15 if self.has_faults else 0.02)
        if self._has_theme("placement") and self.pick(True, False):
            groups = self.pick(1, 1, 2)  # The cluster grows later.
        elif needs_groups:
            groups = self.pick(2, 2, 2, 2, 3)
        else:
            groups = self.pick(1, 1, 2 if self.has_faults else 1, 1 if is_replicated else 2)
        has_fixed_followers = is_replicated and not self._has_theme(*LARGE_THEMES)
        return Layout(
            groups=groups,
            members=3 if is_replicated else 1,
            standbys=self.pick(1, 1, 3) * self._has_theme("sites"),
            name_servers=self.pick(1, 1, 2) if needs_groups or self.has_faults else 1,
            has_spare=moves_members,
            uses_followers=has_fixed_followers and self.pick(True, False),
            shares_machines=self._has_theme("machines")
            or (groups > 1 and not has_fixed_followers and self.pick(True, False, False)),
            trims=self.random.random() < 0.12,
            has_short_routes=self._has_theme("resizes", "retirements"),
        )

    @property
    def _needs_dead_letters(self) -> bool:
        are_read = any(f"{DEAD_LETTERS}billing" in topics for topics in self.groups.values())
        return are_read or "dead letters" in self.themes

    def _define_topics(self) -> None:
        for topic in self.topics:
            if topic == LITE_TOPIC or self.pick(True, False):
                queues, broker = self.pick(1, 2), self.pick("", "", " -b broker-a")
                kinds = ["", "", "", " -o true", " -a +message.type=PRIORITY"]
                # The model does not know that a FIFO topic makes other consumers ordered.
                if all(kind.is_ordered for kind in self.kinds):
                    kinds.append(" -a +message.type=FIFO")
                kind = self.pick(*kinds)
                options = f"-w {queues} -r {queues}{broker}{_attributes(topic) or kind}"
                self.steps.append(Step(0, Dledger(line=f"admin updateTopic -t {topic} {options}")))
        if PERIODIC_GROUP in self.groups and self.pick(True, True, False):
            # A job's two keys are fixed, so the number of queues decides whether they ever move.
            queues, broker = self.pick(1, 4), self.pick("", " -b broker-a")
            line = f"admin updateTopic -t {PERIODIC_GROUP} -w {queues} -r {queues}{broker}"
            self.steps.append(Step(0, Dledger(line=line)))
        self.now_s = 0.5
        for node, broker in product(self.layout.nodes, self.brokers):
            options = f"-m {node} -a {self.layout.peer_address(broker, node)} -b {broker}"
            if node in STANDBY_NAMES:
                line = f"admin addMember {options} --site {STANDBY_SITE}"
                self.steps.append(Step(self.now_s, Dledger(line=line)))
                self.now_s += 1
            elif node == SPARE and "members" in self.themes and self.pick(True, True, False):
                line = f"admin addMember {options} --learner"
                self.steps.append(Step(self.now_s, Dledger(line=line)))
                self.now_s += 1

    # ---- steps

    def _send(self) -> Action:
        is_delayed, is_transaction = (
            self.sometimes("delays", 0.5),
            self.sometimes("transactions", 0.2),
        )
        is_keyed = not is_delayed or self.pick(True, False)
        is_stream = self.sometimes("streams", 0.5) and self.pick(True, False)
        return Send(
            name=f"m{len(self.steps)}",
            topic=self.pick(*self.topics),
            producer=self.pick("p1", "p1", "p1", "p2", f"p{len(self.steps)}"),
            key=",".join(
                self.pick(self.keys, self.some(self.keys, 1), self.some([*self.keys, ""], 1))
            )
            * is_keyed,
            tag=self.pick("a", "a", "b", "a,b,a") if any(self.filters) else "",
            count=20 if is_stream else self.pick(1, 2, 3, 4, 6),
            every_s=self.pick(0.0, 0.5 * is_stream, 0.5, 1.5, 4.0),
            concurrently=self.sometimes("concurrent sends", 0.5),
            as_batch=self.sometimes("batches", 0.2),
            timeout_s=self.pick(1.0, 3.0, 60.0) if self.sometimes("timeouts") else 10.0,
            priority=int(self.sometimes("priorities", 0.2)),
            delay_s=self.pick(1.0, 8.0, 8.0, 25.0) * is_delayed,
            names_the_time=is_delayed and self.pick(True, False, False),
            recall_after_s=self.pick(0.1, 0.99, 5.0)
            * (is_delayed and self.pick(True, True, False)),
            repeat_after_s=self.pick(0.1, 5.0, 40.0)
            * (self.sometimes("idempotency keys", 0.2) and not self.layout.has_rare_ticks),
            transaction_s=self.pick(0.1, 3.0, 20.0) * is_transaction,
            rolls_back=is_transaction and self.pick(True, False, False),
        )

    def _start_producer(self) -> Action:
        """Start a producer, which has no routes yet, and is patient enough to outlast a fault."""
        return Send(
            name=f"m{len(self.steps)}",
            topic=self.pick(*self.topics),
            producer=f"p{len(self.steps)}",
            key=",".join(self.keys),
            tag="a" * any(self.filters),
            count=self.pick(3, 6),
            every_s=self.pick(0.0, 1.5),
            concurrently=self.pick(True, False),
            timeout_s=60.0,
        )

    def _add_steady_traffic(self) -> None:
        """Send to each topic from the first message until now, so that every step meets work."""
        start = next(i for i, step in enumerate(self.steps) if isinstance(step.action, Send))
        at_s, tags = self.steps[start].at_s, "a,b" * any(self.filters)
        for topic in self.topics:
            send = Send(
                name=f"{STEADY_PREFIX}{topic}", topic=topic, key=",".join(self.keys), tag=tags
            )
            send = evolve(
                send, count=STEADY_MESSAGES, every_s=round(self.now_s / STEADY_MESSAGES, 2)
            )
            self.steps.insert(start + 1, Step(at_s, send))

    def _running(self, group: str) -> dict[int, Consume]:
        """Return the consumers that run in a group, by the index of their step."""
        return {
            index: action
            for index, step in enumerate(self.steps)
            if isinstance(action := step.action, Consume)
            if action.group == group and step.at_s + action.for_s > self.now_s
        }

    def _redeploy(self) -> Action | None:
        """Stop the consumers of a group, and perhaps start a new version before or after that."""
        self._stop_consumers("billing", self.now_s + self.pick(0.1, 0.1, 3))
        self.now_s += self.pick(0.2, 0.2, 2)
        if self.has_faults and self.pick(True, False):  # The brokers may be deployed too.
            self._add(self._restart())
        return self.pick(self._consume("billing"), self._consume("billing"), None)

    def _scale_out(self) -> Action | None:
        """Start another process of a consumer that is running."""
        by_group = [list(self._running(group).values()) for group in self.groups]
        growing = [running for running in by_group if 0 < len(running) < CONSUMERS_MAX]
        if not growing:
            return None
        return evolve(self.pick(*min(growing, key=len)), name=f"c{len(self.steps)}")

    def _stop_consumers(self, group: str, at_s: float) -> None:
        for index, action in self._running(group).items():
            step = self.steps[index]
            for_s = min(action.for_s, round(at_s - step.at_s, 3))
            self.steps[index] = evolve(step, action=evolve(action, for_s=for_s))

    def _consume(self, group: str = "", is_first: bool = False) -> Action | None:
        served = {step.action.group for step in self.steps if isinstance(step.action, Consume)}
        unserved = [name for name in self.groups if name not in served]
        group = group or self.pick(*unserved or ("billing", *self.groups))
        running = list(self._running(group).values())
        if len(running) >= CONSUMERS_MAX:
            return None
        lite = Kind(self._favourites.setdefault("lite", self.pick(Kind.LITE, Kind.EXCLUSIVE)))
        special = {LITE_GROUP: lite, PERIODIC_GROUP: Kind.PERIODIC}
        kind = special.get(group) or self.varied(f"kind of {group}", self.kinds)
        topics = self.groups[group]
        if self.sometimes("changes of topics"):
            topics = self.some(topics, 1)
        has_limit = kind.is_worker or kind.pulls
        fails = self.pick("first", "some", "all") * self.sometimes("failures", 0.75)
        failures = (
            "retry",
            "retry",
            "retry",
            "release",
            *["reject"] * (4 if self._needs_dead_letters else 1),
        )
        lease_s = self.pick(20.0, 20.0, 10.0 if kind.is_grpc else 4.0)
        consumer = Consume(
            name=f"c{len(self.steps)}",
            group=group,
            kind=kind,
            topics=",".join(sorted(topics)),
            tags="" if group in special else self.varied(f"filter of {group}", self.filters),
            uses_sql=group not in special and self.sometimes("SQL filters", 0.1),
            for_s=self.pick(0.5, 3.0, 8.0, 25.0, inf, inf, inf),
            is_killed=self.sometimes("kills"),
            is_cancelled=self.sometimes("cancellations"),
            starts_last=self.layout.trims and self.pick(True, False),
            concurrency=self.pick(1, 4, 4, 4),
            lease_s=lease_s,
            attempts=self.pick(0, 1, 2, 3) * has_limit,
            work_s=self.pick(0.3, 2.0, 2.0, 6.0, 6.0, 15.0, 15.0, 70.0)
            * self.sometimes("slow handlers", 0.85),
            timeout_s=1.0 * (kind.is_worker and self.sometimes("time limits", 0.2)),
            fails=fails,
            failure=self.pick(*failures) if fails else "retry",
            retry_after_s=self.pick(0.0, 1.0, 1.0, 1.0, 5.0, 20.0) if fails else 1.0,
            forwards_to="Mail" * (topics == ["Orders"] and self.sometimes("forwarding", 0.1)),
        )
        if is_first and (self._needs_dead_letters or self.pick(True, False)):
            # A bad release leaves dead letters, which the rest of the story has to cope with.
            return evolve(consumer, for_s=3.0, work_s=0.0, fails="all", failure="reject")
        return consumer

    def _arguments(self, template: str) -> dict[str, object]:
        group = self.mostly("group", list(self.groups))
        topic = self.pick(*(self.groups[group] if "{group}" in template else self.topics))
        queues = {"readQueueNums": 4, "writeQueueNums": self.pick(1, 2, 4)}
        nodes = [*self.layout.nodes, *[SPARE, SPARE] * self.layout.has_spare]
        broker, node = self.mostly("broker", self.brokers), self.mostly("node", nodes)
        if ("machine add" in template or "machine replace" in template) and self.pick(0, 1, 1):
            node = SPARE
        site = self.pick(STANDBY_SITE, STANDBY_SITE, MAIN_SITE)
        sends = [step.action for step in self.steps if isinstance(step.action, Send)]
        send = self.pick(*sends[-3:] or [Send(name="m")])
        return {
            "group": group,
            "other_group": self.pick(*self.groups),
            "topic": topic,
            "message": send.name + ".0" * (send.count > 1),
            "broker": broker,
            "node": node,
            "other_node": self.mostly("other node", [n for n in self.layout.nodes if n != SPARE]),
            "address": self.layout.address(GROUPS[0], node),
            "peer_address": self.layout.peer_address(broker, node),
            "site": site,
            "other_site": MAIN_SITE if site == STANDBY_SITE else STANDBY_SITE,
            "past": round(self.random.uniform(0, self.now_s + 2)),
            "waiting": f"--route-wait {12 if Kind.BROADCAST in self.kinds else 8}s",
            "small": self.pick(1, 2, 3, 4),
            "boolean": self.pick("true", "false"),
            "perm": self.pick(2, 4, 6),
            "attributes": _attributes(topic),
            "resend_to": f" --to {LITE_TOPIC}" * (group == LITE_GROUP),
            "definitions": f"'{json.dumps({'topicConfigTable': {'Orders': queues}})}'",
        }

    def _command(self) -> Action:
        """Add a few commands of one theme, as an operator does in one sitting. Return the last."""
        theme = self.pick(*self.themes)
        templates = COMMANDS[theme]
        if theme == "placement" and (len(self.brokers) == 1 or self.pick(True, False, False)):
            self._add(self._start_group())
            self.now_s += self.pick(1, 4)
        if self.has_faults and len(self.brokers) > 1 and self.sometimes("missing groups", 0.6):
            self._add(Outage(target=self.pick(*self.brokers), for_s=self.pick(3.0, 10.0, 10.0)))
        drawn = self.some(templates, 1, 2, 2, 3)
        *earlier, last = self.pick(drawn, sorted(drawn, key=templates.index))
        subject = self._arguments(" ".join(drawn))
        shell = f"s{len(self.steps)}" * self.pick(True, True, False)
        for template in earlier:
            self._add(evolve(self._command_line(template, subject), shell=shell))
        return evolve(self._command_line(last, subject), shell=shell)

    def _command_line(self, template: str, subject: dict[str, object]) -> Dledger:
        arguments = self.pick(subject, subject, subject, self._arguments(template))
        line = template.format(**arguments)
        if arguments["node"] in STANDBY_NAMES and line.split()[1] in ("add", "addMember"):
            line += f" --site {STANDBY_SITE}"
        occasion = OCCASIONS.get(" ".join(line.split()[:2]))
        if occasion and self.has_faults and self.pick(True, True, False):
            self._add(self._failure_of(occasion.format(**arguments)))
            self.now_s += self.pick(1, 6)
        if "unsubscribeGroup" in line and self.pick(True, True, False):  # Else it is refused.
            self._stop_consumers(str(arguments["group"]), self.now_s + 0.1)
            self.now_s += 2
        accident = self.pick("kill", "ctrl-c", "late", "late") * self.sometimes("accidents", 0.5)
        request = self.pick(1, 1, 1, 2, 2, 3, 4, 6)
        return Dledger(
            line=line,
            interrupts=self.random.random() < (0.75 if "{group}" in template else 0.25),
            previews=not WITHOUT_DRY_RUN & {*line.split()} and self.pick(True, False, False),
            kill_at=request * (accident == "kill"),
            ctrl_c_at=request * (accident == "ctrl-c"),
            late_at=request * (accident == "late"),
            late_s=self.pick(2.0, 8.0, 20.0) if accident == "late" else 8.0,
            repeats=int(self.pick(True, False) if accident else self.sometimes("repeats", 0.2)),
            insists=self.sometimes("insistence", 0.5),
        )

    def _query(self) -> Action:
        template = self.pick(*QUERIES)
        return Dledger(line=template.format(**self._arguments(template)))

    def _start_group(self) -> Action | None:
        if len(self.brokers) == len(GROUPS) or self.layout.shares_machines:
            return None
        self.brokers.append(GROUPS[len(self.brokers)])
        return StartGroup(group=self.brokers[-1])

    def _failure_of(self, servers: str) -> Action:
        group, _, node = servers.partition("/")
        if node and self.pick(True, False):
            return LoseDisk(group=group, node=node)
        if servers in (MAIN_SITE, STANDBY_SITE) and self.pick(True, False):
            return BadLink(source=MAIN_SITE, target=STANDBY_SITE, for_s=self.pick(20.0, 50.0))
        return Outage(target=servers, for_s=self.pick(10.0, 30.0))

    def _mishap(self, sender: str = "") -> Action:
        return Mishap(
            sender=sender,
            request=1 if sender.startswith("p") else self.pick(1, 2, 3, 4),
            after_s=self.pick(0.0, 0.0, 0.002, 0.005),
            how=self.pick(*OUTAGES, *BAD_LINKS, *["block-responses"] * 4),
            for_s=self.pick(0.5, 3.0, 3.0, 8.0),
        )

    def _restart(self) -> Action:
        """Make brokers forget what only their memory has. So short a fault excuses little."""
        return Outage(target=self.pick(*self.brokers), how=self.pick("kill", "stop"), for_s=0.1)

    def _fault(self) -> Action:
        broker, for_s = self.mostly("broker", self.brokers), self.pick(0.5, 3.0, 8.0, 20.0, 50.0)
        server = self.pick(broker, broker, broker, f"{broker}/leader", "namesrv", "servers")
        if len(self.layout.nodes) > 1:
            node = self.pick(*self.layout.nodes)
            server = self.pick(
                server,
                node,
                f"{broker}/majority",
                *[MAIN_SITE, MAIN_SITE, STANDBY_SITE] * bool(self.layout.standbys),
            )
            if self.layout.has_spare and self.sometimes("lost disks", 0.5):
                return LoseDisk(group=broker, node=node)
        consumers = [s.action.name for s in self.steps if isinstance(s.action, Consume)][-3:]
        if self.pick(True, False):
            how = self.pick(*OUTAGES, "kill")
            target = self.pick(server, *consumers[-1:]) if how == "freeze" else server
            return Outage(target=target, how=how, for_s=for_s)
        source = self.pick("p1", "operator", "namesrv", self.pick(*self.brokers), *consumers)
        if server == MAIN_SITE:
            source = self.pick(source, STANDBY_SITE, STANDBY_SITE)
        how = self.pick(*BAD_LINKS, "block")
        return BadLink(source=source, target=server, how=how, for_s=for_s)

    def _recover(self) -> Action:
        """Back up or restore one broker group, or the whole cluster."""
        backups = [step.action.group for step in self.steps if isinstance(step.action, BackUp)]
        if not backups or self.random.random() < 1 / 3:
            return BackUp(group=self.pick(self.pick(*self.brokers), ",".join(self.brokers)))
        saved, for_s = self.pick(*backups).split(","), self.pick(1.0, 10.0)
        unsaved = [broker for broker in self.brokers if broker not in saved]
        if len(self.brokers) == 1 or len(unsaved) > 1 or self.pick(True, False, False):
            return Restore(group=self.pick(*saved), for_s=for_s)
        without = self.pick(*unsaved or ("", *self.brokers))
        if without and self.layout.nodes != self.layout.founders:  # See `AVOIDED`.
            return Restore(group=self.pick(*saved), for_s=for_s)
        # An empty group can learn of the others only from its settings or from a name server.
        may_forget = self.layout.shares_machines or not without
        return Restore(
            group=",".join(self.some(self.brokers, len(self.brokers))),
            without=without,
            for_s=for_s,
            gap_s=self.pick(0.0, 3.0, 8.0, 20.0),
            name_servers=self.pick("", "restarted", *["emptied"] * may_forget),
        )


def _attributes(topic: str) -> str:
    return " -a +message.type=LITE" * (topic == LITE_TOPIC)
