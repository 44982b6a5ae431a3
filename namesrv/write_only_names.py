"""A second, write-only broker name for a group, at the address of a follower. Pure.

Apache's producers retry a failed send at another broker name of their route. A topic on one broker
group has no other name, so they call a dead leader until they refresh the route. Followers forward
sends, so the second name gives the retry a way to whichever member leads.

Invariants:
- The second name has as many write queues as the group. A selector that computes
  `hash % len(queues)` therefore gives each key the same queue id with and without it.
- There are two writable names, whichever members are registered. A failure changes only their
  addresses, so it moves no key under any selector, and a queue that a client has kept stays valid.
- The group's own name comes first, also in sorted order: `mqadmin` reads the first entry.

See also: docs/decisions/write-only-names.md.
"""

from collections.abc import Callable
from typing import Final

from attrs import evolve

from dledger_py.namesrv.records import MASTER_ID
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topics import PERM_INHERIT, PERM_WRITE

SUFFIX: Final = "~write-only"
"""No client uses the tilde as a separator, as they do with `@`, `:`, `;` and the space."""

_INTERNAL_PREFIXES: Final = ("%RETRY%", "%DLQ%", "rmq_sys_", "RMQ_SYS_")
"""Tools ask every name in the routes of these topics, and would count twice what they find."""


def with_write_only_name(
    topic: str, route: TopicRoute, can_have_name: Callable[[str], bool]
) -> TopicRoute:
    """The route with a second name for its only writable group, if `can_have_name` accepts it.

    Other routes are returned unchanged: with several writable groups a producer already has
    another name, and an order configuration lists the names that producers may use.
    """
    writable = [queues for queues in route.queue_datas if queues.perm & PERM_WRITE]
    if len(writable) != 1 or route.order_topic_conf or topic.startswith(_INTERNAL_PREFIXES):
        return route
    queues = writable[0]
    if not can_have_name(queues.broker_name):
        return route
    group = next(group for group in route.broker_datas if group.broker_name == queues.broker_name)
    if topic in (group.cluster, group.broker_name):  # tools and proxies list brokers with these
        return route
    own, second = _with_two_masters(group)
    return evolve(
        route,
        broker_datas=(*(own if other is group else other for other in route.broker_datas), second),
        queue_datas=(*route.queue_datas, _write_only(queues)),
    )


def _with_two_masters(group: BrokerData) -> tuple[BrokerData, BrokerData]:
    """The group under its own name and under the second one, at different members if it has two.

    During an election a follower is shown as the master, because a client keeps the route for 30 s
    and the follower holds a send until there is a leader.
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
