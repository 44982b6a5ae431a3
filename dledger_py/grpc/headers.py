"""The headers of gRPC requests and responses.

Responses do not use HPACK's dynamic table, so their header blocks are the same on every connection.

See also: `header_decoder`.
"""

import re
from typing import Final
from urllib.parse import quote

from hpack import Encoder, NeverIndexedHeaderTuple

from dledger_py.grpc.calls import GrpcError, GrpcStatus

MESSAGE_CHARACTERS_MAX: Final = 600
"""The length limit for `grpc-message`. Clients accept 8 KiB of trailers, and an escaped character
can take 12 bytes.
"""

_TIMEOUT: Final = re.compile("[0-9]{1,12}[HMSmun]")  # The specification allows only 8 digits.
_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_UNESCAPED: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


def http_error_response(headers: dict[str, str]) -> bytes | None:
    """Return None for a gRPC request, and an HTTP error response for any other request."""
    if ":path" not in headers:
        return _NO_PATH
    if headers.get(":method") != "POST":
        return _NOT_POST
    if not headers.get("content-type", "").startswith("application/grpc"):
        return _NOT_GRPC
    return None


def parse_timeout_s(text: str) -> float:
    """Convert a `grpc-timeout` header to seconds.

    **Raises** GrpcError if the value is invalid.
    """
    if _TIMEOUT.fullmatch(text) is None:
        raise GrpcError(
            GrpcStatus.INTERNAL, f"invalid grpc-timeout {text!r} (expected a value such as '3S')"
        )
    return int(text[:-1]) * _UNITS_S[text[-1]]


def encode_trailers(status: GrpcStatus, message: str) -> bytes:
    text = quote(message[:MESSAGE_CHARACTERS_MAX].strip(), safe=_UNESCAPED, errors="replace")
    return _encode({"grpc-status": str(status.value), "grpc-message": text})


def _encode(fields: dict[str, str]) -> bytes:
    literals = [NeverIndexedHeaderTuple(*field) for field in fields.items()]
    return Encoder().encode(literals, huffman=False)


ZERO_TABLE_SIZE_UPDATE: Final = b"\x20"
"""The prefix for the next header block after a client sets HEADER_TABLE_SIZE.

See RFC 7541, section 4.2.
"""

RESPONSE: Final = _encode(
    {":status": "200", "content-type": "application/grpc", "grpc-accept-encoding": "identity"}
)
OK_TRAILERS: Final = _encode({"grpc-status": "0"})
_NO_PATH: Final = _encode({":status": "400"})
_NOT_POST: Final = _encode({":status": "405", "allow": "POST"})
_NOT_GRPC: Final = _encode({":status": "415"})
