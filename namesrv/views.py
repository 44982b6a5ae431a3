"""Adapts routes for zones, for groups without a master and for Go. This module does no I/O."""

from attrs import evolve

from dledger_py.namesrv.records import MASTER_ID
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routes import BrokerData, QueueData, TopicRoute
from dledger_py.remoting.commands.topics import PERM_WRITE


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


def with_listed_queues(route: TopicRoute, own_address: str) -> TopicRoute:
    """Make every group in the queue list appear writable, with a master.

    Apache's Go client never reads `orderTopicConf` (`TopicRouteData.decode`), and distributes keys
    over the groups that appear so. A closed group rejects the sends, and a follower forwards them.
    An absent group gets `own_address`, because the name server rejects them too.
    """
    brokers = {broker.broker_name: broker for broker in route.broker_datas}
    queues = {data.broker_name: data for data in route.queue_datas}
    for name, count in queue_counts(route).items():
        broker = brokers.get(name, BrokerData(broker_name=name))
        (_, first), *others = sorted(broker.broker_addrs.items()) or [(MASTER_ID, own_address)]
        brokers[name] = evolve(broker, broker_addrs={MASTER_ID: first, **dict(others)})
        unread = QueueData(broker_name=name, read_queue_nums=0, write_queue_nums=count, perm=0)
        data = queues.get(name, unread)
        queues[name] = evolve(data, perm=data.perm | PERM_WRITE)
    return evolve(
        route,
        broker_datas=tuple(brokers[name] for name in sorted(brokers)),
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
