"""A request-response connection between two members.

On the Raft channel, frames flow in one direction and may be dropped. On a `FrameStream`, each side
waits for the other, and frames are never dropped.

See also: `fetch_frames` for the requests and responses of the fetch channel.
"""

from collections import deque
from math import inf

import trio
from attrs import define, field

from dledger_py.ledger.peers.member_proof import PeerTrust
from dledger_py.ledger.peers.peer_frames import FrameReader
from dledger_py.runtime.host import Host, Socket

RECEIVE_BYTES = 64 << 10


@define(eq=False)
class FrameStream:
    """An ordered, bidirectional stream of frames."""

    _socket: Socket
    """A connected socket."""
    _host: Host
    _reader: FrameReader
    _received: deque[tuple[bytes, bytes]] = field(factory=deque)
    """The frames that have been parsed, but not yet returned."""
    _trust: PeerTrust = field(factory=PeerTrust)
    """What the peer has proved. The stream fails once that is not sufficient."""

    def close(self) -> None:
        """Close the socket. Call this only on the side that opened the connection."""
        self._host.notify_closing(self._socket)
        self._socket.close()

    async def send(self, *parts: bytes) -> None:
        """Send the parts of one frame, and return once the kernel has accepted all of them.

        **Raises** OSError if the connection fails.
        """
        self._check_trust()
        for part in parts:
            unsent = memoryview(part)
            while unsent:
                try:
                    unsent = unsent[self._socket.send(unsent) :]
                except BlockingIOError:
                    await self._host.wait_writable(self._socket)

    async def receive(self, silence_s: float = inf) -> tuple[bytes, bytes] | None:
        """Return the header and body of the next frame, or None if the peer has closed the stream.

        **Raises** PeerFrameError if the frame is malformed, OSError if the connection fails, and
        TooSlowError if no data arrives for `silence_s`.
        """
        while not self._received:
            try:
                # Read before waiting, because the TLS layer may have buffered data even though the
                # socket is not readable.
                content = self._socket.recv(RECEIVE_BYTES)
            except BlockingIOError:
                with trio.fail_after(silence_s):
                    await self._host.wait_readable(self._socket)
                continue
            if not content:
                return None
            self._received += self._reader.feed(memoryview(content))
        self._check_trust()
        return self._received.popleft()

    def _check_trust(self) -> None:
        if not self._trust.is_sufficient:
            raise ConnectionAbortedError("the peer has not proved a current cluster key")
