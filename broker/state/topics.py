"""The topics of this broker group and their settings.

See also: `commands.topics_and_groups` changes this table, `names` validates topic names, and
`queues` tracks the offsets of the queues.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.state import names
from dledger_py.broker.state.attributes import Attributes
from dledger_py.broker.state.config_tables import ConfigTable
from dledger_py.broker.state.timer_wheel import LEVELS_MS, WHEEL_QUEUES

PERM_READ: Final = 4
PERM_WRITE: Final = 2
PERM_INHERIT: Final = 1
PERM_MAX: Final = PERM_READ | PERM_WRITE | PERM_INHERIT

FILTER_TYPES: Final = frozenset({"SINGLE_TAG", "MULTI_TAG"})

QUEUES_MAX: Final = 65_536
"""The maximum number of queues per topic. RocketMQ has no limit, but tools list every queue in a
single response.
"""
TOPICS_MAX: Final = 100_000  # This bounds the memory that clients can consume.
# Both limits affect the results of commands, so raising either requires a coordinated upgrade.


@frozen(kw_only=True)
class TopicConfig:
    """The settings of a topic, with the defaults of RocketMQ's `TopicConfig.java`."""

    name: str
    read_queues: int = 16
    write_queues: int = 16
    perm: int = PERM_READ | PERM_WRITE
    filter_type: str = "SINGLE_TAG"
    sys_flag: int = 0
    order: bool = False
    attributes: Attributes = ()

    @property
    def queues(self) -> int:
        """The number of queues that may contain messages, including read-only queues."""
        return max(self.read_queues, self.write_queues)

    @property
    def readable(self) -> bool:
        """Whether consumers may pull from the topic."""
        return bool(self.perm & PERM_READ)

    @property
    def writable(self) -> bool:
        """Whether producers may send to the topic."""
        return bool(self.perm & PERM_WRITE)

    @property
    def listed_queues(self) -> int:
        """The number of queues that this broker group contributes to the topic's queue list."""
        return self.write_queues if self.writable else 0

    @property
    def inheritable(self) -> bool:
        """Whether the topic can be a template for automatically created topics."""
        return bool(self.perm & PERM_INHERIT)


@define
class Topics(ConfigTable[TopicConfig]):
    """The table of all topics, including internal topics and retry topics."""

    _sorted: tuple[list[str], list[str]] | None = field(default=None, init=False, eq=False)
    """Sorted lists of the names and of the reversed names. Both are built on the first search."""

    def starting_with(self, prefix: str) -> list[str]:
        """Return the names with this prefix, without scanning all names."""
        return _with_prefix(self._sorted_names()[0], prefix)

    def ending_with(self, suffix: str) -> list[str]:
        """Return the names with this suffix, without scanning all names."""
        return [name[::-1] for name in _with_prefix(self._sorted_names()[1], suffix[::-1])]

    def put(self, configs: Iterable[TopicConfig], stamped_ms: int) -> tuple[str, ...]:
        configs = tuple(configs)
        if self._sorted is not None:
            for name in {config.name for config in configs if config.name not in self.by_name}:
                insort(self._sorted[0], name)
                insort(self._sorted[1], name[::-1])
        return super().put(configs, stamped_ms)

    def restore(self, config: TopicConfig) -> None:
        self._sorted = None
        super().restore(config)

    def drop(self, name: str, stamped_ms: int) -> bool:
        if self._sorted is not None and name in self.by_name:
            for sorted_names, key in zip(self._sorted, (name, name[::-1]), strict=True):
                del sorted_names[bisect_left(sorted_names, key)]
        return super().drop(name, stamped_ms)

    def _sorted_names(self) -> tuple[list[str], list[str]]:
        if self._sorted is None:
            self._sorted = sorted(self.by_name), sorted(name[::-1] for name in self.by_name)
        return self._sorted


def _with_prefix(sorted_names: list[str], prefix: str) -> list[str]:
    """Return the names with this prefix from a sorted list.

    Names are ASCII, so every match sorts before the prefix followed by U+0080.
    """
    return sorted_names[
        bisect_left(sorted_names, prefix) : bisect_left(sorted_names, prefix + "\x80")
    ]


