"""The topics and consumer groups of a run, which are drawn from its features.

A run has few topics, so that its features meet in the same topic.
"""

import re
from enum import Enum, auto
from random import Random

from attrs import define, frozen

from chaos.sim.nodes.mix import Feature, Mix
from dledger_py.remoting.commands import attribute_names as names
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.commands.topics import CreateTopic

PREFIX = "App"
"""The start of the names of all topics and consumer groups."""

USER, SECRET = "application", "the secret of the application"
"""The applications' account if access control is enabled."""

LITE_NAMES = ("key0", "key1", "key2", "key3")
FAILING_KEY = "key1"
QUEUES_MAX = 6

KEEPING_RULES = (RetentionRule(forever=True), RetentionRule(until_consumed=True, age_hours=336))
RULES = (*KEEPING_RULES, *KEEPING_RULES, RetentionRule(size_bytes=20_000), RetentionRule())


class Shape(Enum):
    """The types of topic. Each value is the feature that it needs."""

    PLAIN = None
    KEYED = Feature.MESSAGE_GROUPS
    PRIORITY = Feature.PRIORITIES
    LITE = Feature.LITE_TOPICS
    COMPACTED = Feature.COMPACTION


class Mode(Enum):
    """The kinds of consumer."""

    PULL = auto()
    ORDERED_PULL = auto()
    POP = auto()
    ORDERED_POP = auto()
    KEYED_POP = auto()
    LITE = auto()
    GRPC = auto()
    KEYED_GRPC = auto()

    @property
    def is_ordered(self) -> bool:
        return self not in (Mode.PULL, Mode.POP, Mode.GRPC)

    @property
    def features(self) -> frozenset[Feature]:
        return frozenset(_MODE_FEATURES[self])


_MODE_FEATURES = {
    Mode.PULL: [Feature.PULLS],
    Mode.ORDERED_PULL: [Feature.PULLS, Feature.QUEUE_ORDER],
    Mode.POP: [Feature.POPS],
    Mode.ORDERED_POP: [Feature.POPS, Feature.QUEUE_ORDER],
    Mode.KEYED_POP: [Feature.POPS, Feature.MESSAGE_GROUPS],
    Mode.LITE: [Feature.LITE_TOPICS],
    Mode.GRPC: [Feature.GRPC],
    Mode.KEYED_GRPC: [Feature.GRPC, Feature.MESSAGE_GROUPS],
}


@define(eq=False, kw_only=True)
class Topic:
    """A topic, with the settings that the administrator currently wants."""

    name: str
    shape: Shape
    read_queues: int
    write_queues: int
    rule: RetentionRule
    keeps_queues: bool = True
    """Whether the administrator has neither deleted the topic nor changed its queues."""

    @property
    def has_keys(self) -> bool:
        return self.shape in (Shape.KEYED, Shape.LITE, Shape.COMPACTED)

    @property
    def may_change_rule(self) -> bool:
        return self.shape not in (Shape.LITE, Shape.COMPACTED)

    @property
    def is_kept(self) -> bool:
        return self.rule in KEEPING_RULES or self.rule.compacted

    def draw_queues(self, random: Random) -> None:
        """Choose a new number of write queues. Queues that may have messages remain readable."""
        self.write_queues = random.randint(1, QUEUES_MAX)
        self.read_queues = max(self.read_queues, self.write_queues)

    def definition(self) -> CreateTopic:
        attributes = {} if self.shape is Shape.LITE else self.rule.attributes()
        if self.shape in (Shape.PRIORITY, Shape.LITE):
            attributes[names.MESSAGE_TYPE] = self.shape.name
        return CreateTopic(
            topic=self.name,
            read_queue_nums=self.read_queues,
            write_queue_nums=self.write_queues,
            perm=6,
            attributes=",".join(f"+{name}={value}" for name, value in attributes.items()),
        )


@frozen(kw_only=True)
class Group:
    """A consumer group."""

    name: str
    topic: Topic
    mode: Mode
    has_retries_last: bool = False
    """Whether retries lose their priority."""

    @property
    def separates_keys(self) -> bool:
        """Whether a key that always fails leaves the others unaffected."""
        if self.topic.shape is Shape.LITE:  # Other consumers see one message group per queue.
            return self.mode is Mode.LITE
        return Feature.QUEUE_ORDER not in self.mode.features

    def definition(self) -> GroupConfig:
        attributes = {}
        if self.mode is Mode.LITE:
            attributes[f"+{names.LITE_PARENT}"] = self.topic.name
        if self.mode is Mode.KEYED_GRPC:
            attributes[f"+{names.ORDER_SCOPE}"] = "message_group"
        if self.has_retries_last:
            attributes[f"+{names.PRIORITY_RETRIES}"] = "last"
        return GroupConfig(
            group_name=self.name,
            consume_message_orderly=self.mode.is_ordered,
            attributes=attributes,
        )


def draw_topics(mix: Mix, random: Random) -> list[Topic]:
    """Draw a plain topic, and one for each other shape that the run uses."""
    topics = []
    for shape in Shape:
        if shape.value is not None and shape.value not in mix:
            continue
        queues = random.choice((1, 2, 4, 4))
        topic = Topic(
            name=f"{PREFIX}{shape.name.title()}",
            shape=shape,
            read_queues=queues,
            write_queues=queues,
            rule=RetentionRule(compacted=shape is Shape.COMPACTED),
        )
        if Feature.RULES in mix and topic.may_change_rule:
            topic.rule = random.choice(RULES)
        topics.append(topic)
    return topics


def draw_groups(mix: Mix, random: Random, topics: list[Topic]) -> list[Group]:
    """Draw consumer groups until every topic is read and every possible mode is used."""
    modes: list[Mode] = [
        mode for mode in Mode if mode is not Mode.LITE and mode.features <= mix.features
    ]
    modes = modes or [Mode.PULL]
    random.shuffle(modes)
    pairs = [
        (topics[number % len(topics)], modes[number % len(modes)])
        for number in range(max(2, len(topics), len(modes)))
    ]
    pairs += [(topic, Mode.LITE) for topic in topics if topic.shape is Shape.LITE]
    by_shape = {topic.shape: topic for topic in topics}
    if Feature.HOT_KEY in mix:
        pairs.append((by_shape[Shape.KEYED], Mode.KEYED_POP))
    if Feature.OUTAGE in mix and Shape.PRIORITY in by_shape:
        pairs.append((by_shape[Shape.PRIORITY], Mode.POP))
    return [
        Group(
            name=f"{topic.name}-{mode.name.lower()}-{number}",
            topic=topic,
            mode=mode,
            has_retries_last=topic.shape is Shape.PRIORITY and random.random() < 0.25,
        )
        for number, (topic, mode) in enumerate(pairs)
    ]


def values_in(content: bytes) -> tuple[str, ...]:
    """Return the values of the applications' messages in a part of a log or a chunk."""
    pattern = rf"{PREFIX}[A-Za-z]+-\d{{5}}".encode()
    return tuple(value.decode() for value in re.findall(pattern, content))
