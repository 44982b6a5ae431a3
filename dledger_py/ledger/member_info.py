"""Encodes the member metadata, such as addresses, that is stored in the log.

This module does no I/O. Integers are unsigned and big-endian.

    offset  size  field
    0       1     version (1)
    1       1     flags: 1 = the member is a permanent learner
    2       8     data directory id, or 0 if it is not known yet
    10      2     length of the peer address, followed by host:port in UTF-8
    …       2     length of `contact` (a broker's client address), followed by the UTF-8 text

These bytes are stored as the `details` of a configuration entry (see `dledger_py.raft.membership`).

See also: the `members` module, which explains how the metadata is collected and used.
"""

from __future__ import annotations

from struct import Struct
from struct import error as struct_error
from typing import Final

from attrs import frozen

VERSION: Final = 1
TEXT_BYTES_MAX: Final = 300
"""The maximum size of a peer address or a `contact` string. A host name has at most 253 bytes."""

_FLAG_LEARNER: Final = 1
_HEAD: Final = Struct(">BBQ")
_LENGTH: Final = Struct(">H")


@frozen(kw_only=True)
class Details:
    """One member's metadata, either reported by the member or supplied when it was added."""

    address: str
    """The address at which the member listens for its peers."""
    directory_id: int = 0
    """The id of its data directory (see `dledger_py.storage.directory_id`), or 0 if unknown."""
    contact: str = ""
    """A string that the application publishes. A broker publishes its client address."""
    stays_learner: bool = False
    """Whether the member is a permanent learner, which receives entries but is never promoted."""


def encode(details: Details) -> bytes:
    """Encode the metadata of a member.

    **Raises** ValueError if `address` or `contact` is longer than `TEXT_BYTES_MAX`.
    """
    head = _HEAD.pack(VERSION, details.stays_learner * _FLAG_LEARNER, details.directory_id)
    return head + _encode_text(details.address) + _encode_text(details.contact)


def decode(data: bytes) -> Details:
    """Decode the metadata of a member.

    **Raises** ValueError if the data is malformed or has an unsupported version.
    """
    try:
        version, flags, directory_id = _HEAD.unpack_from(data)
        if version != VERSION or flags & ~_FLAG_LEARNER:
            raise ValueError(
                f"unsupported member metadata format (version {version}, flags {flags}); this "
                f"release supports version {VERSION}"
            )
        address, offset = _decode_text(data, _HEAD.size)
        contact, offset = _decode_text(data, offset)
    except struct_error:
        raise ValueError(f"the member metadata is truncated after {len(data)} bytes") from None
    if offset != len(data):
        raise ValueError(f"invalid member metadata size {len(data)} (expected {offset} bytes)")
    return Details(
        address=address,
        directory_id=directory_id,
        contact=contact,
        stays_learner=bool(flags & _FLAG_LEARNER),
    )


def _encode_text(text: str) -> bytes:
    raw = text.encode()
    if len(raw) > TEXT_BYTES_MAX:
        raise ValueError(
            f"member address {text!r:.40}… is too long: {len(raw)} bytes "
            f"(the limit is {TEXT_BYTES_MAX})"
        )
    return _LENGTH.pack(len(raw)) + raw


def _decode_text(data: bytes, offset: int) -> tuple[str, int]:
    (length,) = _LENGTH.unpack_from(data, offset)
    offset += _LENGTH.size
    return data[offset : offset + length].decode(), offset + length
