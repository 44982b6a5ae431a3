"""Tracks which connections may still deliver requests that waited through a freeze.

A request does not say when it was sent. After a freeze, each connection is therefore *stale* until
the server has seen it without unread input, and meanwhile the server refuses the requests that
`can_be_outdated`. An idle connection stops being stale immediately.

Invariants:
- Connections that are accepted before the accept queue has been seen empty are stale too.
- If a connection's receive buffer may have been full, more old requests may be waiting at the
  client. The connection then stays stale until it has been silent for `SILENCE_S`.
- A connection that still has input after `STALE_S_MAX` is closed, which discards the rest.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from attrs import define, field

from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode

FULL_BUFFER_BYTES: Final = 32 << 10  # Half of the smallest usual TCP receive window.
SILENCE_S: Final = 0.2  # A blocked sender continues after one round trip.
STALE_S_MAX: Final = 2.0

CLOSE_REASON: Final = "the client's requests may have waited while this process was frozen"

_OUTCOME_CODES: Final = frozenset(
    {
        RequestCode.ACK_MESSAGE,
        RequestCode.BATCH_ACK_MESSAGE,
        RequestCode.CONSUMER_SEND_MSG_BACK,
        RequestCode.END_TRANSACTION,
    }
)


def can_be_outdated(code: int) -> bool:
    """Check whether the effect or the result of a request depends on when it is executed.

    The outcome of one delivery or transaction stays true. Applications can take any time to report
    it, so the handlers already expect it to be late, and many clients report it only once.
    """
    return code not in _OUTCOME_CODES


class StaleRequest(Refused):
    """The request may have waited through a freeze, and was not executed."""

    code = ResponseCode.SERVICE_NOT_AVAILABLE

    def __init__(self) -> None:
        reason = "the broker was frozen, so the request may be outdated"
        super().__init__(f"{reason}; nothing was stored, so try again")


class _Connection(Protocol):
    is_stale: bool


@define(eq=False)
class _Progress:
    stale_since_s: float
    received_at_s: float = 0.0
    received_bytes: int = 0


@define(eq=False)
class StaleInput[C: _Connection]:
    """Sets and clears `is_stale` on the connections of one server."""

    _clock_s: Callable[[], float]
    exists: bool = field(default=False, init=False)
    """Whether a connection or the accept queue is stale, so that `review` has work to do."""
    _is_accept_queue_stale: bool = field(default=False, init=False)
    _connections: dict[C, _Progress] = field(factory=dict, init=False)

    def mark_all(self, connections: Iterable[C]) -> None:
        """Record that a freeze has just ended."""
        self.exists = self._is_accept_queue_stale = True
        for connection in connections:
            self.admit(connection)

    def admit(self, connection: C) -> None:
        """Record a connection that has just been accepted."""
        if self._is_accept_queue_stale:
            connection.is_stale = True
            self._connections[connection] = _Progress(self._clock_s())

    def forget(self, connection: C) -> None:
        self._connections.pop(connection, None)

    def record(self, connection: C, size_bytes: int) -> None:
        """Count the bytes that a stale connection has received from the network."""
        if progress := self._connections.get(connection):
            progress.received_bytes += size_bytes
            progress.received_at_s = self._clock_s()

    def review(self, has_input: Callable[[C], bool], *, is_accept_queue_empty: bool) -> list[C]:
        """Clear the mark of the drained connections, and return those that must be closed."""
        now_s, overdue = self._clock_s(), []
        for connection, progress in list(self._connections.items()):
            may_be_blocked = (
                progress.received_bytes >= FULL_BUFFER_BYTES
                and now_s < progress.received_at_s + SILENCE_S
            )
            if not (may_be_blocked or has_input(connection)):
                connection.is_stale = False
                self.forget(connection)
            elif now_s >= progress.stale_since_s + STALE_S_MAX:
                overdue.append(connection)
        if is_accept_queue_empty:
            self._is_accept_queue_stale = False
        self.exists = self._is_accept_queue_stale or bool(self._connections)
        return overdue
