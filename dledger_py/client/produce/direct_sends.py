"""Lets the thread of a blocking send make the first attempt itself, on a connection of its own.

Invariants:

* This module finishes only a send whose first attempt succeeds. It passes any other outcome to the
  `Producer`, which continues with the same message and the remaining time.
* One thread at a time holds `lock`. The others use the event loop, where their sends share writes.
* A send has the turn of its message group from before its first attempt until after its last.

See also: docs/decisions/direct-sends.md.
"""

import math
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import Any, Final

from dledger_py.client.deadlines import run_within
from dledger_py.client.messages import Receipt
from dledger_py.client.produce.admission import Admission
from dledger_py.client.produce.encoded_send import EncodedSend, encode_send, parse_receipt
from dledger_py.client.produce.key_order import Claim, Stored
from dledger_py.client.produce.producer import Producer
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.client.transport import retry
from dledger_py.client.transport.blocking_connection import (
    OPAQUE,
    OPEN_TIMEOUT_S,
    BlockingConnection,
)
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.loop_thread import LoopThread
from dledger_py.remoting.wire.frame import Frame

CONNECTION_S_MAX: Final = 30.0
"""How often the connections are replaced, because no heartbeats keep them open."""

SENDS_BEFORE_HANDSHAKE: Final = 8
"""How many sends precede a new TLS connection. Its handshake would not pay for fewer."""


class DirectSender:
    """Sends the messages of the thread that holds `lock`, unless `is_busy` says that sends wait."""

    def __init__(
        self,
        thread: LoopThread,
        producer: Producer,
        admission: Admission,
        ids: UniqueIds,
        tls: ssl.SSLContext | None,
    ) -> None:
        self.lock = Lock()
        self.is_busy = admission.is_busy
        self._thread, self._producer, self._tls = thread, producer, tls
        self._ids = ids.for_another_thread()
        self._idle: dict[Connection, BlockingConnection] = {}
        self._misses: Counter[Connection] = Counter()
        """How many sends have found no idle connection since the last replacement."""
        self._replace_at = -math.inf

    def send(
        self, arguments: Sequence[Any], options: Mapping[str, Any], timeout_s: float
    ) -> Receipt:
        """Like `Client.send` with these *arguments* and *options*, but **blocks** the thread."""
        encoded = encode_send(self._ids.make(), *arguments, **options)
        self._thread.check()
        deadline, stored = time.monotonic() + timeout_s, None
        if timeout_s > 2 * OPEN_TIMEOUT_S:
            order = self._producer.order
            if (claim := order.claim_for(encoded, timeout_s)) is None:
                stored = self._send_directly(encoded, deadline, None)
            else:
                try:
                    if order.try_acquire(claim):
                        stored = self._send_directly(encoded, deadline, claim)
                finally:
                    order.release(claim, self._thread.call_soon)
        stored = stored or self._in_loop(partial(self._producer.send, encoded), deadline)
        return parse_receipt(encoded, *stored)

    def _send_directly(
        self, encoded: EncodedSend, deadline: float, claim: Claim | None
    ) -> Stored | None:
        """Return None if no attempt was made, because the event loop must make all of them."""
        if (target := self._producer.healthy_target(encoded)) is None:
            return None
        route, queue, shared = target
        if (connection := self._take_connection(shared)) is None:
            return None
        head = self._producer.head(encoded, queue, OPAQUE)
        outcome = connection.exchange(head, encoded.body, deadline)
        if isinstance(outcome, Frame):
            self._idle[shared] = connection
            if self._thread.ended:  # Another thread has closed the client meanwhile.
                self.close()
            if outcome.code in retry.STORED_CODES:
                return outcome, queue
        resume = partial(self._producer.resume, encoded, route, queue, outcome, claim)
        return self._in_loop(resume, deadline)

    def _in_loop(self, send: Callable[[float], Awaitable[Stored]], deadline: float) -> Stored:
        timeout_s = deadline - time.monotonic()
        in_loop = partial(run_within, math.inf, partial(send, timeout_s))
        stored: Stored = self._thread.call_within(timeout_s, in_loop)
        return stored

    def close(self) -> None:
        """Close the idle connections."""
        connections, self._idle = self._idle, {}
        for connection in list(connections.values()):
            connection.close()

    def _take_connection(self, shared: Connection) -> BlockingConnection | None:
        """Return a connection to the server of *shared*, or None if the event loop must send.

        One that could not be opened or was not put back is replaced only with all the others.
        """
        if (now := time.monotonic()) > self._replace_at:
            self.close()
            self._misses.clear()
            self._replace_at = now + CONNECTION_S_MAX
        if (connection := self._idle.pop(shared, None)) is not None:
            return connection
        self._misses[shared] += 1
        if self._misses[shared] == 1 + (SENDS_BEFORE_HANDSHAKE if self._tls else 0):
            return BlockingConnection.open_beside(shared, self._tls)
        return None
