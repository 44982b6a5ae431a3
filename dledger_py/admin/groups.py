"""Manages the settings, connected clients and offsets of consumer groups and producer groups.

Each broker group stores a consumer group's settings separately. These functions therefore act on
all broker groups, or on all broker groups in the specified cluster. An update changes only the
specified settings. A change that would drop, strand or reorder unfinished work raises `NeedsForce`,
unless *force* is true.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.consumers.reset_preview import NO_OFFSET, costs_of_clone, costs_of_reset
from dledger_py.admin.consumers.subscriptions import connected_consumers
from dledger_py.admin.costs import unfinished
from dledger_py.admin.costs.check import Consequence, require_harmless
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.config_tables import read_group_names
from dledger_py.admin.requests.missing_groups import (
    GroupsMissing,
    partial_results,
    report_missing,
)
from dledger_py.admin.requests.requester import (
    ask,
    ask_for,
    ask_for_optional,
    change_concurrently,
    edit_concurrently,
    leader_of,
    map_concurrently,
    preferred_address,
    tell_masters,
    writable,
)
from dledger_py.client.errors import AccessDenied, ResponseError
from dledger_py.remoting.commands.groups import (
    CreateGroup,
    DeleteGroup,
    GetGroup,
    GroupConfig,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, encode_body, parse, plain
from dledger_py.remoting.commands.lite_admin import GetLiteGroupInfo, LiteGroupInfo
from dledger_py.remoting.commands.operations import (
    GetAllProducers,
    GetProducerConnections,
)
from dledger_py.remoting.commands.progress import QueryGroupTopics
from dledger_py.remoting.commands.relays import GetConsumerRunningInfo
from dledger_py.remoting.commands.resets import CloneOffsets, OffsetsByQueue, ResetOffsets
from dledger_py.remoting.commands.routes import BrokerData, TopicList
from dledger_py.remoting.commands.statistics import (
    ClientConnection,
    ConsumerConnections,
    ProducerConnections,
    ProducerInfo,
    ProducerTable,
)
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.commands.versions import encode_base
from dledger_py.remoting.wire.codes import ResponseCode

logger = logging.getLogger(__name__)

CLIENT_RESPONSE_TIMEOUT_S = 12.0
"""The timeout for a request that a broker relays to a client.

