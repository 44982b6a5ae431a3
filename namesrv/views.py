"""Adapts routes for zones, for groups without a master and for Go. This module does no I/O."""

from math import ceil
from typing import Final

from attrs import evolve

from dledger_py.namesrv.records import MASTER_ID
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topic_permissions import PERM_WRITE

NO_ADDRESS: Final = "absent-broker-group"
"""A placeholder's address. It has no port, so Go fails immediately without using the network.

Any response, even an error, would make a consumer drop its queues (`findConsumerList`).
"""

ENTRIES_PER_PLACEHOLDER: Final = 50
"""A Go consumer asks a random entry of the route for the consumer list, and skips the rebalance if
that fails. The real groups are repeated to make this rare.
"""


def in_zone(route: TopicRoute, zone: str) -> TopicRoute:
    """Restrict a route to the broker groups in `zone`.

    Groups without a master are also kept, so that clients can still read from them.
    """
    other_zones = {
        broker.broker_name
        for broker in route.broker_datas
        if MASTER_ID in broker.broker_addrs and (broker.zone_name or "").lower() != zone.lower()
    }
    excluded_addresses = {
        address
        for broker in route.broker_datas
        if broker.broker_name in other_zones
        for address in broker.broker_addrs.values()
    }
    return evolve(
        route,
        broker_datas=tuple(
            broker for broker in route.broker_datas if broker.broker_name not in other_zones
        ),
        queue_datas=tuple(
            queue for queue in route.queue_datas if queue.broker_name not in other_zones
        ),
        filter_server_table={
            address: servers
            for address, servers in route.filter_server_table.items()
            if address not in excluded_addresses
        },
    )


def with_listed_queues(route: TopicRoute) -> TopicRoute:
    """Make every group in the queue list appear writable, with a master.

    Apache's Go client never reads `orderTopicConf` (`TopicRouteData.decode`), and distributes keys
    over the groups that appear so. A closed group rejects the sends, and a follower forwards them.

    A placeholder holds the keys of an absent group. It has its own name, because the client shares
    the addresses of a name among all topics.
    """
    brokers = {broker.broker_name: broker for broker in route.broker_datas}
    queues = {data.broker_name: data for data in route.queue_datas}
    placeholders = []
    for name, count in queue_counts(route).items():
        data = queues.get(name) or QueueData(
            broker_name=name, read_queue_nums=0, write_queue_nums=count, perm=0
        )
        if name in brokers and brokers[name].broker_addrs:
            (_, first), *others = sorted(brokers[name].broker_addrs.items())
            brokers[name] = evolve(brokers[name], broker_addrs={MASTER_ID: first, **dict(others)})
        else:
            data = evolve(data, broker_name=f"{name}(absent)", perm=0)
            placeholders.append(
                BrokerData(broker_name=data.broker_name, broker_addrs={MASTER_ID: NO_ADDRESS})
            )
        queues[name] = evolve(data, perm=data.perm | PERM_WRITE)
    repetitions = ceil(ENTRIES_PER_PLACEHOLDER * len(placeholders) / max(1, len(brokers))) or 1
    present = [brokers[name] for name in sorted(brokers)] * repetitions
    return evolve(
        route,
        broker_datas=(*present, *placeholders),
        queue_datas=tuple(queues[name] for name in sorted(queues)),
    )


def with_acting_master(broker: BrokerData, queue: QueueData) -> BrokerData:
    """If a broker group has no master, present its lowest-numbered slave as a read-only master."""
    if (
        MASTER_ID in broker.broker_addrs
        or not broker.enable_acting_master
        or queue.perm & PERM_WRITE
    ):
        return broker
    lowest_id, *others = sorted(broker.broker_addrs)
    addresses = {MASTER_ID: broker.broker_addrs[lowest_id]}
    addresses.update((id_, broker.broker_addrs[id_]) for id_ in others)
    return evolve(broker, broker_addrs=addresses)
