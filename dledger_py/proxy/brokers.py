"""Sends requests to the leader of a broker group on behalf of a client.

If a request fails, it is retried on the next member. That member forwards the request as soon as
there is a leader, so the proxy does not have to wait for the name servers after a failover.

Invariants:
- A client's request is either signed with that client's credentials or left unsigned. It is never
  signed with the server's credentials.
- A request is retried only within the same broker group, so that duplicate sends are detected.
- A short request that was still unsent when the process froze is discarded. It is retried only if
  its call's deadline has not passed.
"""

import random
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, Protocol

import trio
from attrs import frozen

from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import CallTimedOut, ClientError, ConnectionLost
from dledger_py.client.transport.connection import Connection, Reply, ResponseHandler
from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.retry import ATTEMPT_TIMEOUT_S, CALL_TIMEOUT_S, BackOff
from dledger_py.proxy.clocks import BrokerClocks
from dledger_py.proxy.connections import Connections, FairConnections
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.owners import CURRENT_OWNER
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError, Transient, to_proxy_error
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import (
    OUTCOME_UNKNOWN,
    PERMANENT_FIELD,
    RequestCode,
    ResponseCode,
)
from dledger_py.remoting.wire.frame import FRAME_SIZE_MAX, Frame, encode_request
from dledger_py.retries import Retries
from dledger_py.runtime.freezes import FreezeWatch

DEADLINE_MARGIN_S: Final = 0.15  # Stop retrying this early, to report the error in time.
POP_TIMEOUT_S: Final = 15.0  # A timed-out pop wastes delivery attempts, so this is long.
REFRESH_INTERVAL_S: Final = 0.5  # Between refreshes, followers forward to the leader.
PROBE_TIMEOUT_S: Final = 0.5  # how long a former leader has to respond to a liveness probe
CLOCK_READ_INTERVAL_S: Final = 10.0  # The clocks are also read when a timestamp is rejected.
_POP_CODES: Final = frozenset({RequestCode.POP_MESSAGE, RequestCode.POP_LITE_MESSAGE})
_BACK_OFF: Final = BackOff(first_s=0.005, longest_s=0.1)


class RequestSender(Protocol):
    """Provides the credentials and the deadline for a request."""

    @property
    def deadline(self) -> float: ...

    def signed(self, fields: dict[str, str], body: bytes) -> dict[str, str]: ...


@frozen
class _ServerSender:
    credentials: Credentials | None
    deadline: float

    def signed(self, fields: dict[str, str], body: bytes) -> dict[str, str]:
        return self.credentials.signed(fields, body) if self.credentials else fields