The broker itself waits ten seconds for the client's response.
"""

END_OF_QUEUE_MS = -1


@frozen(kw_only=True)
class GroupSettings:
    """The settings of a consumer group in one broker group."""

    broker_name: str
    config: GroupConfig


@frozen(kw_only=True)
class NewOffset:
    """The new offset of a consumer group in one queue."""

    broker_name: str
    queue_id: int
    offset: int


async def settings(
    admin: BaseAdmin, group: str, *, cluster: str | None = None
) -> tuple[GroupSettings, ...]:
    """Return the consumer group's settings from each broker group that has them.

    **Raises** UnknownName if the consumer group does not exist in any broker group.
    """
    brokers = await admin.broker_groups(cluster)
    addresses = map(preferred_address, brokers)
    configs = await map_concurrently(addresses, lambda at: _settings_at(admin, at, group))
    results = tuple(
        GroupSettings(broker_name=broker.broker_name, config=config)
        for broker, config in zip(brokers, configs, strict=True)
        if config is not None
    )
    if not results:
        raise UnknownName(f"consumer group {group!r} does not exist")
    return results


async def any_settings(admin: BaseAdmin, group: str) -> tuple[GroupSettings, ...]:
    """Like `settings`, but missing broker groups matter only if no other one has the group."""
    try:
        with partial_results() as missing:
            return await settings(admin, group)
    except UnknownName, GroupsMissing:
        report_missing(missing)
        raise


async def update(
    admin: BaseAdmin,
    group: str,
    changes: Mapping[str, Any],
    *,
    attributes: str = "",
    cluster: str | None = None,
    broker_address: str | None = None,
    force: bool = False,
) -> tuple[str, ...]:
    """Call `create_or_update`, and return only the addresses of the brokers."""
    return tuple(
        await create_or_update(
            admin,
            group,
            changes,
            attributes=attributes,
            cluster=cluster,
            broker_address=broker_address,
            force=force,
        )
    )


async def create_or_update(
    admin: BaseAdmin,
    group: str,
    changes: Mapping[str, Any],
    *,
    attributes: str = "",
    cluster: str | None = None,
    broker_address: str | None = None,
    force: bool = False,
) -> dict[str, bool]:
    """Create or update a consumer group.

    The change is sent to one broker, or to every broker group of a cluster. *changes* contains
    fields of `GroupConfig`. Other fields keep their values, or get RocketMQ's defaults if the
    consumer group is new. *attributes* has the form `+key=value,-key`, and other attributes keep
    their values.

    The result maps each broker address to True if the consumer group was created there, or to False
    if it was updated.

    **Raises** ValueError if *attributes* is malformed, or the number of retries is negative.
    """
    if (retries := changes.get("retry_max_times", 0)) < 0:
        raise ValueError(f"the number of retries must be 0 or more, not {retries}")
    if attributes:
        changes = {**changes, "attributes": attribute_changes(attributes)}
    addresses = await admin.masters(cluster, broker_address)
    configs = await map_concurrently(addresses, lambda at: _settings_at(admin, at, group))
    if not force:
        require_harmless(await preview_update(admin, addresses, group, changes))

    async def update_at(address: str) -> bool:
        existing = configs[addresses.index(address)]
        config = existing or GroupConfig(group_name=group)
        request = CreateGroup(ledger_base=encode_base(existing))
        await ask(admin, address, request, encode_body(evolve(config, **changes)))
        return existing is None

    return dict(zip(addresses, await edit_concurrently(addresses, update_at), strict=True))


async def preview_update(
    admin: BaseAdmin, addresses: Sequence[str], group: str, changes: Mapping[str, Any]
) -> list[Consequence]:
    """Return the consequences of changing fields of `GroupConfig` at these brokers.

    The field `attributes` holds changes, as `attribute_changes` returns them.
    """
    if not changes.get("attributes") and "consume_message_orderly" not in changes:
        return []
    configs = await map_concurrently(addresses, lambda at: _settings_at(admin, at, group))
    updates = {}
    for address, old in zip(addresses, configs, strict=True):
        if old is not None:
            attributes = dict(old.attributes)
            for key, value in changes.get("attributes", {}).items():
                if key.startswith("-"):
                    attributes.pop(key[1:], None)
                else:
                    attributes[key.removeprefix("+")] = value
            new = evolve(old, **{**changes, "attributes": attributes})
            updates[address] = plain(old), plain(new)
    return await unfinished.of_group_changes(admin, group, updates)


async def preview_attributes(
    admin: BaseAdmin, group: str, values: Mapping[str, str]
) -> list[Consequence]:
    """Return the consequences of `replace_attributes`."""
    addresses = [leader_of(broker) for broker in writable(await admin.broker_groups())]
    changes = {f"+{key}" if value else f"-{key}": value for key, value in values.items()}
    return await preview_update(admin, addresses, group, {"attributes": changes})


async def replace_attributes(
    admin: BaseAdmin, group: str, values: Mapping[str, str], *, force: bool = False
) -> None:
    """Set attributes in every broker group that has the consumer group. An empty value removes one.

    **Raises** UnknownName if the consumer group does not exist.
    """
    if not force:
        require_harmless(await preview_attributes(admin, group, values))
    brokers = {broker.broker_name: broker for broker in writable(await admin.broker_groups())}
    for entry in await settings(admin, group):
        changes = {
            f"+{key}" if value else f"-{key}": value
            for key, value in values.items()
            if value != entry.config.attributes.get(key, "")
        }
        if changes and entry.broker_name in brokers:
            body = encode_body(evolve(entry.config, attributes=changes))
            request = CreateGroup(ledger_base=encode_base(entry.config))
            await ask(admin, leader_of(brokers[entry.broker_name]), request, body)


def attribute_changes(text: str) -> dict[str, str]:
    """Convert `+key=value,-key` to the signed keys of a request. **Raises** ValueError if
    invalid.
    """
    changes: dict[str, tuple[str, str]] = {}
    for change in filter(None, map(str.strip, text.split(","))):
        sign, (key, equals, value) = change[0], map(str.strip, change[1:].partition("="))
        if not key or (sign, bool(equals), bool(value)) not in (
            ("+", True, True),
            ("-", False, False),
        ):
            raise ValueError(f"invalid attribute change {change!r}: expected +key=value or -key")
        if key in changes:
            raise ValueError(f"attribute {key!r} is specified more than once")
        changes[key] = sign, value
    return {sign + key: value for key, (sign, value) in changes.items()}


async def delete(
    admin: BaseAdmin,
    group: str,
    *,
    clean: bool = False,
    cluster: str | None = None,
    broker_address: str | None = None,
    dry_run: bool = False,
    force: bool = False,
) -> tuple[str, ...]:
    """Delete a consumer group, and return the addresses of the brokers that stored its data.

    If *clean* is true, also delete the group's offsets, retry topic and dead letters. If the group
    did not exist, the result is empty and no error is raised. If the user may delete the group but
    not its dead letters, they are kept, and a warning is logged. With *dry_run*, nothing is
    changed.
    """
    request = DeleteGroup(group_name=group, clean_offset=clean)
    addresses = await admin.masters(cluster, broker_address)
    had_data = await map_concurrently(
        addresses, lambda address: _has_data(admin, address, group, with_leftovers=clean)
    )
    hosts = tuple(address for address, found in zip(addresses, had_data, strict=True) if found)
    if dry_run:
        return hosts
    if not force:
        require_harmless(await unfinished.of_group_deletion(admin, hosts, group, clean=clean))
    await tell_masters(admin, request, cluster, broker_address)
    for topic in (f"%RETRY%{group}", f"%DLQ%{group}") if clean else ():
        try:
            if broker_address is None:
                await admin.delete_topic(topic, cluster=cluster, force=True)
            else:
                await tell_masters(admin, DeleteTopic(topic=topic), None, broker_address)
        except AccessDenied as error:
            logger.warning("group %r was deleted, but not topic %r: %s", group, topic, error)
    return hosts


async def consumers(
    admin: BaseAdmin, group: str, *, cluster: str | None = None
) -> ConsumerConnections:
    """Return the group's connected consumers and their subscriptions.

    A consumer that is connected to several brokers is listed once.

    **Raises** UnknownName if no consumer is connected.
    """
    addresses = map(preferred_address, await admin.broker_groups(cluster))
    results = await map_concurrently(addresses, lambda at: connected_consumers(admin, at, group))
    responses = [result for result in results if result is not None]
    if not responses:
        raise UnknownName(f"group {group!r} has no connected consumers")
    clients = {
        client.client_id: client
        for connections in responses
        for client in connections.connection_set
    }
    return evolve(
        responses[0],
        connection_set=tuple(clients.values()),
        subscription_differences=_differences(responses) or None,
    )


def _differences(responses: Iterable[ConsumerConnections]) -> dict[str, dict[str, tuple[str, ...]]]:
    """Merge the conflicting subscriptions that the brokers report.

    The result maps each topic to its expressions, and each expression to client ids.
    """
    merged: dict[str, dict[str, tuple[str, ...]]] = {}
    for connections in responses:
        for topic, expressions in (connections.subscription_differences or {}).items():
            ids_by_expression = merged.setdefault(topic, {})
            for expression, ids in expressions.items():
                ids_by_expression[expression] = tuple(
                    sorted({*ids_by_expression.get(expression, ()), *ids})
                )
    return merged


async def consumer_running_info(
    admin: BaseAdmin, group: str, client_id: str, *, stacks: bool = False
) -> Any:
    """Return a consumer's self-reported runtime state as parsed JSON.

    A broker relays the request. The structure of the result depends on the client's language.

    **Raises** UnknownName if the consumer is not online, or ResponseError if it does not respond.
    """
    relay_admin = evolve(admin, timeout_s=max(admin.timeout_s, CLIENT_RESPONSE_TIMEOUT_S))
    request = GetConsumerRunningInfo(
        consumer_group=group, client_id=client_id, jstack_enable=stacks
    )
    for broker in await admin.broker_groups():
        try:
            reply = await ask(relay_admin, preferred_address(broker), request)
        except ResponseError as error:
            # The consumer is not connected to this broker.
            if error.code == ResponseCode.SYSTEM_ERROR:
                continue
            raise
        try:
            return parse(reply.body)
        except MalformedBody:  # The JSON dialect is unknown, so return the raw text.
            return reply.body.decode(errors="replace")
    raise UnknownName(f"client {client_id!r} is not connected to group {group!r}")


async def group_producers(admin: BaseAdmin, group: str, topic: str) -> tuple[ClientConnection, ...]:
    """Return the group's producers that are connected to any broker that hosts the topic."""
    addresses = [preferred_address(broker) for broker in await admin.topic_hosts(topic)]
    request, none_code = GetProducerConnections(producer_group=group), ResponseCode.SYSTEM_ERROR
    responses = await map_concurrently(
        addresses, lambda at: ask_for_optional(admin, at, request, ProducerConnections, none_code)
    )
    clients = {
        client.client_id: client
        for connections in filter(None, responses)
        for client in connections.connection_set
    }
    return tuple(clients.values())


