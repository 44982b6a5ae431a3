"""Draws a story from a seed.

As in swarm testing, each story first draws a small cast and a few kinds of step, and then uses only
those. Features therefore meet in one consumer group, one topic and one key.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from itertools import product
from math import inf
from random import Random
from typing import TypeVar

from attrs import define, field

from chaos.sim.nodes.members import STANDBY_NAMES, STANDBY_SITE
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.commands import Dledger
from chaos.sim.search.actions.consumers import KEYS, Consume
from chaos.sim.search.actions.producers import LITE_TOPIC, Send
from chaos.sim.search.actions.servers import BackUp, BadLink, LoseDisk, Outage, Restore, StartGroup
from chaos.sim.search.cluster import GROUPS, SPARE, Layout
from chaos.sim.search.command_lines import COMMANDS, WITHOUT_DRY_RUN
from chaos.sim.search.model.history import DEAD_LETTERS, PERIODIC_GROUP, Kind
from chaos.sim.search.story import Step, Story
from dledger_py.terms import MAIN_SITE

T = TypeVar("T")

LARGE_THEMES = ("members", "machines", "sites")

CONSUMERS_MAX = 3
"""The number of consumers that run in one group at a time."""


def draw_story(seed: int) -> Story:
    """Return the story of a seed. Those of even seeds have no faults of networks or machines."""
    return _Author(Random(f"{seed}/story"), has_faults=seed % 2 == 1).write(seed)


@define(eq=False)
class _Author:
    random: Random
    has_faults: bool
    now_s: float = 0.0
    pace: float = 1.0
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
    _rates: dict[str, float] = field(factory=dict)

    def write(self, seed: int) -> Story:
        self._draw_cast()
        self._define_topics()
        draws: dict[Callable[[], Action | None], float] = {
            self._send: self.pick(2, 4),
            self._consume: self.pick(1, 2, 3),
            self._command: self.pick(1, 2, 4) * bool(self.themes),
            self._count: 1,
            self._start_group: 0.5 * self.sometimes("new groups", 0.3),
            self._fault: self.pick(1, 2) * self.has_faults,
            self._recover: self.pick(0, 0, 0, 1) * self.has_faults,
        }
        for first_draw in self.some((self._send, self._consume), 0, 1, 2, 2):
            self._add(first_draw())
        for _ in range(self.random.randint(8, 30)):
            (draw,) = self.random.choices(list(draws), list(draws.values()))
            self._add(draw())
        if not any(isinstance(step.action, Consume) for step in self.steps):
            self._add(self._consume())
        self.now_s += self.pick(0, 5, 15)
        self._add(self._count())
        return Story(seed, self.layout, tuple(self.steps))

    # ---- chance

    def pick(self, *choices: T) -> T:
        return self.random.choice(choices)

    def some(self, choices: Sequence[T], *counts: int) -> list[T]:
        return self.random.sample(choices, min(len(choices), self.pick(*counts)))

    def sometimes(self, feature: str, share_of_stories: float = 0.3) -> bool:
        """Return False in most stories, and True about half of the time in the others."""
        if feature not in self._rates:
            is_used = self.random.random() < share_of_stories
            self._rates[feature] = self.pick(0.25, 0.5, 0.9) * is_used
        return self.random.random() < self._rates[feature]

    def _add(self, action: Action | None) -> None:
        if action is not None:
            self.steps.append(Step(round(self.now_s, 3), action))
            scale_s = self.random.choices((0.01, 0.5, 3, 12, 70), (2, 4, 6, 3, 0.5))[0]
            self.now_s += self.random.random() * min(self.pace * scale_s, 70)

    # ---- the cast

    def _draw_cast(self) -> None:
        # Stories with many servers are slow, so their themes are rare.
        themes = [theme for theme in COMMANDS if theme not in LARGE_THEMES or self.pick(0, 1)]
        self.themes = self.some(themes, 0, 1, 1, 2, 2, 3)
        moves_members = bool({"members", "machines"} & {*self.themes})
        needs_groups = {"closures", "retirements"} & {*self.themes}
        needs_members = moves_members or self.random.random() < (0.3 if self.has_faults else 0.05)
        self.layout = Layout(
            groups=self.pick(2, 2, 3) if needs_groups else self.pick(1, 1, 2, 2),
            members=3 if needs_members else 1,
            standbys=self.pick(1, 3) * ("sites" in self.themes),
            name_servers=self.pick(1, 2) if needs_groups or self.has_faults else 1,
            has_spare=moves_members,
            uses_followers=needs_members
            and not {*LARGE_THEMES} & {*self.themes}
            and self.pick(True, False),
            shares_machines="machines" in self.themes,
        )
        self.brokers = list(GROUPS[: self.layout.groups])
        self.topics = self.pick(["Orders"], ["Orders"], ["Orders"], ["Orders", "Mail"])
        self.groups = {"billing": self.topics}
        for group, topics, share in (
            ("shipping", self.topics, 0.2),
            ("audit", [f"{DEAD_LETTERS}billing"], 0.15),
            ("gateway", [LITE_TOPIC], 0.12),
            (PERIODIC_GROUP, [PERIODIC_GROUP], 0.12),
        ):
            if self.random.random() < share:
                self.groups[group] = topics
        if "gateway" in self.groups:
            self.topics = [*self.topics, LITE_TOPIC]
        kinds = [kind for kind in Kind if kind not in (Kind.LITE, Kind.PERIODIC)]
        moves_keys = {"resizes", "retirements", "closures", "topics", "imports"} & {*self.themes}
        if self.pick(True, False, bool(moves_keys)):
            kinds = [kind for kind in kinds if kind.is_ordered]
        self.kinds = self.some(kinds, 1, 1, 2, 2, 3)
        self.keys = self.some(("", *KEYS), 1, 2, 4)
        # A command means little without the messages and the time that it needs.
        if {"jobs", "dead letters"} & {*self.themes} or "audit" in self.groups:
            self._rates["failures"] = 0.9
        if "jobs" in self.themes:
            self._rates["delays"] = 0.4
        if {"resizes", "retirements"} & {*self.themes}:
            self.pace = self.pick(1, 2, 3)
        self.filters = self.pick([""], [""], [""], ["a"], ["a", "b"], ["a", "a,b"], ["a", "b", ""])

    def _define_topics(self) -> None:
        for topic in self.topics:
            if topic == LITE_TOPIC or self.pick(True, False):
                queues, broker = self.pick(1, 2), self.pick("", "", " -b broker-a")
                options = f"-w {queues} -r {queues}{broker}{_attributes(topic)}"
                self.steps.append(Step(0, Dledger(line=f"admin updateTopic -t {topic} {options}")))
        self.now_s = 0.5
        for node, broker in product(self.layout.nodes, self.brokers):
            if node in STANDBY_NAMES:
                options = f"-m {node} -a {self.layout.peer_address(broker, node)} -b {broker}"
                line = f"admin addMember {options} --site {STANDBY_SITE}"
                self.steps.append(Step(self.now_s, Dledger(line=line)))
                self.now_s += 1

    # ---- steps

    def _send(self) -> Action:
        is_delayed, is_transaction = self.sometimes("delays"), self.sometimes("transactions", 0.2)
        return Send(
            name=f"m{len(self.steps)}",
            topic=self.pick(*self.topics),
            producer=self.pick("p1", "p1", "p2"),
            key=self.pick(*self.keys),
            tag=self.pick("a", "a", "b") if any(self.filters) else "",
            count=self.pick(1, 1, 2, 3, 6, 40 if self.sometimes("floods", 0.1) else 1),
            every_s=self.pick(0.0, 0.0, 0.5, 4.0),
            concurrently=self.sometimes("concurrent sends", 0.5),
            delay_s=self.pick(1.0, 8.0, 45.0) * is_delayed,
            recall_after_s=self.pick(0.1, 0.99, 5.0)
            * (is_delayed and self.sometimes("recalls", 0.5)),
            repeat_after_s=self.pick(0.1, 5.0, 40.0) * self.sometimes("idempotency keys", 0.2),
            transaction_s=self.pick(0.1, 3.0, 20.0) * is_transaction,
            rolls_back=is_transaction and self.pick(True, False, False),
        )

    def _consume(self) -> Action | None:
        group = self.pick("billing", *self.groups)
        running = [
            action
            for step in self.steps
            if isinstance(action := step.action, Consume)
            if action.group == group and step.at_s + action.for_s > self.now_s
        ]
        if len(running) >= CONSUMERS_MAX:
            return None
        special = {"gateway": Kind.LITE, PERIODIC_GROUP: Kind.PERIODIC}
        kind = special.get(group) or self.pick(*self.kinds)
        if kind is Kind.BROADCAST:
            group += "-broadcast"
        topics = self.groups[group.removesuffix("-broadcast")]
        if not running and self.sometimes("changes of topics"):
            topics = self.some(topics, 1)
        has_limit = kind.is_worker or kind.pulls
        fails = self.pick("first", "some", "all") * self.sometimes("failures", 0.75)
        lease_s = self.pick(20.0, 20.0, 10.0 if kind.is_grpc else 4.0)
        return Consume(
            name=f"c{len(self.steps)}",
            group=group,
            kind=kind,
            topics=running[0].topics if running else ",".join(sorted(topics)),
            tags="" if group in special else self.pick(*self.filters),
            uses_sql=group not in special and self.sometimes("SQL filters", 0.1),
            for_s=self.pick(0.5, 3.0, 8.0, 25.0, inf, inf),
            is_killed=self.sometimes("kills"),
            concurrency=self.pick(1, 4),
            lease_s=lease_s,
            attempts=self.pick(0, 1, 2, 3) * has_limit,
            work_s=self.pick(0.3, 2.0, 6.0, 15.0) * self.sometimes("slow handlers", 0.7),
            timeout_s=1.0 * (kind.is_worker and self.sometimes("time limits", 0.2)),
            fails=fails,
            failure=self.pick("retry", "retry", "retry", "reject", "release") if fails else "retry",
            retry_after_s=self.pick(0.0, 1.0, 1.0, 5.0, 30.0) if fails else 1.0,
            forwards_to="Mail" * (topics == ["Orders"] and self.sometimes("forwarding", 0.1)),
        )

    def _command(self) -> Action:
        template = self.pick(*COMMANDS[self.pick(*self.themes)])
        group = self.pick("billing", *self.groups)
        topic = self.pick(*(self.groups[group] if "{group}" in template else self.topics))
        queues = {"readQueueNums": 4, "writeQueueNums": self.pick(1, 2, 4)}
        broker, node = self.pick(*self.brokers, self.brokers[-1]), self.pick(*self.layout.nodes)
        if template.startswith(("machine add", "machine replace")) and self.pick(0, 1, 1):
            node = SPARE
        if node in STANDBY_NAMES and " add" in template:
            template += f" --site {STANDBY_SITE}"
        line = template.format(
            group=group,
            other_group=self.pick(*self.groups),
            topic=topic,
            broker=broker,
            node=node,
            other_node=self.pick(*self.layout.nodes),
            address=self.layout.address(GROUPS[0], node),
            peer_address=self.layout.peer_address(broker, node),
            site=self.pick(STANDBY_SITE, STANDBY_SITE, MAIN_SITE),
            past=round(self.random.uniform(0, self.now_s + 2)),
            waiting=f"--route-wait {60 if Kind.BROADCAST in self.kinds else 35}s",
            small=self.pick(1, 2, 3, 4),
            boolean=self.pick("true", "false"),
            perm=self.pick(2, 4, 6),
            attributes=_attributes(topic),
            resend_to=f" --to {LITE_TOPIC}" * (group == "gateway"),
            definitions=f"'{json.dumps({'topicConfigTable': {'Orders': queues}})}'",
        )
        accident = self.pick("kill", "ctrl-c", "late", "late") * self.sometimes("accidents", 0.5)
        request = self.pick(1, 1, 1, 2, 2, 3, 4, 6)
        return Dledger(
            line=line,
            previews=not WITHOUT_DRY_RUN & {*line.split()} and self.pick(True, False, False),
            kill_at=request * (accident == "kill"),
            ctrl_c_at=request * (accident == "ctrl-c"),
            late_at=request * (accident == "late"),
            late_s=self.pick(2.0, 8.0, 20.0) if accident == "late" else 8.0,
            repeats=int(self.pick(True, False) if accident else self.sometimes("repeats", 0.2)),
            insists=self.sometimes("insistence", 0.5),
        )

    def _count(self) -> Action:
        query = self.pick("consumerProgress", "consumerProgress", "jobs retrying", "jobs scheduled")
        return Dledger(line=f"admin {query} -g {self.pick('billing', *self.groups)}")

    def _start_group(self) -> Action | None:
        if len(self.brokers) == len(GROUPS) or self.layout.shares_machines:
            return None
        self.brokers.append(GROUPS[len(self.brokers)])
        return StartGroup(group=self.brokers[-1])

    def _fault(self) -> Action:
        broker, for_s = self.pick(*self.brokers), self.pick(0.5, 3.0, 8.0, 20.0, 50.0)
        server = self.pick(broker, broker, f"{broker}/leader", "namesrv", "servers")
        if len(self.layout.nodes) > 1:
            node = self.pick(*self.layout.nodes)
            server = self.pick(
                server, node, *[MAIN_SITE, MAIN_SITE, STANDBY_SITE] * bool(self.layout.standbys)
            )
            if self.layout.has_spare and self.sometimes("lost disks", 0.5):
                return LoseDisk(group=broker, node=node)
        consumers = [s.action.name for s in self.steps if isinstance(s.action, Consume)][-3:]
        if self.pick(True, False):
            how = self.pick("kill", "kill", "stop", "freeze")
            target = self.pick(server, *consumers[-1:]) if how == "freeze" else server
            return Outage(target=target, how=how, for_s=for_s)
        source = self.pick("p1", "operator", "namesrv", self.pick(*self.brokers), *consumers)
        if server == MAIN_SITE:
            source = self.pick(source, STANDBY_SITE, STANDBY_SITE)
        how = self.pick("block", "block", "block-responses", "reset", "slow")
        return BadLink(source=source, target=server, how=how, for_s=for_s)

    def _recover(self) -> Action:
        backups = [step.action.group for step in self.steps if isinstance(step.action, BackUp)]
        if backups and self.random.random() < 2 / 3:
            return Restore(group=self.pick(*backups), for_s=self.pick(1.0, 10.0))
        return BackUp(group=self.pick(*self.brokers))


def _attributes(topic: str) -> str:
    return " -a +message.type=LITE" * (topic == LITE_TOPIC)