class Brokers:
    """Sends requests to broker groups by name. Failed requests raise ProxyError."""

    def __init__(
        self,
        name_servers: NameServers,
        short_requests: FairConnections,
        long_polls: FairConnections,
        pops: FairConnections,
    ) -> None:
        """Create the sender. Long polls and pops have separate connection pools and quotas."""
        self._name_servers = name_servers
        self.short_requests = short_requests
        self._long_polls = long_polls
        self._pops = pops
        self._members = MemberChooser()
        self.clocks = BrokerClocks()
        self._clock_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._clock_requested_at: dict[str, float] = {}
        self._freezes = FreezeWatch(trio.current_time, self._discard_unsent)
        for pool in (short_requests.shared, short_requests.overflow):
            pool.check_before_writes(self._freezes.check)

    def _discard_unsent(self) -> None:
        for pool in (self.short_requests.shared, self.short_requests.overflow):
            pool.abort_if_unsent("the proxy was frozen")

    async def run(self) -> None:
        """Refresh the list of broker groups periodically, and drop unresponsive former leaders."""
        leaders: set[str] = set()
        kinds = (self.short_requests, self._long_polls, self._pops)
        pools = [pool for kind in kinds for pool in (kind.shared, kind.overflow)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._freezes.run)
            while True:
                with suppress(Transient):
                    await self._name_servers.refresh()
                groups = self._name_servers.groups.values()
                previous_leaders, leaders = (
                    leaders,
                    {group.leader for group in groups if group.leader},
                )
                for address in previous_leaders - leaders:
                    for connections in pools:
                        if connection := connections.get_if_open(address):
                            nursery.start_soon(_abort_if_unresponsive, connection)
                await trio.sleep(REFRESH_INTERVAL_S)

    async def track_clock_offsets(self) -> None:
        """Keep `clocks` up to date until cancelled."""
        while True:
            try:
                self.clocks.keep_only(await self._name_servers.group_names())
            except Transient:
                await trio.sleep(REFRESH_INTERVAL_S)
            else:
                await self.read_clocks()
                await trio.sleep(CLOCK_READ_INTERVAL_S)

    async def read_clocks(self) -> None:
        """Read the clock of every broker group that has a leader."""
        async with trio.open_nursery() as nursery:
            for broker in filter(self.has_leader, self._name_servers.groups):
                nursery.start_soon(self.read_clock, broker)

    async def read_clock(self, broker: str) -> bool:
        """Read a broker group's clock, and return False if the group does not respond.

        Concurrent callers share one request.
        """
        called_at, sender = trio.current_time(), self.as_server()
        with trio.move_on_at(sender.deadline), suppress(ProxyError):
            async with self._clock_locks[broker]:
                if self._clock_requested_at.get(broker, -inf) < called_at:
                    requested_at = trio.current_time()
                    reply = await self.call(sender, broker, GetBrokerConfig())
                    self.clocks.record(broker, reply.header.now_ms)
                    self._clock_requested_at[broker] = requested_at
            return True
        return False

    def as_server(self) -> RequestSender:
        """Return a sender that uses the server's credentials and has enough time for one retry."""
        return _ServerSender(
            self.short_requests.shared.credentials, trio.current_time() + ATTEMPT_TIMEOUT_S + 0.5
        )

    async def exists(self, broker: str) -> bool:
        if broker not in self._name_servers.groups:
            await self._name_servers.refresh()
        return broker in self._name_servers.groups

    def is_known(self, broker: str) -> bool:
        """Like `exists`, but without querying the name servers."""
        return broker in self._name_servers.groups

    def has_leader(self, broker: str) -> bool:
        group = self._name_servers.groups.get(broker)
        return group is not None and group.leader is not None

    async def call[HeaderT: schema.Header | None](
        self,
        sender: RequestSender,
        broker: str,
        request: schema.Request[HeaderT],
        body: bytes = b"",
        *,
        accept: Collection[int] = (0,),
    ) -> Reply[HeaderT]:
        """Send a request, retrying until the sender's deadline."""
        response = await self.exchange(sender, broker, request.code, schema.encode(request), body)
        return _reply(request, response, accept)

    async def attempt[HeaderT: schema.Header | None](
        self,
        sender: RequestSender,
        broker: str,
        request: schema.Request[HeaderT],
        *,
        accept: Collection[int] = (0,),
        wait_s: float = 0.0,
    ) -> Reply[HeaderT]:
        """Send a request once, without retrying. The broker may suspend it for up to `wait_s`.

        **Raises** Transient in the cases where `call` would retry.
        """
        fields = sender.signed(schema.encode(request), b"")
        response = await self._attempt(broker, request.code, fields, b"", wait_s)
        return _reply(request, response, accept)

    async def exchange(
        self, sender: RequestSender, broker: str, code: int, fields: dict[str, str], body: bytes
    ) -> Frame:
        """Like `call`, but with raw header fields. Error responses are returned, not raised."""
        fields = sender.signed(fields, body)
        try:
            return await self._attempt(broker, code, fields, body)
        except Transient as error:
            return await self.retry(error, sender.deadline, broker, code, fields, body)

    def try_start(
        self,
        pool: Connections,
        broker: str,
        code: int,
        fields: dict[str, str],
        body: bytes,
        handler: ResponseHandler,
    ) -> tuple[Connection, int] | None:
        """Make the first attempt of a short request, and report its outcome to `handler`.

        `pool` must be acquired from `short_requests`, and `fields` must be signed. Return the
        connection and the request id, or None if the request cannot be sent immediately. After a
        failure, call `record_failure` and then `retry`.
        """
        group = self._name_servers.groups.get(broker)
        if group is None:
            return None
        connection = pool.get_if_open(self._members.address(group))
        if connection is None:
            return None
        opaque = connection.next_opaque()
        data = _encode(code, opaque, fields, body)
        if not connection.try_start(opaque, data, ATTEMPT_TIMEOUT_S, handler):
            return None
        return connection, opaque

    def record_failure(self, broker: str, address: str, reason: str) -> Transient:
        """Prefer another member for the next attempt, and return the error of the failed one."""
        if group := self._name_servers.groups.get(broker):
            self._members.failed(group, address)
        return Transient(reason)

    async def retry(
        self,
        error: Transient,
        deadline: float,
        broker: str,
        code: int,
        fields: dict[str, str],
        body: bytes,
    ) -> Frame:
        """Repeat a signed request, whose first attempt failed with `error`, until the deadline."""
        remaining_s = CALL_TIMEOUT_S if deadline == inf else deadline - trio.current_time()
        retries = Retries(Transient, for_s=remaining_s - DEADLINE_MARGIN_S, pause_s=_pause_s)
        attempt = partial(self._attempt, broker, code, fields, body)
        return await retries.run_after(error, attempt)

    async def pause(self, failures: int) -> None:
        """Back off before the next attempt."""
        await trio.sleep(_pause_s(failures))

    async def _attempt(
        self, broker: str, code: int, fields: dict[str, str], body: bytes, wait_s: float = 0.0
    ) -> Frame:
        groups = self._name_servers.groups
        if broker not in groups and not await self.exists(broker):
            raise Transient(f"broker {broker[:127]!r} is not registered with the name server")
        address = self._members.address(groups[broker])
        is_pop = code in _POP_CODES
        # A timeout closes the request's connection if the broker is unresponsive. Pops use a
        # separate connection so that another request's timeout cannot abort them.
        kind = self._pops if is_pop else self._long_polls if wait_s else self.short_requests
        timeout_s = POP_TIMEOUT_S if is_pop else ATTEMPT_TIMEOUT_S
        owner = CURRENT_OWNER.get()
        connections = kind.acquire(owner, body)
        try:
            connection = connections.get_if_open(address) or await connections.get(address)
            opaque = connection.next_opaque()
            data = _encode(code, opaque, fields, body)
            response = await connection.exchange(opaque, data, wait_s + timeout_s)
            connections.use_local_server(connection)
            if not response.code or not is_transient(response):
                return response
            reason = f"{address}: {response.remark}"
        except ClientError as error:
            reason = str(error)
        finally:
            kind.release(owner, body, connections)
        raise self.record_failure(broker, address, reason)


