"""Inspects lite topics.

A topic can span several broker groups, so each function queries all of them.
"""

from collections.abc import Sequence

from attrs import evolve

from dledger_py.admin.admin import Admin
from dledger_py.admin.groups import any_settings
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.requester import (
    ask_each_for,
    preferred_address,
)
from dledger_py.remoting.commands import lite_admin as wire
from dledger_py.remoting.commands.attribute_names import LITE_PARENT
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.wire.schema import Request

RANKING_TIMEOUT_S = 30.0
"""The timeout for a ranking, for which a broker visits all of its lite topics."""


async def broker_lite_info(
    admin: Admin, cluster: str | None = None
) -> dict[str, wire.BrokerLiteInfo]:
    """Return the lite topic totals of each broker group, by name."""
    brokers = await admin.broker_groups(cluster)
    return await query_groups(admin, brokers, wire.GetBrokerLiteInfo(), wire.BrokerLiteInfo)


async def parent_info(admin: Admin, parent: str) -> dict[str, wire.ParentTopicInfo]:
    """Return the totals of a parent topic in each broker group."""
    request = wire.GetParentTopicInfo(topic=parent)
    return await query_groups(admin, await admin.topic_hosts(parent), request, wire.ParentTopicInfo)


async def lite_topic_info(admin: Admin, parent: str, name: str) -> dict[str, wire.LiteTopicInfo]:
    """Return a lite topic's offsets and subscribers in each broker group."""
    request = wire.GetLiteTopicInfo(parent_topic=parent, lite_topic=name)
    return await query_groups(admin, await admin.topic_hosts(parent), request, wire.LiteTopicInfo)


async def lite_client_info(
    admin: Admin, group: str, client_id: str, *, max_count: int = 1_000
) -> dict[str, wire.LiteClientInfo]:
    """Return a client's subscription in each broker group, with at most *max_count* names."""
    parent = await parent_of(admin, group)
    request = wire.GetLiteClientInfo(
        parent_topic=parent, group=group, client_id=client_id, max_count=max_count
    )
    return await query_groups(admin, await admin.topic_hosts(parent), request, wire.LiteClientInfo)


async def lite_group_info(
    admin: Admin, group: str, *, lite_topic: str | None = None, top: int = 20
) -> dict[str, wire.LiteGroupInfo]:
    """Return a lite group's lag in each broker group.

    The result covers *lite_topic*, or else ranks the *top* lite topics that are furthest behind.
    """
    brokers = await admin.topic_hosts(await parent_of(admin, group))
    request = wire.GetLiteGroupInfo(group=group, lite_topic=lite_topic, top_k=top)
    patient_admin = evolve(admin, timeout_s=max(admin.timeout_s, RANKING_TIMEOUT_S))
    return await query_groups(patient_admin, brokers, request, wire.LiteGroupInfo)


def furthest_behind(
    infos: dict[str, wire.LiteGroupInfo], top: int, *, by_age: bool = False
) -> list[wire.LiteLag]:
    """Merge the rankings of the broker groups, by lag or by the oldest unconsumed message."""
    if by_age:
        lags = [lag for info in infos.values() for lag in info.lag_timestamp_top_k]
        return sorted(lags, key=lambda lag: lag.earliest_unconsumed_timestamp)[:top]
    lags = [lag for info in infos.values() for lag in info.lag_count_top_k]
    return sorted(lags, key=lambda lag: -lag.lag_count)[:top]


async def parent_of(admin: Admin, group: str) -> str:
    """Return a lite group's parent topic. **Raises** UnknownName if there is no such lite group."""
    for entry in await any_settings(admin, group):
        if parent := entry.config.attributes.get(LITE_PARENT):
            return parent
    raise UnknownName(f"consumer group {group!r} is not a lite group: it has no {LITE_PARENT}")


async def query_groups[BodyT](
    admin: Admin, brokers: Sequence[BrokerData], request: Request[None], kind: type[BodyT]
) -> dict[str, BodyT]:
    """Send a request to each broker group, and return the decoded responses by broker name."""
    brokers = sorted(brokers, key=lambda broker: broker.broker_name)
    responses = await ask_each_for(admin, map(preferred_address, brokers), request, kind)
    return dict(zip((broker.broker_name for broker in brokers), responses, strict=True))
