"""Takes a connection from its first byte to its first frame: the PROXY protocol, then TLS.

A trusted balancer may send its header first. After that, the first byte decides: TLS begins with
0x16, a frame with 0, since it is shorter than 16 MiB.

Invariants:
- Handshakes are computed in a worker thread, one step at a time and without the interpreter's
  lock. So other connections do not wait for them, and they use at most one core.
- The thread never uses a socket, and the loop leaves a paused connection's TLS alone. So a
  connection can be closed at any time.
- Addresses take turns. Within one, handshakes that the server has answered come before new ones.
- A silent connection is an unfinished handshake only where TLS is enforced: plain clients open
  connections long before they use them. An incomplete PROXY protocol header always counts as one.

See also: `pending` (which connection is closed at the limit), `accepted_tls`, `proxy_protocol`.
"""

import socket
from collections import OrderedDict
from typing import Final, Protocol

import trio
from attrs import define

from dledger_py.remoting.accepted_tls import AcceptedTls
from dledger_py.remoting.inbound import InboundConnection, ServerLimits
from dledger_py.remoting.pending import PendingConnections
from dledger_py.remoting.plain_refusal import PlainRefusal
from dledger_py.remoting.proxy_protocol import HeaderReader, TrustedBalancers
from dledger_py.remoting.wire.proxy_header import (
    RECOGNISED_BYTES,
    UNEXPECTED_HEADER,
    Endpoints,
    ProxyHeaderError,
    starts_header,
)
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.host import Host
from dledger_py.runtime.tls import TlsError

STEPS_MAX: Final = 32
"""Given to the thread at once. The way there and back can take a busy loop longer than a step
takes the thread."""

_TLS_FIRST_BYTE: Final = b"\x16"
_PLAIN_REFUSED: Final = "plain text, and tls.mode is enforcing"


class Table(Protocol):
    """The part of `ConnectionTable` that is used here."""

    limits: ServerLimits

    def watch(self, connection: InboundConnection) -> None: ...
    def establish(self, connection: InboundConnection) -> None: ...
    def set_endpoints(self, connection: InboundConnection, endpoints: Endpoints) -> None: ...
    def close(
        self, connection: InboundConnection, reason: str, *, broken: bool = False
    ) -> None: ...


@define(eq=False)
class _Handshake:
    tls: AcceptedTls
    answered: bool = False  # by its last step
    done: bool = False
    failure: TlsError | None = None


