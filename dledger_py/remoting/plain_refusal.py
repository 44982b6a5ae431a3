"""Rejects a client that sends plaintext to a server that enforces TLS."""

import socket
from typing import Final

from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import ONE_WAY, RESPONSE, FrameError, Framer, encode_response

REMARK: Final = "this server accepts only TLS: enable TLS in the client"
HEAD_BYTES_MAX: Final = 64 << 10  # The properties of a send use at most half of this.


class PlaintextRejector:
    """Sends an error response to the first request as soon as its header has arrived.

    The remaining input is read and discarded. Closing the socket with unread data would reset the
    connection, and the client could lose the response.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._head = bytearray()
        self._has_responded = False

    def read(self) -> bool:
        """Read from the socket, and return False when the connection should be closed.

        **Raises** OSError if the socket fails.
        """
        content = self._socket.recv(HEAD_BYTES_MAX)
        if self._has_responded or not content:
            return bool(content)
        head = self._head
        head += content
        size = 8 + int.from_bytes(head[5:8])
        if len(head) < size:
            return size <= HEAD_BYTES_MAX
        try:
            (request,) = Framer().feed((size - 4).to_bytes(4) + head[4:size])
        except FrameError:
            return False
        if not request.flag & (ONE_WAY | RESPONSE):
            self._socket.send(encode_response(request, ResponseCode.NO_PERMISSION, remark=REMARK))
        self._socket.shutdown(socket.SHUT_WR)
        self._has_responded = True
        head.clear()
        return True
