"""Sends requests about sites to the members of the broker group, including this one."""

from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager
from typing import Final

import trio

from dledger_py.broker.context import BrokerContext
from dledger_py.client.errors import ClientError, MalformedAnswer, Unreachable
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.sites import SiteStatus
from dledger_py.remoting.wire.schema import Request

TIMEOUT_S: Final = 2.0
"""The time for a TLS handshake between continents and a request that waits for the disk."""


def connect_to_member(broker: BrokerContext, node: str) -> AbstractAsyncContextManager[Connection]:
    """Connect to a member's client port. **Raises** Unreachable if that fails."""
    address = broker.client_address_of(node)
    if address is None:
        raise Unreachable(node, "its client address is not known yet")
    return broker.dialer.open_as_server(address, node)


async def request_status(connection: Connection, request: Request[None]) -> SiteStatus:
    """Send a request that returns a status. **Raises** ClientError if it fails."""
    reply = await connection.call(request, timeout_s=TIMEOUT_S)
    try:
        return decode_body(SiteStatus, reply.body)
    except MalformedBody as error:
        raise MalformedAnswer("a member", str(error)) from error


async def request_statuses(
    broker: BrokerContext, nodes: Iterable[str], request: Request[None]
) -> tuple[dict[str, SiteStatus], dict[str, str]]:
    """Send a request to members. Return their statuses, and why the others did not send one."""
    statuses, failures = {}, dict.fromkeys(nodes, "it did not respond")

    async def request_from(node: str) -> None:
        try:
            async with connect_to_member(broker, node) as connection:
                status = await request_status(connection, request)
        except ClientError as error:
            failures[node] = str(error)
            return
        is_expected = (status.broker_name, status.node) == (broker.config.broker_name, node)
        if not is_expected or status.is_of_other_group(broker.ledger.members.fingerprint()):
            failures[node] = "a member of another broker group is at its address"
        else:
            statuses[node] = status
            del failures[node]

    with trio.move_on_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for node in tuple(failures):
                nursery.start_soon(request_from, node)
    return dict(sorted(statuses.items())), failures
