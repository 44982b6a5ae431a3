"""Recognises the protocol of a server that does not speak RocketMQ's. Pure.

A person who typed the wrong port then reads "it speaks HTTP", not the length of a frame.
"""

_BEGINNINGS = (
    (b"HTTP/", "HTTP"),
    (b"<!DOCTYPE", "HTTP"),
    (b"<html", "HTTP"),
    (b"\x15\x03", "TLS"),  # an alert: this client sent no handshake
    (b"\x16\x03", "TLS"),
    (b"SSH-", "SSH"),
    (b"-ERR", "Redis' protocol"),
    (b"220 ", "SMTP or FTP"),
)


def spoken(first_bytes: bytes) -> str | None:
    """The protocol whose answers begin with *first_bytes*, if it is a common one."""
    for beginning, name in _BEGINNINGS:
        if first_bytes.startswith(beginning):
            return name
    return None
