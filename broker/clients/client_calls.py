"""Relays reply messages, operator requests and similar requests to clients.

Only the member that holds a client's connection can send requests to that client. Consumers send
heartbeats to every member. However, a producer waiting for a reply sends heartbeats only to the
leader in its route, and that route may be stale. A member that does not know the client therefore
forwards the request to all other members concurrently, and uses the first response from a member
that does. A forwarded request is never forwarded again.

Invariants:

- An unresponsive client delays only the caller, and by no more than `CLIENT_TIMEOUT_S`. The number
  and total size of in-flight requests are limited. There is also a limit per client (see
  `Connection.request`).
- Nothing is stored, and the broker never retries. If two members know the client and one response
  is lost, a caller that retries may reach the client twice.

Source: Broker2Client.java, for the timeout. RocketMQ does not query other members.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import trio
from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import CLIENT_UNKNOWN, ClientTimedOut, ClientUnreachable, TooManyCalls
from dledger_py.limits import Usage
from dledger_py.remoting.router import RequestContext, Response
from dledger_py.remoting.wire.frame import Frame, render_fields
from dledger_py.remoting.wire.schema import Request

CLIENT_TIMEOUT_S: Final = 10.0  # The response timeout, as in the Java broker.
MEMBER_TIMEOUT_S: Final = CLIENT_TIMEOUT_S + 1.0  # Allows for the other member's own timeout.
IN_FLIGHT_MAX: Final = 8_192  # Calls in flight. Each one is a task.
IN_FLIGHT_BYTES_MAX: Final = 128 * 1024 * 1024  # Eight frames of the maximum size.


@define(eq=False)
class ClientCalls:
    """Sends requests to clients. A member has one instance, so its limits cover all callers."""

    broker: BrokerContext
    _in_flight: Usage[str] = field(factory=Usage)
    _in_flight_bytes: Usage[str] = field(factory=Usage)

    @contextmanager
    def track_in_flight(self, owner: str, size_bytes: int) -> Iterator[None]:
        """Count a request as in flight. **Raises** TooManyCalls beyond the owner's share."""
        if not (
            self._in_flight.has_room(IN_FLIGHT_MAX, owner)
            and self._in_flight_bytes.has_room(IN_FLIGHT_BYTES_MAX, owner, size_bytes)
        ):
            self.broker.limits.record("client_calls", owner)
            raise TooManyCalls
        self._in_flight.add(owner)
        self._in_flight_bytes.add(owner, size_bytes)
        try:
            yield
        finally:
            self._in_flight.add(owner, -1)
            self._in_flight_bytes.add(owner, -size_bytes)

    async def call(
        self, client: ConnectedClient, request: Request[Any], body: bytes = b""
    ) -> Frame:
        """Send a request to a client and return its response, whatever the response code.

        **Raises** ClientTimedOut on a timeout, and ClientUnreachable if the client cannot be
        reached.
        """
        responded = trio.Event()
        response: Frame | None = None

        def on_reply(frame: Frame | None) -> None:
            nonlocal response
            response = frame
            responded.set()

        request_id = client.connection.request(request, body, on_reply=on_reply)
        try:
            with trio.move_on_after(CLIENT_TIMEOUT_S):
                await responded.wait()
        finally:
            client.connection.forget(request_id)
        if response is not None:
            return response
        raise (
            ClientUnreachable(client.client_id)
            if responded.is_set()
            else ClientTimedOut(client.client_id)
        )

    async def forward_to_members(self, context: RequestContext) -> Response[Any] | None:
        """Forward a request to the other members, in case one of them knows the client.

        Return the response of the member that knows the client, or None if there is no such member.
        """
        if FORWARDED_BY in context.frame.fields:
            return None
        response: Frame | None = None

        async def query_member(member: str) -> None:
            nonlocal response
            frame = await self.broker.leadership.relay_to_member(member, context, MEMBER_TIMEOUT_S)
            if frame is not None and CLIENT_UNKNOWN not in frame.fields:
                response = response or frame
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for member in self.broker.other_members():
                nursery.start_soon(query_member, member)
        return None if response is None else relayed_response(response)


def relayed_response(frame: Frame) -> Response[Any]:
    """Convert a response from another member or a client into this member's response."""
    return Response(
        body=frame.body,
        code=frame.code,
        remark=frame.remark,
        rendered=render_fields(frame.fields),
    )