def _pause_s(failures: int) -> float:
    return _BACK_OFF.pause_s(failures, random.random())


async def _abort_if_unresponsive(connection: Connection) -> None:
    """Abort a connection whose broker does not respond, for example after a power failure."""
    try:
        await connection.call(GetBrokerConfig(), timeout_s=PROBE_TIMEOUT_S)
    except CallTimedOut:
        connection.abort(partial(ConnectionLost, f"{connection.address} is not responding"))
    except ClientError:
        pass


def _encode(code: int, opaque: int, fields: dict[str, str], body: bytes) -> bytes:
    data = encode_request(code, opaque, fields, body)
    if len(data) > FRAME_SIZE_MAX:  # The broker would close this shared connection.
        raise ProxyError(pb.BAD_REQUEST, f"the request is too large ({len(data)} bytes)")
    return data


def is_transient(response: Frame) -> bool:
    """Check whether another attempt may succeed where this error response was received."""
    if response.code == ResponseCode.SERVICE_NOT_AVAILABLE:
        return PERMANENT_FIELD not in response.fields
    return response.code == ResponseCode.GO_AWAY or response.remark == OUTCOME_UNKNOWN


def _reply[HeaderT: schema.Header | None](
    request: schema.Request[HeaderT], response: Frame, accept: Collection[int]
) -> Reply[HeaderT]:
    if response.code not in accept:
        raise to_proxy_error(response)
    kind = schema.reply_type(type(request))
    try:
        header = schema.decode(kind, response.fields) if kind else None
    except schema.MalformedHeader as error:
        raise ProxyError(
            pb.INTERNAL_SERVER_ERROR, f"the broker's response is malformed: {error}"
        ) from error
    return Reply(header, response.body, response.code, response.remark)  # type: ignore[arg-type]