def settings_error(config: TopicConfig) -> str | None:
    """Return an error message if the topic's settings are invalid. The name is not checked."""
    for kind, queues in (("read", config.read_queues), ("write", config.write_queues)):
        # RocketMQ lets an operator reduce either count to zero in order to drain a topic.
        if not 0 <= queues <= QUEUES_MAX:
            return (
                f"invalid {kind} queue count {queues} for topic {config.name!r} (expected 0 to "
                f"{QUEUES_MAX})"
            )
    if not 0 <= config.perm <= PERM_MAX:
        return (
            f"invalid perm value {config.perm} for topic {config.name!r} (expected 0 to {PERM_MAX})"
        )
    if config.filter_type not in FILTER_TYPES:
        return f"unknown filter type {config.filter_type!r} for topic {config.name!r}"
    return None


def topic_from_template(name: str, template: TopicConfig, queues: int) -> TopicConfig:
    """Return the settings for a topic that is created by a producer's first message."""
    queue_count = max(1, min(queues, template.write_queues))
    return TopicConfig(
        name=name,
        read_queues=queue_count,
        write_queues=queue_count,
        perm=template.perm & ~PERM_INHERIT,
        sys_flag=template.sys_flag,
        filter_type=template.filter_type,
    )


def retry_topic(group: str, queues: int = 1) -> TopicConfig:
    """Return the settings of a consumer group's retry topic."""
    return _topic(names.retry_topic_name(group), max(1, queues), PERM_READ | PERM_WRITE)


def pop_retry_topic(group: str, topic: str) -> TopicConfig:
    """Return the settings of the topic that receives new pop retries for a group and a topic."""
    return _topic(names.pop_retry_topic_name(group, topic), 1, PERM_READ | PERM_WRITE)


def dead_letter_topic(group: str) -> TopicConfig:
    """Return the settings of a consumer group's dead-letter topic."""
    return _topic(names.dead_letter_topic_name(group), 1, PERM_READ | PERM_WRITE)


def standard_topics(
    cluster: str, broker: str, *, auto_create: bool = True, trace: bool = True
) -> tuple[TopicConfig, ...]:
    """Return the topics that every broker group starts with, as in RocketMQ.

    `auto_create` adds the template topic, which lets producers create a topic by sending to it.
    `trace` adds the trace topic, which Go clients require before they send traces. If the cluster
    and the broker have the same name, the cluster's topic is used for both.
    """
    all_bits = PERM_READ | PERM_WRITE | PERM_INHERIT
    read_write = PERM_READ | PERM_WRITE
    configs = (
        *((_topic(names.TEMPLATE_TOPIC, 8, all_bits),) if auto_create else ()),
        _topic(cluster, 16, all_bits),
        _topic(broker, 1, all_bits),
        _topic(names.SELF_TEST_TOPIC, 1, read_write),
        _topic(names.BENCHMARK_TOPIC, 1024, read_write),
        _topic(names.OFFSET_MOVED_TOPIC, 1, read_write),
        _topic(names.SCHEDULE_TOPIC, len(LEVELS_MS), read_write),
        _topic(names.HALF_TOPIC, 1, read_write),
        _topic(names.HALF_OP_TOPIC, 1, read_write),
        _topic(names.reply_topic_name(cluster), 1, read_write),
        _topic(names.revive_topic_name(cluster), 8, read_write),
        _topic(names.broker_member_topic_name(broker), 1, PERM_INHERIT),
        _topic(names.TIMER_TOPIC, WHEEL_QUEUES, read_write),
        *((_topic(names.TRACE_TOPIC, 1, read_write),) if trace else ()),
    )
    return tuple({config.name: config for config in reversed(configs)}.values())[::-1]


def _topic(name: str, queues: int, perm: int) -> TopicConfig:
    return TopicConfig(name=name, read_queues=queues, write_queues=queues, perm=perm)