async def producers(admin: BaseAdmin, address: str) -> Mapping[str, Sequence[ProducerInfo]]:
    """Return the producers that are connected to a broker, keyed by producer group."""
    return (await ask_for(admin, address, GetAllProducers(), ProducerTable)).data


async def reset(
    admin: BaseAdmin,
    group: str,
    topic: str,
    *,
    at_ms: int = END_OF_QUEUE_MS,
    queue_id: int = -1,
    offset: int = NO_OFFSET,
    broker_name: str | None = None,
    lite_topic: str | None = None,
    force: bool = False,
) -> tuple[NewOffset, ...]:
    """Reset a consumer group's offsets, and return the new offsets.

    The offsets can be reset to a timestamp, to the end of each queue, or to a given offset in one
    queue. Connected consumers move to the new offsets with their next pull. If a repeated
    message waits for a pop consumer's retry, that retry is cancelled.

    A lite group is reset in all lite topics of *topic*, or only in *lite_topic*. The result has the
    queue id -1, and the sum of the new offsets.

    **Raises** NoRoute if *broker_name* does not host the topic, or ResponseError if a broker
    rejects the reset.
    """
    if not force:
        require_harmless(
            await costs_of_reset(
                admin,
                group,
                topic,
                at_ms,
                queue_id=queue_id,
                offset=offset,
                broker_name=broker_name,
                lite_topic=lite_topic,
            )
        )
    request = ResetOffsets(
        group=group,
        topic=topic,
        timestamp=at_ms,
        is_force=True,
        queue_id=queue_id,
        offset=None if offset == NO_OFFSET else offset,
        lite_topic=lite_topic,
    )
    brokers = writable(await admin.topic_hosts(topic, broker_name))
    if lite_topic is not None:
        brokers = await _hosts_of_lite_topic(admin, brokers, group, lite_topic)
    by_name = {broker.broker_name: broker for broker in brokers}
    responses = await change_concurrently(
        by_name, lambda name: ask_for(admin, leader_of(by_name[name]), request, OffsetsByQueue)
    )
    return tuple(
        NewOffset(broker_name=queue.broker_name, queue_id=queue.queue_id, offset=new_offset)
        for offsets in responses
        for queue, new_offset in sorted(offsets.offset_table.items(), key=lambda item: item[0])
    )


