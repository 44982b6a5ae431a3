"""Reads the other members' clocks over the "clock" channel on the peer port.

The channel uses the frame format from `ledger.peers.peer_frames`. The request is the array [1]. The
response is [2, wall clock, group time, agreed], where `agreed` is 1 if the member has synchronised
with a majority and 0 otherwise. Times are in nanoseconds since 1970.

The peer port is used because it is reachable whenever a leader can be elected, and because it opens
before the client port.
"""

from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.broker.clock.group_clock import ClockReading, GroupClock
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.peers.frame_stream import FrameStream
from dledger_py.ledger.peers.peer_frames import (
    Hello,
    PeerFrameError,
    are_integers,
    decode_array,
    encode_array,
)
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.ledger.repair.fetch_frames import Unavailable, decode_fetch_response

log = structlog.get_logger()

CLOCK_CHANNEL: Final = "clock"

RESPONSE_TIMEOUT_S: Final = 1.0
"""The timeout for a clock request. A slower response would be too imprecise to be useful."""

IDLE_TIMEOUT_S: Final = 30.0
"""The time after which an idle connection is closed. It spans many rounds of requests."""

_REQUEST_TAG: Final = 1
_RESPONSE_TAG: Final = 2


async def serve_clock(clock: GroupClock, hello: Hello, stream: FrameStream) -> None:
    """Respond to clock requests until the other member closes the connection.

    **Raises** `PeerFrameError` if a frame is not a clock request, and `OSError` if the connection
    fails.
    """
    with trio.move_on_after(IDLE_TIMEOUT_S) as idle:
        while (frame := await stream.receive()) is not None:
            header, body = frame
            if body or decode_array(header) != [_REQUEST_TAG]:
                raise PeerFrameError(
                    f"unexpected frame from {hello.sender!r} (expected a clock request)"
                )
            wall_ns, now_ns = max(0, clock.host.now_ns()), max(0, clock.now_ns())
            await stream.send(encode_array([_RESPONSE_TAG, wall_ns, now_ns, int(clock.agreed)]))
            idle.relative_deadline = IDLE_TIMEOUT_S
            await trio.lowlevel.checkpoint()


@define(eq=False)
class PeerClock:
    """Reads the clock of another member. The connection stays open between readings."""

    peer: str
    ledger: Ledger
    clock: GroupClock
    _stream: FrameStream | None = field(default=None, init=False)

    async def read(self) -> ClockReading | None:
        """Read the member's clocks, or return None if it does not respond in time."""
        try:
            with trio.fail_after(RESPONSE_TIMEOUT_S):
                return await self._request()
        except (FetchFailed, PeerFrameError, OSError, trio.TooSlowError) as error:
            log.debug("clock.not_read", peer=self.peer, reason=str(error))
            self.close()
            return None

    def close(self) -> None:
        """Close the connection. The next reading opens a new one."""
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def _request(self) -> ClockReading:
        if self._stream is None:
            self._stream = await self.ledger.dial_channel(self.peer, CLOCK_CHANNEL)
        sent_ns = self.clock.host.uptime_ns()
        await self._stream.send(encode_array([_REQUEST_TAG]))
        frame = await self._stream.receive()
        received_ns = self.clock.host.uptime_ns()
        if frame is None:
            raise PeerFrameError("the peer closed the connection before reporting its clock")
        wall_ns, now_ns, agreed = _decode_response(*frame)
        return ClockReading(
            wall_min_ns=wall_ns - received_ns,
            wall_max_ns=wall_ns - sent_ns,
            agreed_ns=now_ns - (sent_ns + received_ns) // 2 if agreed else None,
        )


def _decode_response(header: bytes, body: bytes) -> list[int]:
    """Return the fields that follow the tag of a clock response.

    **Raises** `PeerFrameError` if the frame is not a clock response. If the peer rejected the
    request, the error includes the peer's reason.
    """
    values = decode_array(header)
    if len(values) == 4 and values[0] == _RESPONSE_TAG and are_integers(values) and not body:
        return values[1:]
    response = decode_fetch_response(header, body)
    raise PeerFrameError(
        response.reason
        if isinstance(response, Unavailable)
        else "unexpected frame (expected a clock response)"
    )
