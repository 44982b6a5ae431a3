"""Adds a write-only alias for a broker group to routes. The alias points to a follower.

Apache's producers retry a failed send with a different broker name from the route. A topic on a
single broker group has no other name, so these producers keep sending to a dead leader until they
refresh the route. Because followers forward sends, the alias lets the retry reach whichever member
is the leader. This module does no I/O.

Invariants:
- The alias has as many write queues as the group. A selector that computes `hash % len(queues)`
  therefore maps each key to the same queue id with or without the alias.
- A route always has two writable names, regardless of which members are registered. A failure
  changes only the addresses behind those names. Keys therefore map to the same queues, and clients'
  cached queue lists stay valid.
- The group's real name comes first, even when sorted, because `mqadmin` reads the first entry.

See also: docs/reference/write-only-names.md.
"""

from collections.abc import Callable
from typing import Final

from attrs import evolve

from dledger_py.namesrv.records import MASTER_ID
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topic_permissions import PERM_INHERIT, PERM_WRITE

SUFFIX: Final = "~write-only"
"""The suffix of the alias. Clients split names on `@`, `:`, `;` and spaces, but not on a tilde."""

_INTERNAL_PREFIXES: Final = ("%RETRY%", "%DLQ%", "rmq_sys_", "RMQ_SYS_")
"""The prefixes of topics whose routes get no alias.

Admin tools query every broker name in the routes of these topics, so an alias would make them count
the results twice.
"""


def with_write_only_name(
    topic: str, route: TopicRoute, can_have_name: Callable[[str], bool]
) -> TopicRoute:
    """Add an alias for the route's only writable group, if `can_have_name` allows it.

    The route is returned unchanged if it has several writable groups, because producers can already
    retry with another name. It is also unchanged if it has an `orderTopicConf`, because producers
    may then use only the names in that list.
    """
    writable = [
        queues
        for queues in route.queue_datas
        if queues.perm & PERM_WRITE and queues.write_queue_nums
    ]
    if len(writable) != 1 or route.order_topic_conf or topic.startswith(_INTERNAL_PREFIXES):
        return route
    queues = writable[0]
    if not can_have_name(queues.broker_name):
        return route
    group = next(group for group in route.broker_datas if group.broker_name == queues.broker_name)
    if topic in (group.cluster, group.broker_name):  # Tools and proxies use these to list brokers.
        return route
    original, alias = _with_two_masters(group)
    return evolve(
        route,
        broker_datas=(
            *(original if other is group else other for other in route.broker_datas),
            alias,
        ),
        queue_datas=(*route.queue_datas, _write_only(queues)),
    )


def _with_two_masters(group: BrokerData) -> tuple[BrokerData, BrokerData]:
    """Return two entries for the group, one under its real name and one under its alias.

    The entries point to different members if possible. During an election, a follower is shown as
    the master, because clients cache the route for 30 s and the follower holds sends until there is
    a leader.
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
