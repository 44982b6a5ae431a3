"""Decides whether another name server may know more than this one. This module does no I/O.

An ordinary election does not count, so that it sends no client to another name server.
"""

from dledger_py.namesrv.routes import RouteTable
from dledger_py.remoting.commands.queue_lists import listed_hosts
from dledger_py.remoting.commands.routes import TopicRoute


def lacks_groups(table: RouteTable, *, now_ms: int) -> bool:
    """Check whether there is no broker group, or a known one is absent or stays leaderless."""
    leaderless = table.leaderless_groups() - table.removed_groups()
    return bool(not table.has_groups or leaderless or _absent_groups(table, now_ms))


def lacks_hosts(table: RouteTable, route: TopicRoute, *, now_ms: int) -> bool:
    """Check whether a broker group that may have a route's topic is absent or stays leaderless."""
    routed = {group.broker_name for group in route.broker_datas}
    hosts = listed_hosts(route) or routed | _absent_groups(table, now_ms)
    return bool(hosts - routed or hosts & table.leaderless_groups())


def _absent_groups(table: RouteTable, now_ms: int) -> set[str]:
    standby = (name for name in table.sites.groups(now_ms=now_ms) if not table.broker_group(name))
    return {
        *standby,
        *(group.broker_name for group in table.lost_groups()),
    } - table.removed_groups()