class Handshakes:
    """The connections of a server that are not established yet."""

    def __init__(
        self, table: Table, tls: ClientTls | None, balancers: TrustedBalancers, host: Host
    ) -> None:
        """`tls` is None on a port that does not serve it."""
        self.unfinished = PendingConnections[InboundConnection]()
        self._table = table
        self._tls = tls
        self._host = host
        self._enforcing = tls is not None and tls.settings.mode == "enforcing"
        self._balancers = balancers
        self._header_readers: dict[InboundConnection, HeaderReader] = {}
        self._handshakes: dict[InboundConnection, _Handshake] = {}
        self._refusals: dict[InboundConnection, PlainRefusal] = {}
        # The steps that wait for the thread, by address.
        self._steps: dict[str, OrderedDict[InboundConnection, _Handshake]] = {}
        self._wakeups = trio.lowlevel.ParkingLot()

    async def run(self) -> None:
        """Compute handshakes until cancelled."""
        while True:
            while not self._steps:
                await self._wakeups.park()
            batch = self._take_steps()
            await self._host.run_in_thread(_compute, list(batch.values()))
            for connection, handshake in batch.items():
                if not connection.closed:
                    self._answer(connection, handshake)

    def admit(self, connection: InboundConnection) -> None:
        """Take a connection that was just accepted."""
        if self._enforcing:
            self._limit(connection)
        if connection.remote[0] in self._balancers:
            assert isinstance(connection.socket, socket.socket), "simulations have no balancers"
            self._header_readers[connection] = HeaderReader(connection.socket)
        elif self._tls is None:
            self._table.establish(connection)

    def close_overdue(self, now_s: float) -> None:
        """Close the connections that are late with their header or their handshake."""
        for connection in self.unfinished.overdue(now_s):
            reader = self._header_readers.get(connection)
            awaited = (
                "complete PROXY protocol header" if reader and reader.taken else "TLS handshake"
            )
            self._table.close(connection, f"no {awaited} in time", broken=True)

    def forget(self, connection: InboundConnection) -> None:
        """The connection is closed or established."""
        self.unfinished.discard(connection)
        self._header_readers.pop(connection, None)
        self._handshakes.pop(connection, None)
        self._refusals.pop(connection, None)
        if steps := self._steps.get(connection.remote[0]):
            steps.pop(connection, None)
            if not steps:
                del self._steps[connection.remote[0]]

    def on_ready(self, connection: InboundConnection) -> None:
        """Epoll has reported the connection's socket."""
        try:
            if reader := self._header_readers.get(connection):
                self._read_header(connection, reader)
            elif refusal := self._refusals.get(connection):
                if not refusal.read():
                    self._fail(connection, None)
            elif (handshake := self._handshakes.get(connection)) is None:
                self._decide(connection)
            elif connection.blocked:
                self._send(connection, handshake)
            elif connection.paused:  # it waits for no event, so this is an error
                self._fail(connection, None)
            else:
                self._receive(connection, handshake)
        except BlockingIOError:
            pass
        except ProxyHeaderError as error:
            self._table.close(connection, str(error), broken=True)
        except OSError as error:
            self._fail(connection, error)

    def _read_header(self, connection: InboundConnection, reader: HeaderReader) -> None:
        header = reader.read_nowait()
        if header is None:
            if reader.taken and connection not in self.unfinished:
                self._limit(connection)
            return
        if reader.taken:  # neither a frame nor TLS starts as a header does
            raise ProxyHeaderError("neither a PROXY protocol header nor a frame")
        del self._header_readers[connection]
        if not self._enforcing:
            self.unfinished.discard(connection)
        if header.endpoints is not None:
            self._table.set_endpoints(connection, header.endpoints)
            self.unfinished.update_address(connection)
        if self._tls is None:
            self._table.establish(connection)

    def _decide(self, connection: InboundConnection) -> None:
        sock = connection.socket
        assert self._tls is not None
        assert isinstance(sock, socket.socket), "simulations have no TLS"
        first = sock.recv(RECOGNISED_BYTES, socket.MSG_PEEK)
        if not first:
            self._fail(connection, None)
        elif starts_header(first):
            raise ProxyHeaderError(UNEXPECTED_HEADER)
        elif first.startswith(_TLS_FIRST_BYTE):
            if not self._enforcing:
                self._limit(connection)
            self._handshakes[connection] = _Handshake(AcceptedTls(sock, self._tls.listening))
        elif self._enforcing:
            self._refusals[connection] = PlainRefusal(sock)
        else:
            self._table.establish(connection)

    def _limit(self, connection: InboundConnection) -> None:
        limits = self._table.limits
        if len(self.unfinished) >= limits.handshakes_max:
            loser = self.unfinished.loser_by_count()
            self._table.close(loser, "too many unfinished TLS handshakes", broken=True)
        self.unfinished.add(connection, self._host.monotonic_s() + limits.handshake_timeout_s)

    def _receive(self, connection: InboundConnection, handshake: _Handshake) -> None:
        if not handshake.tls.receive_handshake():
            self._fail(connection, None)
            return
        connection.paused = True
        self._table.watch(connection)
        steps = self._steps.setdefault(connection.remote[0], OrderedDict())
        steps[connection] = handshake
        steps.move_to_end(connection, last=not handshake.answered)
        self._wakeups.unpark()

    def _take_steps(self) -> dict[InboundConnection, _Handshake]:
        batch: dict[InboundConnection, _Handshake] = {}
        while self._steps and len(batch) < STEPS_MAX:
            address = next(iter(self._steps))
            steps = self._steps.pop(address)
            connection, handshake = steps.popitem(last=False)
            batch[connection] = handshake
            if steps:
                self._steps[address] = steps
        return batch

    def _answer(self, connection: InboundConnection, handshake: _Handshake) -> None:
        handshake.answered = handshake.tls.unsent_bytes > 0
        if handshake.answered:
            self.unfinished.count(connection)
        failure: OSError | None = handshake.failure
        try:
            self._send(connection, handshake)  # after a failure: the alert that says why
        except OSError as error:
            failure = failure or error
        if failure is not None:
            self._fail(connection, failure)

    def _send(self, connection: InboundConnection, handshake: _Handshake) -> None:
        try:
            handshake.tls.push()
        except BlockingIOError:
            connection.blocked = True
        else:
            connection.blocked = connection.paused = False
        self._table.watch(connection)
        if handshake.done and not connection.blocked:
            self.forget(connection)
            connection.socket = connection.tls = handshake.tls
            self._table.establish(connection)

    def _fail(self, connection: InboundConnection, error: OSError | None) -> None:
        if connection in self._refusals:
            self._table.close(connection, _PLAIN_REFUSED, broken=True)
        elif isinstance(error, TlsError):
            self._table.close(connection, f"TLS: {error}", broken=True)
        elif connection in self._handshakes and connection.remote[0] not in self._balancers:
            self._table.close(connection, "TLS: left in the handshake", broken=True)
        else:  # as health checks end; those with TLS do not finish their handshake
            self._table.close(connection, "closed by peer")


def _compute(handshakes: list[_Handshake]) -> None:
    """Worker thread: the next step of each."""
    for handshake in handshakes:
        try:
            handshake.done = handshake.tls.try_handshake()
        except TlsError as error:
            handshake.failure = TlsError(*error.args)  # its traceback would be a reference cycle
