"""Parses the PROXY protocol header, in which a load balancer reports a client's address.

Version 1 is a line of text. Version 2 is binary. It starts with a 12-byte signature, one byte for
the version and command, one byte for the address family and transport, and the remaining length as
a u16. The addresses, ports and extensions (TLVs) follow. The extensions are skipped, including the
optional checksum.

The `proxy-protocol` package would replace little of this code. It leaves the header's end and size
limit to its caller, and raises `struct.error` if the address block is too short.

Source: "The PROXY protocol, versions 1 & 2" (HAProxy's doc/proxy-protocol.txt), section 2.

See also: `dledger_py.remoting.proxy_protocol`, which reads the header from a socket.
"""

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from struct import Struct as Layout
from typing import Final, NamedTuple

V1_SIGNATURE: Final = b"PROXY "
V2_SIGNATURE: Final = b"\r\n\r\n\x00\r\nQUIT\n"

V1_BYTES_MAX: Final = 107  # from the specification
HEADER_BYTES_MAX: Final = 4096  # A header with its extensions should fit in one TCP segment.

DETECTION_BYTES: Final = 4
"""The number of bytes needed to distinguish a header from a frame, TLS or HTTP."""

UNEXPECTED_HEADER: Final = (
    "unexpected PROXY protocol header; it is accepted only from the addresses in "
    "proxy_protocol_from, and only once, at the start of a connection"
)

_V1_LINE: Final = re.compile(
    rb"PROXY TCP([46]) ([0-9a-fA-F:.]+) ([0-9a-fA-F:.]+) (0|[1-9]\d{0,4}) (0|[1-9]\d{0,4})"
)
_V2_START: Final = Layout(">12xBBH")
_V2_LOCAL: Final = 0x20
_V2_PROXY: Final = 0x21
_V2_TCP_ADDRESSES: Final = {0x11: Layout(">4s4sHH"), 0x21: Layout(">16s16sHH")}
_V2_FAMILY_MAX: Final = 3
_V2_TRANSPORT_MAX: Final = 2


class ProxyHeaderError(ValueError):
    """Raised when the connection's header is malformed or not allowed. The connection is closed."""


class Endpoints(NamedTuple):
    """The IP addresses and ports of the client's connection to the load balancer."""

    source: tuple[str, int]
    destination: tuple[str, int]


class ProxyHeader(NamedTuple):
    """A parsed PROXY protocol header."""

    size_bytes: int
    endpoints: Endpoints | None
    """None if the header does not identify a TCP client, as in a load balancer's health checks."""


NO_HEADER: Final = ProxyHeader(0, None)


def starts_header(data: bytes) -> bool:
    """Check whether the data definitely starts with a header. Return False if it is too short."""
    return data[:DETECTION_BYTES] in (
        V1_SIGNATURE[:DETECTION_BYTES],
        V2_SIGNATURE[:DETECTION_BYTES],
    )


def parse_header(data: bytes) -> ProxyHeader | None:
    """Parse the header at the start of a stream.

    Return `NO_HEADER` if the stream has no header, or None if more data is needed.

    **Raises** ProxyHeaderError if the header is malformed.
    """
    if data.startswith(V1_SIGNATURE):
        return _parse_v1(data)
    if data.startswith(V2_SIGNATURE):
        return _parse_v2(data)
    if V1_SIGNATURE.startswith(data) or V2_SIGNATURE.startswith(data):
        return None
    if starts_header(data):
        raise _malformed("the signature is invalid")
    return NO_HEADER


def _parse_v1(data: bytes) -> ProxyHeader | None:
    line, ending, _ = data[:V1_BYTES_MAX].partition(b"\r\n")
    if not ending:
        if len(data) < V1_BYTES_MAX:
            return None
        raise _malformed(f"the line does not end within {V1_BYTES_MAX} bytes")
    size_bytes = len(line) + len(ending)
    if line.split(b" ")[1] == b"UNKNOWN":
        return ProxyHeader(size_bytes, None)
    match = _V1_LINE.fullmatch(line)
    if match is None:
        raise _malformed("expected TCP4 or TCP6, two addresses and two ports")
    family, source, destination, source_port, destination_port = match.groups()
    address_type = IPv4Address if family == b"4" else IPv6Address
    try:
        endpoints = Endpoints(
            _endpoint(address_type(source.decode()), int(source_port)),
            _endpoint(address_type(destination.decode()), int(destination_port)),
        )
    except ValueError as error:
        raise _malformed(f"invalid address or port for TCP{family.decode()}") from error
    return ProxyHeader(size_bytes, endpoints)


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_START.size:
        return None
    command, protocol, length = _V2_START.unpack_from(data)
    size_bytes = _V2_START.size + length
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise _malformed(f"invalid version/command byte {command:#04x} (expected 0x20 or 0x21)")
    if size_bytes > HEADER_BYTES_MAX:
        raise _malformed(f"the header is longer than {HEADER_BYTES_MAX} bytes")
    if len(data) < size_bytes:
        return None
    if command == _V2_LOCAL:
        return ProxyHeader(size_bytes, None)
    if protocol >> 4 > _V2_FAMILY_MAX or protocol & 0xF > _V2_TRANSPORT_MAX:
        raise _malformed(f"unknown address family or transport {protocol:#04x}")
    layout = _V2_TCP_ADDRESSES.get(protocol)
    if layout is None:  # UDP, a Unix socket, or unspecified
        return ProxyHeader(size_bytes, None)
    if length < layout.size:
        raise _malformed(f"the address block is too short ({length} bytes, expected {layout.size})")
    source, destination, source_port, destination_port = layout.unpack_from(data, _V2_START.size)
    endpoints = Endpoints(
        _endpoint(ip_address(source), source_port),
        _endpoint(ip_address(destination), destination_port),
    )
    return ProxyHeader(size_bytes, endpoints)


def _endpoint(address: IPv4Address | IPv6Address, port: int) -> tuple[str, int]:
    """Return the address and port, converting an IPv4-mapped address to IPv4.

    A load balancer that listens on IPv6 reports its IPv4 clients with mapped addresses.
    """
    if port > 0xFFFF:
        raise ValueError(f"port {port} is out of range")
    ipv4_address = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return str(address if ipv4_address is None else ipv4_address), port


def _malformed(problem: str) -> ProxyHeaderError:
    """Build the error for a malformed header.

    The message must not contain addresses, because log lines are rate-limited per distinct message.
    """
    return ProxyHeaderError(f"malformed PROXY protocol header: {problem}")
