"""Recognises other protocols from a server's first bytes. This module does no I/O.

When a user specifies the wrong port, the client can then report "the server speaks HTTP" instead of
an invalid frame length.
"""

_PREFIXES = (
    (b"HTTP/", "HTTP"),
    (b"<!DOCTYPE", "HTTP"),
    (b"<html", "HTTP"),
    (b"\x15\x03", "TLS"),  # A TLS alert, because this client sent no handshake.
    (b"\x16\x03", "TLS"),
    (b"SSH-", "SSH"),
    (b"-ERR", "the Redis protocol"),
    (b"220 ", "SMTP or FTP"),
)


HTTP2_GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""The client's connection preface and an empty SETTINGS frame (RFC 9113, section 3.4)."""


def is_http2_settings(first_bytes: bytes) -> bool:
    """Check for a SETTINGS frame on stream 0, which every HTTP/2 server sends first."""
    return first_bytes[3:9] == b"\4\0\0\0\0\0"


def detect_protocol(first_bytes: bytes) -> str | None:
    """Return the name of the protocol that starts with *first_bytes*, or None if it is unknown."""
    for prefix, name in _PREFIXES:
        if first_bytes.startswith(prefix):
            return name
    return None