async def _hosts_of_lite_topic(
    admin: BaseAdmin, brokers: Sequence[BrokerData], group: str, name: str
) -> list[BrokerData]:
    """Return the broker groups that store a lite topic. **Raises** UnknownName if none does.

    The query also fails on brokers without lite topics, which would reset the whole topic.
    """
    hosts, request = [], GetLiteGroupInfo(group=group, lite_topic=name)
    for broker in brokers:
        info = await ask_for(admin, leader_of(broker), request, LiteGroupInfo)
        if info.total_lag_count >= 0:
            hosts.append(broker)
    if not hosts:
        raise UnknownName(f"lite topic {name!r} does not exist")
    return hosts


async def clone(
    admin: BaseAdmin,
    source: str,
    destination: str,
    topic: str,
    *,
    offline: bool,
    force: bool = False,
) -> None:
    """Copy a topic's offsets from the consumer group *source* to the group *destination*.

    If *source* has connected consumers that do not subscribe to the topic, the topic is skipped.
    Set *offline* to copy the offsets anyway.
    """
    if not force:
        require_harmless(await costs_of_clone(admin, source, destination, topic, offline=offline))
    request = CloneOffsets(src_group=source, dest_group=destination, topic=topic, offline=offline)
    addresses = [leader_of(broker) for broker in writable(await admin.topic_hosts(topic))]
    await change_concurrently(addresses, lambda address: ask(admin, address, request))


async def names(admin: BaseAdmin) -> tuple[str, ...]:
    """Return the names of all consumer groups that have a retry topic or stored settings."""
    stored = await read_group_names(admin)
    return tuple(sorted(stored.union(await admin.consumer_groups())))


async def is_known(admin: BaseAdmin, group: str) -> bool:
    """Check whether any broker has settings, offsets or a retry topic for this consumer group."""
    addresses = [preferred_address(broker) for broker in await admin.broker_groups()]
    return any(await map_concurrently(addresses, lambda at: _has_data(admin, at, group)))


async def _has_data(
    admin: BaseAdmin, address: str, group: str, *, with_leftovers: bool = True
) -> bool:
    """Check whether a broker has a group's settings or, optionally, its leftovers."""
    if await _settings_at(admin, address, group) is not None:
        return True
    return with_leftovers and await _has_leftovers(admin, address, group)


async def _has_leftovers(admin: BaseAdmin, address: str, group: str) -> bool:
    """Check whether a group without settings still has offsets, retries or dead letters."""
    if (await ask_for(admin, address, QueryGroupTopics(group=group), TopicList)).topic_list:
        return True
    for prefix in ("%RETRY%", "%DLQ%"):
        if await admin.topic_config(address, prefix + group) is not None:
            return True
    return False


async def _settings_at(admin: BaseAdmin, address: str, group: str) -> GroupConfig | None:
    none_code = ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    return await ask_for_optional(admin, address, GetGroup(group=group), GroupConfig, none_code)
