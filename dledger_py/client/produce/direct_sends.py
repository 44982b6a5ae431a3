"""Lets the thread of a blocking send make the first attempt itself, on a socket of its own.

Invariants:

* This module finishes only a send whose first attempt succeeds. It passes any other outcome to the
  `Producer`, which continues with the same message and the remaining time.
* The standard library's `socket.socket` is not used, because gevent and similar libraries replace
  it with a class that belongs to one thread.
* One thread at a time holds `lock`. The others use the event loop, where their sends share writes.

See also: docs/decisions/direct-sends.md.
"""

import _socket
import math
import os
import select
import socket
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import Any, Final

from dledger_py.client.deadlines import run_within
from dledger_py.client.errors import CallTimedOut, ClientError, ConnectionLost
from dledger_py.client.messages import Receipt
from dledger_py.client.produce.admission import Admission
from dledger_py.client.produce.encoded_send import encode_send, parse_receipt
from dledger_py.client.produce.key_order import Stored
from dledger_py.client.produce.producer import Producer
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import FIRST_READ_BYTES, Connection
from dledger_py.client.transport.loop_thread import LoopThread
from dledger_py.client.transport.streams import reset_on_close
from dledger_py.remoting.wire.frame import Frame, FrameError, Framer

BODY_BYTES_MAX: Final = 16 * 1024
"""A larger message may need the event loop's patience with a slow link."""

SEND_BUFFER_BYTES: Final = 256 * 1024
"""Enough for any request with such a body, so that a write never has to wait."""

SOCKET_S_MAX: Final = 30.0
"""How often the sockets are replaced, because no heartbeats keep them open."""

CONNECT_TIMEOUT_S: Final = 0.25


class _Socket(_socket.socket):
    """A socket that garbage collection closes only in the process that opened it.

    A forked daemon closes all descriptors, so the same number may belong to one of its own files.
    """

    pid = 0

    def __del__(self, getpid: Any = os.getpid) -> None:  # Modules may be gone at exit.
        if getpid() == self.pid:
            self.close()
        else:
            self.detach()


class DirectSender:
    """Sends the messages of the thread that holds `lock`, unless `is_busy` says that sends wait."""

    def __init__(
        self, thread: LoopThread, producer: Producer, admission: Admission, ids: UniqueIds
    ) -> None:
        self.lock = Lock()
        self.is_busy = admission.is_busy
        self._thread, self._producer = thread, producer
        self._ids = ids.for_another_thread()
        self._idle_sockets: dict[Connection, _Socket] = {}
        self._dialled: set[Connection] = set()
        """The connections whose server has had its one attempt until `_sockets_until`."""
        self._sockets_until = -math.inf

    def send(
        self, arguments: Sequence[Any], options: Mapping[str, Any], timeout_s: float
    ) -> Receipt:
        """Like `Client.send` with these *arguments* and *options*, but **blocks** the thread."""
        encoded = encode_send(self._ids.make(), *arguments, **options)
        self._thread.check()
        deadline = time.monotonic() + timeout_s
        is_suitable = len(encoded.body) <= BODY_BYTES_MAX and timeout_s > 2 * CONNECT_TIMEOUT_S
        if is_suitable and (target := self._producer.healthy_target(encoded)):
            route, queue, connection = target
            if (link := self._take_socket(connection)) is not None:
                data = self._producer.head(encoded, queue, 1) + encoded.body
                outcome = _exchange(link, data, connection.address, deadline - time.monotonic())
                if isinstance(outcome, Frame):  # After any failure, a response may still arrive.
                    self._idle_sockets[connection] = link
                    if self._thread.ended:  # Another thread has closed the client meanwhile.
                        self.close()
                    if outcome.code in retry.STORED_CODES:
                        return parse_receipt(encoded, outcome, queue)
                resume = partial(self._producer.resume, encoded, route, queue, outcome)
                return parse_receipt(encoded, *self._in_loop(resume, deadline))
        send = partial(self._producer.send, encoded)
        return parse_receipt(encoded, *self._in_loop(send, deadline))

    def _in_loop(self, send: Callable[[float], Awaitable[Stored]], deadline: float) -> Stored:
        timeout_s = deadline - time.monotonic()
        in_loop = partial(run_within, math.inf, partial(send, timeout_s))
        stored: Stored = self._thread.call_within(timeout_s, in_loop)
        return stored

    def close(self) -> None:
        """Close the idle sockets."""
        sockets, self._idle_sockets = self._idle_sockets, {}
        for link in list(sockets.values()):
            link.close()

    def _take_socket(self, connection: Connection) -> _Socket | None:
        """Return a socket to the server of *connection*, or None if the event loop must send.

        A socket that could not connect or was not put back is replaced only with all the others.
        """
        if (now := time.monotonic()) > self._sockets_until:
            self.close()
            self._dialled.clear()
            self._sockets_until = now + SOCKET_S_MAX
        if connection in self._dialled:
            return self._idle_sockets.pop(connection, None)
        self._dialled.add(connection)
        addresses = connection.socket_addresses()
        return _connect(addresses[1]) if addresses else None


def _connect(address: tuple[str, int]) -> _Socket | None:
    try:
        link = _Socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
    except OSError:  # The process has no descriptor left.
        return None
    link.pid = os.getpid()
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
    link.settimeout(CONNECT_TIMEOUT_S)
    if link.connect_ex(address) == 0:
        link.setblocking(False)
        return link
    link.close()
    return None


def _exchange(link: _Socket, data: bytes, address: str, timeout_s: float) -> Frame | ClientError:
    """Return the response, or else close *link*.

    The socket never blocks, and no exception is caught while the thread waits. Whatever one of the
    application's signal handlers raises meanwhile therefore reaches the caller.
    """
    framer, frames = Framer(), list[Frame]()
    timeout_s = retry.attempt_timeout_s(timeout_s) or 0
    try:
        while not frames:
            if not data and not _wait_readable(link, timeout_s):
                return CallTimedOut(f"{address} did not respond in time")
            try:
                if data:
                    data = data[link.send(data) :]
                elif received := link.recv(FIRST_READ_BYTES):
                    frames = framer.feed(received)
                else:
                    return ConnectionLost(f"{address} closed the connection")
            except (OSError, FrameError) as error:
                if isinstance(error, OSError) and error.errno is None:  # It is not the system's.
                    raise
                return ConnectionLost(f"the connection to {address} broke: {error}")
        return frames[0]
    finally:
        if not frames:
            reset_on_close(link)  # The request must not arrive after the caller has given up.
            link.close()


def _wait_readable(link: _Socket, timeout_s: float) -> object:
    if not hasattr(select, "poll"):  # Only on Windows does `select` accept any descriptor.
        return select.select([link], [], [], timeout_s)[0]
    poller = select.poll()
    poller.register(link, select.POLLIN)
    return poller.poll(timeout_s * 1000)
