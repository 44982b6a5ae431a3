"""TLS on an accepted connection, for a server that reads only when epoll reports a ready socket.

Invariant: after the first read, the socket is readable whenever the TLS layer has buffered data or
has reached the end of the stream. A TLS connection can therefore be paused and resumed like a
plaintext connection.
"""

import socket
import ssl
from contextlib import suppress
from typing import Final

from dledger_py.runtime.tls import HANDSHAKE_READ_BYTES, TlsError, TlsSocket

HANDSHAKE_BYTES_MAX: Final = 64 << 10
"""The maximum number of bytes that a client may send during its handshake. A handshake with a
certificate chain needs about a tenth of this.
"""


class AcceptedTls(TlsSocket):
    """The server side of a TLS connection. It is usable once `try_handshake` has returned True."""

    _socket: socket.socket

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        super().__init__(sock, context, server_side=True)
        self._handshake_bytes = 0

    @property
    def has_unread(self) -> bool:
        """Whether application data arrived in the same read as the end of the handshake."""
        return self._received.pending > 0

    @property
    def unsent_bytes(self) -> int:
        """The number of encrypted bytes in the send buffer.

        The buffer is cleared only after it has been completely written to the socket.
        """
        return self._unreported_bytes + self._encrypted.pending

    def receive_handshake(self) -> bool:
        """Read input for `try_handshake`, and return False at the end of the stream.

        **Raises** OSError if the read fails or the handshake is too large.
        """
        content = self._socket.recv(HANDSHAKE_READ_BYTES)
        self._handshake_bytes += self._received.write(content)
        if self._handshake_bytes > HANDSHAKE_BYTES_MAX:
            raise TlsError(f"the handshake is larger than {HANDSHAKE_BYTES_MAX} bytes")
        return bool(content)

    def _stop_reading(self, failure: TlsError | None) -> None:
        super()._stop_reading(failure)
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RD)  # This triggers another read event.

    def close(self) -> None:
        """Send close_notify if that does not block, and close without waiting for a reply."""
        with suppress(OSError):
            self._tls.unwrap()
        with suppress(OSError):
            self.push()
        super().close()
