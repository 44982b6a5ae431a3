"""Sends requests once, without the client's automatic retries, and records the outcomes.

Checkers can detect a duplicate only if they know how many attempts were made. An attempt goes to
the presumed leader of the broker group. The outcome is `DONE`, `REFUSED` (the request must not have
taken effect) or `UNKNOWN`. After a failure, the next attempt goes to another member.
"""

import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio
from attrs import define, frozen

from chaos.checkers.history import Outcome, Tried
from chaos.recorder import Recorder
from dledger_py.client import ClientError, Indefinite, ResponseError
from dledger_py.client.credentials import find_credentials
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import OnRequest, Reply
from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.route_tables import BrokerGroup
from dledger_py.client.transport.routes import RouteCache, parse_name_servers
from dledger_py.client.transport.tls import find_context
from dledger_py.remoting.commands.heartbeats import Heartbeat, HeartbeatData, encode_heartbeat
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

HEARTBEAT_INTERVAL_S = 0.5  # A new leader must learn about its producers quickly.
PRODUCER_GROUP = "chaos-producers"


def now_ms() -> int:
    """Return the time on the wall clock, which brokers use for timestamps."""
    return time.time_ns() // 1_000_000


@frozen
class AttemptResult:
    """The outcome of one attempt, and the response if it succeeded."""

    outcome: Outcome
    reply: Reply[Any] | None = None

    @property
    def done(self) -> bool:
        return self.outcome is Outcome.DONE


@define(eq=False, kw_only=True)
class SingleAttemptClient:
    """A client that never retries. Use `open_single_attempt_client` to create one."""

    recorder: Recorder
    brokers: Sequence[str]
    pool: Pool
    routes: RouteCache
    members: MemberChooser
    ids: UniqueIds

    async def call(
        self,
        topic: str,
        broker: str,
        request: Request[Any],
        body: bytes = b"",
        *,
        accept: Collection[int] = (0,),
    ) -> AttemptResult:
        """Send the request once to the leader of `broker`, a broker group that hosts `topic`.

        The outcome is `DONE` if the response code is in `accept`.
        """
        try:
            group = (await self.routes.get(topic)).groups.get(broker)
            if group is None:
                await self.routes.refresh(topic, self.routes.get_cached(topic))
                return AttemptResult(Outcome.REFUSED)
        except ClientError:
            return AttemptResult(Outcome.REFUSED)
        address = self.members.address(group)
        try:
            connection = await self.pool.get(address)
            return AttemptResult(
                Outcome.DONE,
                await connection.call(
                    request, body, timeout_s=retry.ATTEMPT_TIMEOUT_S, accept=accept
                ),
            )
        except ResponseError as error:
            if retry.member_failed(error.code):
                await self._switch_member(topic, group, address)
            is_unknown = error.code == ResponseCode.SYSTEM_ERROR
            return AttemptResult(Outcome.UNKNOWN if is_unknown else Outcome.REFUSED)
        except ClientError as error:
            await self._switch_member(topic, group, address)
            is_unknown = isinstance(error, Indefinite)
            return AttemptResult(Outcome.UNKNOWN if is_unknown else Outcome.REFUSED)

    async def send(
        self,
        topic: str,
        broker: str,
        queue_id: int,
        value: str,
        *,
        sys_flag: int = 0,
        producer_group: str = PRODUCER_GROUP,
        unique_id: str | None = None,
        properties: Mapping[str, str] | None = None,
    ) -> AttemptResult:
        """Send the value once. Pass an earlier attempt's `unique_id` to resend that message."""
        request = SendMessage(
            producer_group=producer_group,
            topic=topic,
            queue_id=queue_id,
            sys_flag=sys_flag,
            born_timestamp=now_ms(),
            properties=props.encode(
                {props.UNIQ_KEY: unique_id or self.ids.make(), **(properties or {})}
            ),
            broker_name=broker,
        )
        attempt = await self.call(topic, broker, request, value.encode())
        self.recorder.add(Tried(at_ms=now_ms(), topic=topic, value=value, outcome=attempt.outcome))
        return attempt

    async def send_heartbeats(self, topic: str, data: HeartbeatData) -> None:
        """Send heartbeats to every member of the topic's broker groups."""
        body = encode_heartbeat(data)
        while True:
            with trio.move_on_after(HEARTBEAT_INTERVAL_S):
                async with trio.open_nursery() as nursery:
                    for address in await self._addresses(topic):
                        nursery.start_soon(self._send_heartbeat, address, body)
            await trio.sleep(HEARTBEAT_INTERVAL_S)

    async def _addresses(self, topic: str) -> Sequence[str]:
        try:
            return (await self.routes.get(topic)).addresses
        except ClientError:
            return ()

    async def _send_heartbeat(self, address: str, body: bytes) -> None:
        try:
            connection = await self.pool.get(address)
            await connection.call(Heartbeat(), body, timeout_s=HEARTBEAT_INTERVAL_S)
        except ClientError:
            pass  # The broker is down. The next heartbeat follows soon.

    async def _switch_member(self, topic: str, group: BrokerGroup, address: str) -> None:
        self.members.failed(group, address)
        with suppress(ClientError):  # The old route is good enough for another attempt.
            await self.routes.refresh(topic, self.routes.get_cached(topic))


@asynccontextmanager
async def open_single_attempt_client(
    name_server: str,
    brokers: Sequence[str],
    recorder: Recorder,
    *,
    on_request: OnRequest | None = None,
) -> AsyncIterator[SingleAttemptClient]:
    """Open a separate client, with the credentials and TLS settings in the environment."""
    credentials, tls = find_credentials(None, None, None), find_context(None)
    async with trio.open_nursery() as tasks:
        pool = Pool(tasks, on_request, credentials=credentials, tls=tls)
        yield SingleAttemptClient(
            recorder=recorder,
            brokers=brokers,
            pool=pool,
            routes=RouteCache(pool, parse_name_servers(name_server)),
            members=MemberChooser(),
            ids=UniqueIds("127.0.0.1"),
        )
        await pool.close()
        tasks.cancel_scope.cancel()
