"""Adds a second, write-only broker name for a group, which points to a follower.

Apache's producers retry a failed send on another broker name in the route. A topic on a single
broker group has no other name, so they keep sending to a dead leader until they refresh the route.
Because followers forward sends, the second name lets the retry reach whichever member is the
leader. This module does no I/O.

Invariants:
- The second name has as many write queues as the group. A selector that computes
  `hash % len(queues)` therefore maps each key to the same queue id with or without it.
- There are always two writable names, whichever members are registered. A failure changes only
  their addresses, so no selector moves a key, and a queue that a client has cached stays valid.
- The group's real name comes first, even when sorted, because `mqadmin` reads the first entry.

See also: docs/decisions/write-only-names.md.
"""

from collections.abc import Callable
from typing import Final

from attrs import evolve

from dledger_py.namesrv.records import MASTER_ID
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topics import PERM_INHERIT, PERM_WRITE

SUFFIX: Final = "~write-only"
"""The suffix of the second name. Clients split on `@`, `:`, `;` and spaces, but not on a tilde."""

_INTERNAL_PREFIXES: Final = ("%RETRY%", "%DLQ%", "rmq_sys_", "RMQ_SYS_")
"""The prefixes of topics that get no second name.

Tools query every broker name in the routes of these topics, and would count the results twice.
"""


def with_write_only_name(
    topic: str, route: TopicRoute, can_have_name: Callable[[str], bool]
) -> TopicRoute:
    """Add a second name for the route's only writable group, if `can_have_name` allows it.

    Other routes are returned unchanged. With several writable groups, a producer already has
    another name to retry on. With an order configuration, producers may use only the names that it
    lists.
    """
    writable = [queues for queues in route.queue_datas if queues.perm & PERM_WRITE]
    if len(writable) != 1 or route.order_topic_conf or topic.startswith(_INTERNAL_PREFIXES):
        return route
    queues = writable[0]
    if not can_have_name(queues.broker_name):
        return route
    group = next(group for group in route.broker_datas if group.broker_name == queues.broker_name)
    if topic in (group.cluster, group.broker_name):  # Tools and proxies use these to list brokers.
        return route
    own, second = _with_two_masters(group)
    return evolve(
        route,
        broker_datas=(*(own if other is group else other for other in route.broker_datas), second),
        queue_datas=(*route.queue_datas, _write_only(queues)),
    )


def _with_two_masters(group: BrokerData) -> tuple[BrokerData, BrokerData]:
    """Return the group under its real name and its second name, at different members if possible.

    During an election a follower is shown as the master, because clients cache the route for 30 s
    and the follower suspends a send until there is a leader.
    """
    (_, first), *others = sorted(group.broker_addrs.items())
    second = others[0][1] if others else first
    return (
        evolve(group, broker_addrs={MASTER_ID: first, **dict(others)}),
        evolve(group, broker_name=group.broker_name + SUFFIX, broker_addrs={MASTER_ID: second}),
    )


def _write_only(queues: QueueData) -> QueueData:
    # Clients derive the write queues of a new topic from the read queues of the template topic.
    is_template = queues.perm & PERM_INHERIT
    return evolve(
        queues,
        broker_name=queues.broker_name + SUFFIX,
        perm=PERM_WRITE,
        read_queue_nums=queues.read_queue_nums if is_template else 0,
    )
