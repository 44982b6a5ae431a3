"""Reads and changes the settings of running brokers, and resumes expired transactions."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.costs import unfinished
from dledger_py.admin.costs.check import Consequence, require_harmless
from dledger_py.admin.messages.lookups import locate_message
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.missing_groups import NO_LEADER, partial_results, report_missing
from dledger_py.admin.requests.requester import (
    ask,
    change_concurrently,
    decoding_from,
    leader_of,
    map_concurrently,
    preferred_address,
    reaching_members,
    writable,
)
from dledger_py.client.errors import AccessDenied
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.settings_text import decode_settings, encode_settings
from dledger_py.remoting.commands.transactions import ResumeCheck


async def read_settings(
    admin: BaseAdmin, *, cluster: str | None = None, broker_address: str | None = None
) -> tuple[tuple[str, Mapping[str, str]], ...]:
    """Return (address, settings) pairs for one broker, or for all leaders in a cluster."""

    async def query(address: str) -> tuple[str, Mapping[str, str]]:
        reply = await ask(admin, address, GetBrokerConfig())
        with decoding_from(address):
            return address, decode_settings(reply.body)

    async with _leaders(admin, cluster, broker_address) as addresses:
        return await map_concurrently(addresses, query)


async def update(
    admin: BaseAdmin,
    changes: Mapping[str, str],
    *,
    cluster: str | None = None,
    broker_address: str | None = None,
    force: bool = False,
) -> tuple[str, ...]:
    """Change settings on all members of one or more broker groups.

    The change applies to the group of the broker at *broker_address*, or else to every group in
    *cluster*. Return the addresses of the brokers to which the change was sent.

    **Raises** ResponseError if the change was not committed, or if a member failed to save it.
    **Raises** NeedsForce if it exposes unfinished work to the log's limits, unless *force* is true.
    """
    if not force:
        require_harmless(
            await preview_update(admin, changes, cluster=cluster, broker_address=broker_address)
        )
    request, body = UpdateBrokerConfig(), encode_settings(changes)
    needs_leader = set(changes) != {"diskFloorBytes"}  # A floor that is too high deposes leaders.
    async with _leaders(admin, cluster, broker_address, needs_leader=needs_leader) as addresses:
        await change_concurrently(addresses, lambda address: ask(admin, address, request, body))
        return tuple(addresses)


async def preview_update(
    admin: BaseAdmin,
    changes: Mapping[str, str],
    *,
    cluster: str | None = None,
    broker_address: str | None = None,
) -> list[Consequence]:
    """Return the consequences of `update`."""
    changes = {key.strip(): value.strip() for key, value in changes.items()}
    if changes.keys().isdisjoint(("keepUnfinished", *unfinished.LOG_LIMITS)):
        return []
    try:
        current = dict(await read_settings(admin, cluster=cluster, broker_address=broker_address))
    except AccessDenied:  # The user may change the settings, but not see them. Assume the worst.
        async with _leaders(admin, cluster, broker_address) as addresses:
            current = {address: {} for address in addresses}
    return await unfinished.of_broker_settings(admin, current, changes)


@asynccontextmanager
async def _leaders(
    admin: BaseAdmin, cluster: str | None, broker_address: str | None, *, needs_leader: bool = True
) -> AsyncIterator[Sequence[str]]:
    """Yield *broker_address*, or one address per broker group, preferring the leader."""
    if broker_address is not None:
        yield [broker_address]
        return
    async with reaching_members(admin) as info:
        cluster = cluster or await admin.only_cluster()
        if needs_leader:
            groups = writable(await admin.broker_groups(cluster))
        else:
            with partial_results() as missing:
                groups = list(await admin.broker_groups(cluster))
            report_missing({name: why for name, why in missing.items() if why != NO_LEADER})
        members = info.broker_addr_table
        yield [preferred_address(members.get(group.broker_name, group)) for group in groups]


async def resume_transaction(admin: BaseAdmin, message_id: str) -> str:
    """Resume transaction checks for an expired transaction, and return the broker's address.

    An expired half message is copied to TRANS_CHECK_MAX_TIME_TOPIC. *message_id* is the offset
    message id of that copy.

    **Raises** UnknownName if *message_id* is any other kind of id.
    """
    group, _position = await locate_message(admin, message_id)
    if group is None:
        await admin.broker_groups()  # The id may belong to a missing group.
        raise UnknownName(f"{message_id!r} is not an offset message id from any registered broker")
    address = leader_of(group)
    await ask(admin, address, ResumeCheck(msg_id=message_id))
    return address
