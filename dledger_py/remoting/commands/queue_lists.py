"""A topic's *queue list*: the queues over which producers distribute keys, in their order.

The list includes broker groups that are down or closed, so that no key moves while one is away. On
the wire, it has the form of RocketMQ's `orderTopicConf`, such as `broker-a:4;broker-b:4`.

Source: MQClientInstance.topicRouteData2TopicPublishInfo.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from dledger_py.remoting.commands.attribute_names import CLEANUP_POLICY, MESSAGE_TYPE
from dledger_py.remoting.commands.routes import TopicRoute
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE

if TYPE_CHECKING:  # A client that only sends needs no settings.
    from dledger_py.remoting.commands.topics import TopicConfig

QUEUES_MAX: Final = 65_536
"""The brokers' limit on the queues of one topic."""


def queue_counts(route: TopicRoute) -> dict[str, int]:
    """Return the number of queues of each broker group in a route's queue list, in list order.

    An entry that an operator has written may be out of date, so `orderTopicConf` applies only if it
    is the only list. Without a valid list, the route's writable queues are used.
    """
    for text in filter(None, (route.queue_list, route.order_topic_conf)):
        if counts := {name: count for name, count in parse_queue_list(text).items() if count}:
            return counts
    return dict(
        sorted(
            (queues.broker_name, queues.write_queue_nums)
            for queues in route.queue_datas
            if queues.perm & PERM_WRITE and queues.write_queue_nums
        )
    )


def listed_hosts(route: TopicRoute) -> set[str] | None:
    """Return all broker groups that have a route's topic, or None if that is unknown."""
    return set(parse_queue_list(route.queue_list)) if route.queue_list else None


def format_queue_list(counts: Mapping[str, int]) -> str:
    """Return the list for these queue counts, with the broker groups sorted by name."""
    return ";".join(f"{name}:{count}" for name, count in sorted(counts.items()))


def is_ordered(config: TopicConfig) -> bool:
    """Check whether a topic's settings declare that each key must stay in one queue."""
    return declares_order(config.order, config.attributes)


def declares_order(order: bool, attributes: Mapping[str, str]) -> bool:
    """Like `is_ordered`, but for a topic's order flag and attributes."""
    return (
        order
        or attributes.get(MESSAGE_TYPE) in ("FIFO", "LITE")
        or attributes.get(CLEANUP_POLICY) == "COMPACTION"
    )


def parse_queue_list(text: str) -> dict[str, int]:
    """Parse a list. Operators can write one by hand, and a malformed one counts as empty."""
    counts = {}
    for part in filter(None, text.split(";")):
        name, _, digits = part.partition(":")
        if not (digits.isdecimal() and len(digits) < 10 and int(digits) <= QUEUES_MAX):
            return {}
        counts[name] = int(digits)
    return counts
