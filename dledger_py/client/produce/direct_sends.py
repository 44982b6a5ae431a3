"""Lets the thread of a blocking send make the first attempt itself, on a socket of its own.

Invariants:

* This module finishes only a send whose first attempt succeeds. It passes any other outcome to the
  `Producer`, which continues with the same message and the remaining time.
* One thread at a time holds `lock`. The others use the event loop, where their sends share writes.

See also: docs/decisions/direct-sends.md.
"""

import math
import socket
import time
from copy import copy
from functools import partial
from threading import Lock
from typing import Any, Final, cast

from dledger_py.client.client import Client
from dledger_py.client.deadlines import run_within
from dledger_py.client.errors import CallTimedOut, ClientError, ConnectionLost
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.key_order import Stored
from dledger_py.client.produce.producer import Producer, Sender
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import FIRST_READ_BYTES, Connection
from dledger_py.client.transport.loop_thread import LoopThread
from dledger_py.client.transport.streams import reset_on_close
from dledger_py.remoting.wire.frame import Frame, FrameError, Framer

BODY_BYTES_MAX: Final = 16 * 1024
"""A larger message may need the event loop's patience with a slow link."""

SOCKET_S_MAX: Final = 30.0
"""How often the sockets are replaced, because no heartbeats keep them open."""

CONNECT_TIMEOUT_S: Final = 0.25


class DirectSender:
    """Runs `Client.send` in the calling thread, with itself in the place of the producer."""

    def __init__(self, thread: LoopThread, client: Client, producer: Producer) -> None:
        self.lock = Lock()
        self._thread, self._producer = thread, producer
        self._client = copy(client)
        self._client._producer, self._client._ids = cast(Sender, self), copy(client._ids)
        self._client._ids.restart()  # A generator is not thread-safe, and this changes its prefix.
        self._sockets: dict[Connection, socket.socket | None] = {}
        self._sockets_until = -math.inf

    def call(self, *arguments: Any, **options: Any) -> Any:
        """Send a message and return its receipt. The caller holds the lock."""
        try:
            self._client.send(*arguments, **options).send(None)
        except StopIteration as returned:
            return returned.value
        finally:
            if self._thread.ended:  # Another thread has closed the client during this call.
                self.close()
        raise AssertionError("a send awaits nothing but its producer")

    async def send(self, encoded: EncodedSend, timeout_s: float) -> Stored:
        """Like `Producer.send`, but **blocks** the thread."""
        self._thread.check()
        deadline, proceed = time.monotonic() + timeout_s, partial(self._producer.send, encoded)
        is_suitable = len(encoded.body) <= BODY_BYTES_MAX and timeout_s > 2 * CONNECT_TIMEOUT_S
        if is_suitable and (target := self._producer.healthy_target(encoded)):
            route, queue, connection = target
            if (link := self._socket_beside(connection)) is not None:
                data = self._producer.head(encoded, queue, 1) + encoded.body
                self._sockets[connection] = None  # After any failure, a response may still arrive.
                outcome = _exchange(link, data, connection.address, deadline - time.monotonic())
                if isinstance(outcome, Frame):
                    self._sockets[connection] = link
                    if retry.classify_send(outcome.code) is retry.RetryDecision.DONE:
                        return outcome, queue
                proceed = partial(self._producer.resume, encoded, route, queue, outcome)
                timeout_s = deadline - time.monotonic()
        in_loop = partial(run_within, math.inf, partial(proceed, timeout_s))
        stored: Stored = self._thread.call_within(timeout_s, in_loop)
        return stored

    def close(self) -> None:
        """Close the idle sockets."""
        sockets, self._sockets = self._sockets, {}
        for link in filter(None, list(sockets.values())):
            link.close()

    def _socket_beside(self, connection: Connection) -> socket.socket | None:
        if (now := time.monotonic()) > self._sockets_until:
            self.close()
            self._sockets_until = now + SOCKET_S_MAX
        if connection not in self._sockets:
            self._sockets[connection] = None
            if addresses := connection.socket_addresses():
                self._sockets[connection] = _connect(addresses[1])
        return self._sockets[connection]


def _connect(address: tuple[str, int]) -> socket.socket | None:
    try:
        link = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
    except OSError:  # The process has no descriptor left.
        return None
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    link.settimeout(CONNECT_TIMEOUT_S)
    if link.connect_ex(address) == 0:
        return link
    link.close()
    return None


def _exchange(
    link: socket.socket, data: bytes, address: str, timeout_s: float
) -> Frame | ClientError:
    """Return the response, or else close *link*."""
    framer, frames = Framer(), list[Frame]()
    try:
        link.settimeout(retry.attempt_timeout_s(timeout_s) or 0)
        link.sendall(data)
        while not frames and (received := link.recv(FIRST_READ_BYTES)):
            frames = framer.feed(received)
    except (OSError, FrameError) as error:
        if isinstance(error, OSError) and error.__traceback__ and error.__traceback__.tb_next:
            raise  # It comes from the application's signal handler, since a socket has no frame.
        if isinstance(error, TimeoutError):
            return CallTimedOut(f"{address} did not respond in time")
        return ConnectionLost(f"the connection to {address} broke: {error}")
    finally:
        if not frames:
            reset_on_close(link)  # The request must not arrive after the caller has given up.
            link.close()
    return frames[0] if frames else ConnectionLost(f"{address} closed the connection")
