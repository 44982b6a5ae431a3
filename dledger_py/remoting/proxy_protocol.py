"""Reads PROXY protocol headers from accepted connections, and decides who may send them.

Invariants:
- A `HeaderReader` is used only for connections from `TrustedBalancers`, and only once per
  connection.
- The reader consumes nothing beyond the header, so the rest of the stream is read as on any other
  connection.

The header is optional for a trusted address, although the specification says that a port should
always or never require it. HAProxy usually shares its machine with members and tools, which send no
header, and an optional header can be enabled without an outage. A separate port would double the
number of client ports. The header cannot be confused with remoting, TLS or HTTP/2. However, the
clients of a trusted load balancer that sends no header can forge one.

See also: `wire.proxy_header` defines the format, and docs/guide/operations/access-control.md
describes the setting.
"""

import socket
from collections.abc import Sequence
from typing import Final

import trio

from dledger_py.remoting.wire.proxy_header import HEADER_BYTES_MAX, ProxyHeader, parse_header
from dledger_py.runtime.networks import Networks

SETTING_DOC: Final = (
    "IP addresses and networks of the load balancers that may report a client's address with "
    "the PROXY protocol; any process at these addresses can claim any client address"
)


class TrustedBalancers(Networks):
    """The addresses in the setting `proxy_protocol_from`."""

    def __init__(self, entries: Sequence[str] = ()) -> None:
        """**Raises** ValueError if an entry is invalid."""
        super().__init__(entries, setting="proxy_protocol_from")


class HeaderReader:
    """Reads an optional PROXY protocol header from a non-blocking socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self.consumed_bytes = b""
        """The bytes of an incomplete header that have been consumed so far.

        If the reader returns `NO_HEADER`, these bytes (at most three) were not a header after all,
        but the start of the client's data.
        """

    def read_nowait(self) -> ProxyHeader | None:
        """Return the header, or None if it is not complete yet.

        **Raises** ProxyHeaderError if the header is malformed, and OSError if the connection fails.
        """
        try:
            peeked_bytes = self._socket.recv(HEADER_BYTES_MAX, socket.MSG_PEEK)
        except BlockingIOError:
            return None
        if not peeked_bytes:
            raise ConnectionAbortedError
        header = parse_header(self.consumed_bytes + peeked_bytes)
        if header is None:  # Consume the bytes, or the socket would stay readable.
            self.consumed_bytes += self._socket.recv(len(peeked_bytes))
        elif header.size_bytes:
            self._socket.recv(header.size_bytes - len(self.consumed_bytes))
            self.consumed_bytes = b""
        return header

    async def read(self) -> ProxyHeader:
        """Wait for the header and return it. The caller is responsible for a timeout.

        **Raises** ProxyHeaderError if the header is malformed, and OSError if the connection fails.
        """
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            if (header := self.read_nowait()) is not None:
                return header
