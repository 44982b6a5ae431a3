"""Removes a broker group that will not return from the other groups' and name servers' records."""

from collections.abc import Mapping
from typing import Final

from dledger_py.admin.admin import Admin
from dledger_py.admin.costs.check import Consequence, Cost
from dledger_py.admin.definitions.definitions import INTERNAL_TOPIC_PREFIXES
from dledger_py.admin.queues import resizing
from dledger_py.admin.queues.resizing import NewSettings
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.all_groups import GroupEndpoint, change_all
from dledger_py.admin.requests.missing_groups import partial_results
from dledger_py.admin.requests.requester import ask, map_concurrently, try_concurrently
from dledger_py.admin.wording import listing
from dledger_py.client.errors import Refused
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC
from dledger_py.remoting.commands.peers import RemoveBrokerGroup
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.wire.codes import ResponseCode

PREVIEWED_TOPICS_MAX: Final = 20  # Each preview takes several requests. Ordered topics come first.


async def preview(admin: Admin, names: frozenset[str], *, is_repeated: bool) -> list[Consequence]:
    """Return the consequences of removing stopped broker groups.

    **Raises** Refused if one of them is running, or if another group is down. Unless the removal
    *is_repeated*, a name that is not listed as absent raises UnknownName.
    """
    info = await admin.cluster_routes()
    absent = set(info.lost_groups or ())
    absent |= names & {conflict.broker_name for conflict in info.name_conflicts or ()}
    if running := sorted(names & info.broker_addr_table.keys()):
        raise Refused(f"broker group {running[0]!r} is running; stop all its members first")
    removed = set(info.removed_groups or ()) if is_repeated else set()
    if unknown := sorted(names - absent - removed):
        raise UnknownName(
            f"broker group {unknown[0]!r} is not listed as absent",
            hint="" if is_repeated else "to finish an interrupted removal, add --force",
        )
    if others := sorted(absent - names):
        raise Refused(
            f"{', '.join(others)} would miss the removal; start it first, or remove it too"
        )

    with partial_results():  # The only missing groups are those that are being removed.
        topics = sorted(set(await admin.topic_list()) - {DEFAULT_TOPIC})
    topics = [topic for topic in topics if not topic.startswith(INTERNAL_TOPIC_PREFIXES)]
    routes = dict(zip(topics, await map_concurrently(topics, admin.topic_route), strict=True))
    moved = [topic for topic in topics if names & queue_counts(routes[topic]).keys()]
    moved.sort(key=lambda topic: not routes[topic].order_topic_conf)
    stranded = Cost(
        f"Removing {', '.join(sorted(names))} strands any unfinished work that is stored there. It "
        "cannot be counted, because no member is running."
    )
    return [stranded, *await preview_topics(admin, {t: dict.fromkeys(names) for t in moved})]


async def preview_topics(admin: Admin, changes: Mapping[str, NewSettings]) -> list[Consequence]:
    """Return how the keys of the first of these topics move, and name the other topics."""
    topics = list(changes)
    moves = await map_concurrently(
        topics[:PREVIEWED_TOPICS_MAX], lambda topic: resizing.preview(admin, topic, changes[topic])
    )
    consequences: list[Consequence] = [move for move in moves if move]
    if others := topics[PREVIEWED_TOPICS_MAX:]:
        text = f"The keys also move in {listing(others)}, which were not checked for order."
        consequences.append(Cost(text))
    return consequences


async def remove(
    admin: Admin, names: frozenset[str], *, is_retired: bool = False
) -> tuple[str, ...]:
    """Remove these broker groups, and return the groups and name servers that have recorded it.

    **Raises** PartlyChanged if only some groups have confirmed it.
    """
    registered = (await admin.cluster_routes()).broker_addr_table
    groups = [
        GroupEndpoint(
            admin, name, tuple(address for _, address in sorted(group.broker_addrs.items()))
        )
        for name, group in sorted(registered.items())
        if not (is_retired and name in names)
    ]

    async def record(group: GroupEndpoint) -> bool:
        code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED  # Apache's brokers keep no such record.
        requests = [
            RemoveBrokerGroup(broker_name=name, is_retired=is_retired) for name in sorted(names)
        ]
        results = [await group.try_request(request, code) for request in requests]
        return all(results)

    async def release(name_server: str) -> None:
        for name in sorted(names):
            await ask(admin, name_server, RemoveBrokerGroup(broker_name=name))

    recorded = [name for name, done in (await change_all(groups, record)).items() if done]
    # Running groups pass the removal on to a name server that fails here.
    released, _failures = await try_concurrently(await expand_names(admin.name_servers), release)
    if not (recorded or (released and not groups)):
        raise Refused("no running broker group can record the removal")
    return tuple(recorded or released)
