"""Local stand-ins for the connections between clients and other members of the broker group.

The client table treats these stand-ins like local connections. A request sent on a stand-in is
forwarded to the member that holds the real connection. Such requests include transaction checks,
replies and requests from operators.
"""

from collections.abc import Callable
from itertools import count
from typing import Any, Final

import msgspec
import trio
from attrs import define

from dledger_py.broker.clients.client_calls import (
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MAX,
    MEMBER_TIMEOUT_S,
)
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.shared_clients import CallSharedClient
from dledger_py.remoting.wire.frame import RESPONSE, Frame
from dledger_py.remoting.wire.message import pack_host
from dledger_py.remoting.wire.schema import Request, encode

OnReply = Callable[[Frame | None], None]

_IDS: Final = count(-1, -1)  # Negative, because the server's connection ids start at 1.


@define(eq=False)
class MemberLink:
    """An open connection to another member, used to send requests to that member's clients."""

    connection: Connection
    nursery: trio.Nursery
    _calls: int = 0
    _calls_bytes: int = 0

    def send(self, call: CallSharedClient, body: bytes, on_reply: OnReply) -> None:
        """Send a request without blocking. `on_reply` receives None if no response arrives."""
        is_full = (
            self._calls >= IN_FLIGHT_MAX or self._calls_bytes + len(body) > IN_FLIGHT_BYTES_MAX
        )
        if is_full or self.connection.closed:
            on_reply(None)
            return
        self._calls += 1
        self._calls_bytes += len(body)
        self.nursery.start_soon(self._call, call, body, on_reply)

    async def _call(self, call: CallSharedClient, body: bytes, on_reply: OnReply) -> None:
        response = None
        try:
            reply = await self.connection.call(call, body, timeout_s=MEMBER_TIMEOUT_S)
            code, remark = reply.header.client_code, reply.header.client_remark
            response = Frame(code=code, flag=RESPONSE, remark=remark, body=reply.body)
        except ClientError:
            pass
        finally:
            self._calls -= 1
            self._calls_bytes -= len(body)
            on_reply(response)


class RemoteConnection:
    """A `router.Connection` to a client of another member or of a proxy.

    The connection of a shared client counts as `closed` while its member is unreachable.
    """

    def __init__(self, name: str, remote: tuple[str, int]) -> None:
        self.id = next(_IDS)
        self.name = name
        self.remote = self.local = remote
        self.packed_remote = pack_host(*remote)
        self.attributes: dict[str, Any] = {}
        self.closed = True
        self._link: MemberLink | None = None
        self._close_callbacks: list[Callable[[], None]] = []

    def use(self, link: MemberLink | None) -> None:
        """Set the link to the member that holds the connection. Pass None if there is no link."""
        self._link, self.closed = link, link is None

    def end(self) -> None:
        """Close the connection, because the client has left or has reconnected elsewhere."""
        self.use(None)
        while self._close_callbacks:
            self._close_callbacks.pop()()

    def request(
        self, request: Request[Any], body: bytes = b"", *, on_reply: OnReply | None = None
    ) -> int:
        call = CallSharedClient(
            connection=self.name,
            client_code=request.code,
            client_fields=msgspec.json.encode(encode(request)).decode(),
            one_way=on_reply is None,
        )
        if self._link is not None:
            self._link.send(call, body, on_reply or _ignore)
        elif on_reply is not None:
            on_reply(None)
        return 0

    def forget(self, number: int) -> None:
        """Do nothing. The call has its own timeout, and a late callback is harmless."""

    def on_close(self, callback: Callable[[], None]) -> None:
        self._close_callbacks.append(callback)

    def probe_peer(self) -> None:
        """Do nothing, because the socket belongs to another member."""

    def watch_peer(self) -> None:
        """Do nothing, because the socket belongs to another member."""

    def mark_authenticated(self, user: str) -> None:
        """Do nothing. The member that holds the real connection enforces authentication limits."""


def _ignore(_response: Frame | None) -> None:
    """Ignore the response to a one-way request."""
