"""Sends requests to clients on behalf of others: a reply, or an operator's request to a consumer.

The member that a client is connected to sends the request. Consumers send heartbeats to every
member, requesters only to the one that their route names as the leader, and that route may be old.
So a member that does not know a client asks all others at once, and the first that knows it
answers. A request that came from another member is never passed on again.

Invariants:
- A client that does not answer delays only its caller, by `ANSWER_S`: requests under way are
  bounded in number and bytes, and per client (see `Connection.request`).
- Nothing is stored, and the broker repeats nothing. If two members know the client and the answer
  of one is lost, a caller that tries again may reach the client twice.

Source: Broker2Client.java, for the timeout; asking other members is an addition.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import trio
from attrs import define

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import CLIENT_UNKNOWN, ClientGone, ClientSilent, TooManyCalls
from dledger_py.remoting.router import Answer, RequestContext
from dledger_py.remoting.wire.frame import Frame, render_fields
from dledger_py.remoting.wire.schema import Request

ANSWER_S: Final = 10.0  # what a client is given to answer; Java's for all of these
OTHERS_S: Final = ANSWER_S + 1.0  # another member gives the client as long, and then says so
IN_HAND_MAX: Final = 8_192  # calls under way; each is a task
IN_HAND_BYTES_MAX: Final = 128 * 1024 * 1024  # of what is handed on; eight of the largest frames


@define(eq=False)
class ClientCalls:
    """One for the whole member, so that its limits hold for all callers."""

    broker: BrokerContext
    _in_hand: int = 0
    _in_hand_bytes: int = 0

    @contextmanager
    def holding(self, size_bytes: int) -> Iterator[None]:
        """Count a request and its bytes while it is under way. Raises: TooManyCalls."""
        if self._in_hand >= IN_HAND_MAX or self._in_hand_bytes + size_bytes > IN_HAND_BYTES_MAX:
            raise TooManyCalls
        self._in_hand += 1
        self._in_hand_bytes += size_bytes
        try:
            yield
        finally:
            self._in_hand -= 1
            self._in_hand_bytes -= size_bytes

    async def call(
        self, client: ConnectedClient, request: Request[Any], body: bytes = b""
    ) -> Frame:
        """The answer of the client, whatever its code. Raises: ClientSilent, ClientGone."""
        answered = trio.Event()
        answer: Frame | None = None

        def on_reply(frame: Frame | None) -> None:
            nonlocal answer
            answer = frame
            answered.set()

        number = client.connection.request(request, body, on_reply=on_reply)
        try:
            with trio.move_on_after(ANSWER_S):
                await answered.wait()
        finally:
            client.connection.forget(number)
        if answer is not None:
            return answer
        raise ClientGone(client.client_id) if answered.is_set() else ClientSilent(client.client_id)

    async def elsewhere(self, context: RequestContext) -> Answer[Any] | None:
        """The answer of a member that knows the client; None if no other does."""
        if FORWARDED_BY in context.frame.fields:
            return None
        found: Frame | None = None

        async def ask(member: str) -> None:
            nonlocal found
            frame = await self.broker.leadership.ask(member, context, OTHERS_S)
            if frame is not None and CLIENT_UNKNOWN not in frame.fields:
                found = found or frame
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for member in self.broker.other_members():
                nursery.start_soon(ask, member)
        return None if found is None else handed_on(found)


def handed_on(frame: Frame) -> Answer[Any]:
    """The answer of another member or client, to be sent as this one's."""
    return Answer(
        body=frame.body,
        code=frame.code,
        remark=frame.remark,
        rendered=render_fields(frame.fields),
    )
