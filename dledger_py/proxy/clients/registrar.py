"""Registers the proxy's sessions with every broker, by sending heartbeats on behalf of the clients.

This makes gRPC clients visible to operators, and lets brokers reach those clients through the proxy
(see `relays`).

Invariants:
- The heartbeats are signed with the server's credentials, so the proxy must check permissions
  itself. A heartbeat lists only the producer and consumer groups that the client may use on that
  broker.
- Heartbeats and pops never share a connection. Otherwise, when one consumer left, the broker would
  release the popped messages of all consumers.
- A consumer is registered only once it has a subscription. A heartbeat creates a missing consumer
  group, and the topics decide whether that group must be ordered.
- Owners take turns, so the many clients of one owner do not delay the registration of another's.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from attrs import define, field

from dledger_py.access.forwarding import CLIENT_USER, proxied_fields
from dledger_py.access.permissions import PUB, SUB, on_group, on_topic
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.connections import Connections
from dledger_py.proxy.metadata import Metadata
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.sessions import Sessions
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    HeartbeatData,
    ProducerData,
    UnregisterClient,
    encode_heartbeat,
)
from dledger_py.remoting.wire.codes import OUR_VERSION, LanguageCode, RequestCode
from dledger_py.remoting.wire.frame import Frame

HEARTBEAT_INTERVAL_S: Final = 30.0  # the same as in RocketMQ's clients
CHECK_INTERVAL_S: Final = 1.0  # for new members, lost connections and permission changes
BATCH_DELAY_S: Final = 0.05  # the delay for batching session changes
TURN_REQUESTS_MAX: Final = 5_000  # per owner, before the sessions are examined again


class _Membership(NamedTuple):
    client_id: str
    producer_group: str | None
    consumer_group: str | None


_Memberships = dict[_Membership, tuple[Caller, ConsumerData | None]]


@define(eq=False)
class SessionRegistrar:
    """Registers sessions using one task per broker, so a slow broker does not delay the others."""

    _sessions: Sessions
    _name_servers: NameServers
    _connections: Connections
    _metadata: Metadata
    _active_members: set[tuple[str, str]] = field(factory=set, init=False)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                if any(self._sessions):
                    for member in self._members() - self._active_members:
                        self._active_members.add(member)
                        nursery.start_soon(self._serve, *member)
                await _wait_change(self._sessions.changed)

    def _members(self) -> set[tuple[str, str]]:
        groups = self._name_servers.groups.values()
        return {(group.name, address) for group in groups for address in group.addresses}

    async def _serve(self, broker: str, address: str) -> None:
        """Keep the sessions registered with one broker until the connection closes.

        The broker unregisters the clients when the connection closes.
        """
        with suppress(ClientError):
            connection = await self._connections.get(address)
            registered: _Memberships = {}
            due_at: dict[_Membership, float] = {}
            retry_at: dict[_Membership, float] = {}
            while not connection.closed:
                change_event, memberships = self._sessions.changed, self._memberships(broker)
                now, known = trio.current_time(), registered | memberships
                retry_at = {membership: at for membership, at in retry_at.items() if at > now}
                due = [
                    membership
                    for membership in known
                    if membership not in retry_at
                    if registered.get(membership) != memberships.get(membership)
                    or due_at[membership] <= now
                ]
                due.sort(key=lambda membership: due_at.get(membership, now))
                turn = _one_turn(due, known)
                for membership in turn:
                    if details := memberships.get(membership):
                        is_new = membership not in registered
                        if is_new and not await self._try_prepare_group(broker, details[1]):
                            retry_at[membership] = now + CHECK_INTERVAL_S
                            continue
                        await self._send_heartbeat(connection, membership, *details)
                        registered[membership] = details
                        due_at[membership] = now + HEARTBEAT_INTERVAL_S
                    else:
                        await connection.call(UnregisterClient(**membership._asdict()))
                        del registered[membership], due_at[membership]
                if len(turn) == len(due):
                    await _wait_change(change_event)
        self._active_members.remove((broker, address))

    async def _try_prepare_group(self, broker: str, consumer: ConsumerData | None) -> bool:
        """Create a missing group if it is to be ordered, and say whether a heartbeat may follow."""
        if consumer is None:
            return True
        topics = [subscription.topic for subscription in consumer.subscription_data_set]
        try:
            config = await self._metadata.group_for_pop(consumer.group_name, broker, topics)
        except ProxyError:
            return False
        return config is not None

    def _memberships(self, broker: str) -> _Memberships:
        memberships: _Memberships = {}
        for session in self._sessions:
            caller, consumer = session.caller, session.consumer
            if (
                consumer
                and consumer.subscription_data_set
                and caller.has_permission(on_group(consumer.group_name, SUB), broker)
            ):
                memberships[_Membership(caller.client_id, None, consumer.group_name)] = (
                    caller,
                    consumer,
                )
            for topic in session.topics:
                if caller.has_permission(on_topic(topic, PUB), broker):
                    memberships[_Membership(caller.client_id, topic, None)] = caller, None
        return memberships

    async def _send_heartbeat(
        self,
        connection: Connection,
        membership: _Membership,
        caller: Caller,
        consumer: ConsumerData | None,
    ) -> None:
        group, credentials = membership.producer_group, self._connections.credentials
        body = encode_heartbeat(
            HeartbeatData(
                client_id=caller.client_id,
                producer_data_set=(ProducerData(group_name=group),) if group else (),
                consumer_data_set=(consumer,) if consumer else (),
            )
        )
        fields = credentials.signed({CLIENT_USER: caller.user}, body) if credentials else {}
        language = caller.metadata.get("x-mq-language", "")
        await connection.call_frame(
            Frame(
                code=RequestCode.HEART_BEAT,
                version=OUR_VERSION,
                language=language if language in LanguageCode.__members__ else "OTHER",
                fields=proxied_fields(fields, client=caller.address, keys=self._connections.keys),
                body=body,
            )
        )


def _one_turn(due: Iterable[_Membership], known: _Memberships) -> list[_Membership]:
    """Return the first `TURN_REQUESTS_MAX` memberships of each owner."""
    counts, turn = Counter[str](), []
    for membership in due:
        owner = known[membership][0].owner
        counts[owner] += 1
        if counts[owner] <= TURN_REQUESTS_MAX:
            turn.append(membership)
    return turn


async def _wait_change(change_event: trio.Event) -> None:
    with trio.move_on_after(CHECK_INTERVAL_S):
        await change_event.wait()
        await trio.sleep(BATCH_DELAY_S)
