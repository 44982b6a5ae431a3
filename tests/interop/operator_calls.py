"""Checks the admin requests that a broker relays to a running consumer.

The requests query the consumer's state or make it consume one message. A response that does not
come from the consumer itself is an error.
"""

import trio
from security import Access

from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import decode_body, parse
from dledger_py.remoting.commands.operations import GetConsumerConnections
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.relays import (
    ConsumeDirectly,
    GetConsumerRunningInfo,
    GetConsumerStatus,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.statistics import ConsumerConnections
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.properties import KEYS, TAGS, encode

DIRECT_KEY = "direct-000000"
STORED_TIMEOUT_S = 15.0
CONSUMED = ("CR_SUCCESS", 0)
"""Java writes the name, and Go writes the number."""


async def ask_consumers(access: Access, namesrv: str, topic: str, group: str) -> list[str]:
    """Query the group's consumers through every member and the stable address.

    Return the problems with their responses.
    """
    admin = access.admin(namesrv)
    route = await admin.topic_route(topic)
    members = (await admin.cluster_info()).broker_addr_table
    found: list[str] = []
    for broker in route.broker_datas:
        routed, member_addresses = broker.broker_addrs, members[broker.broker_name].broker_addrs
        addresses = list(dict.fromkeys((routed[0], *routed.values(), *member_addresses.values())))
        async with access.open_connection(addresses[0]) as leader:
            msg_id = await _send(leader, topic)
        for address in addresses:
            async with access.open_connection(address) as connection:
                await _wait_stored(connection, msg_id)
                found += await _ask_through(connection, topic, group, msg_id)
    return found


async def send_one(access: Access, namesrv: str, topic: str) -> None:
    """Send an ordinary message to the leader of one of the topic's broker groups."""
    route = await access.admin(namesrv).topic_route(topic)
    async with access.open_connection(route.broker_datas[0].broker_addrs[0]) as leader:
        await _send(leader, topic)


async def _send(connection: Connection, topic: str) -> str:
    request = SendMessage(
        producer_group="interop-tool",
        topic=topic,
        queue_id=0,
        properties=encode({KEYS: DIRECT_KEY, TAGS: "interop"}),
    )
    return (await connection.call(request, b"body of " + DIRECT_KEY.encode())).header.msg_id


async def _wait_stored(connection: Connection, msg_id: str) -> None:
    """Wait until the message is stored, which happens slightly later on a follower."""
    request = ViewMessage(offset=parse_offset_message_id(msg_id)[2])
    with trio.fail_after(STORED_TIMEOUT_S):
        while (await connection.call(request, accept=(0, 1))).code != 0:  # noqa: ASYNC110
            await trio.sleep(0.05)


async def _ask_through(connection: Connection, topic: str, group: str, msg_id: str) -> list[str]:
    online = await connection.call(GetConsumerConnections(consumer_group=group))
    clients = decode_body(ConsumerConnections, online.body).connection_set
    subscribed = b'"topic":"%b"' % topic.encode()
    found = [] if len(clients) == 1 else [f"{len(clients)} consumers are online, 1 is expected"]
    for client in clients:
        running = await connection.call(
            GetConsumerRunningInfo(consumer_group=group, client_id=client.client_id)
        )
        # Each language uses its own format here, and brokers do not parse it. The Go client cannot
        # serialise some values (NaN), and reports that in a remark.
        known = "json marshal error" in (running.remark or "")
        if not known and not (b'"subscriptionSet"' in running.body and subscribed in running.body):
            found.append(
                f"307: the consumer does not say that it reads {topic}:"
                f" {running.body!r}, {running.remark}"
            )
        direct = await connection.call(
            ConsumeDirectly(consumer_group=group, client_id=client.client_id, msg_id=msg_id)
        )
        if parse(direct.body).get("consumeResult") not in CONSUMED:
            found.append(f"309: the consumer says {direct.body!r}")
    status = await connection.call(GetConsumerStatus(topic=topic, group=group))
    table = parse(status.body)["consumerTable"]
    if sorted(table) != sorted(client.client_id for client in clients):
        found.append(f"223: not every consumer says where it is: {table}")
    if not all(table.values()):
        found.append(f"223: a consumer says it is nowhere: {table}")
    return found
