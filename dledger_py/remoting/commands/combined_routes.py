"""Combines the responses of name servers that each know only a part of the cluster.

Invariants: A broker group's entry comes from one name server, so it never mixes the members of two
sites. The later promotion wins, then an entry with a leader, then the later term, and then the
earlier response.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, cast

from attrs import evolve

from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, TopicList, TopicRoute
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.terms import epoch_of

Body = TopicRoute | ClusterInfo | TopicList

BODY_TYPES: Final[Mapping[int, type[Body]]] = {
    RequestCode.GET_ROUTEINFO_BY_TOPIC: TopicRoute,
    RequestCode.GET_BROKER_CLUSTER_INFO: ClusterInfo,
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: TopicList,
    RequestCode.GET_TOPICS_BY_CLUSTER: TopicList,
}
"""The queries whose responses can be combined."""


def is_complete(body: Body) -> bool:
    """Check whether there is no reason to query another name server. A topic list does not say."""
    if isinstance(body, ClusterInfo):
        return bool(body.broker_addr_table) and not body.incomplete
    return isinstance(body, TopicRoute) and not body.incomplete


def combine(bodies: Sequence[Body]) -> Body:
    """Combine responses of one type, which are in order of preference."""
    if isinstance(bodies[0], TopicRoute):
        return _combine_routes(cast(Sequence[TopicRoute], bodies))
    if isinstance(bodies[0], ClusterInfo):
        return _combine_clusters(cast(Sequence[ClusterInfo], bodies))
    topics = (topic for body in cast(Sequence[TopicList], bodies) for topic in body.topic_list)
    return TopicList(topic_list=tuple(dict.fromkeys(topics)))


def superseded(bodies: Mapping[str, Body]) -> list[str]:
    """Return the keys of the responses that have missed a promotion or an election."""
    listed = {key: _groups_in(body) for key, body in bodies.items()}
    best = _best_entries(group for groups in listed.values() for group in groups)
    return [
        key
        for key, groups in listed.items()
        if any((group.term or 0) < (best[group.broker_name].term or 0) for group in groups)
    ]


def _groups_in(body: Body) -> Collection[BrokerData]:
    if isinstance(body, ClusterInfo):
        return body.broker_addr_table.values()
    return body.broker_datas if isinstance(body, TopicRoute) else ()


def _combine_routes(routes: Sequence[TopicRoute]) -> TopicRoute:
    groups = _best_entries(group for route in routes for group in route.broker_datas)
    queues = {
        data.broker_name: data
        for route in reversed(routes)
        for data in route.queue_datas
        if groups.get(data.broker_name) in route.broker_datas
    }
    return evolve(
        max(routes, key=lambda route: sum(g in route.broker_datas for g in groups.values())),
        broker_datas=tuple(groups.values()),
        queue_datas=tuple(queues[name] for name in sorted(queues)),
    )


def _combine_clusters(infos: Sequence[ClusterInfo]) -> ClusterInfo:
    groups = _best_entries(group for info in infos for group in info.broker_addr_table.values())
    clusters: dict[str, tuple[str, ...]] = {}
    for name, group in groups.items():
        clusters[group.cluster] = (*clusters.get(group.cluster, ()), name)
    lost = _best_entries(group for info in infos for group in (info.lost_groups or {}).values())
    standby = (group for info in infos for group in (info.standby_groups or {}).values())
    return ClusterInfo(
        broker_addr_table=groups,
        cluster_addr_table=clusters,
        lost_groups={name: group for name, group in lost.items() if name not in groups} or None,
        standby_groups=_best_entries(standby) or None,
        name_conflicts=tuple({c: None for info in infos for c in info.name_conflicts or ()})
        or None,
    )


def _best_entries(groups: Iterable[BrokerData]) -> dict[str, BrokerData]:
    """Return the best entry of each broker group, sorted by name."""
    best: dict[str, BrokerData] = {}
    for group in groups:
        best[group.broker_name] = max(
            best.get(group.broker_name, group),
            group,
            key=lambda entry: (epoch_of(entry.term or 0), 0 in entry.members, entry.term or 0),
        )
    return dict(sorted(best.items()))
