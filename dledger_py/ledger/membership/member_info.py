"""Encodes the member metadata, such as addresses, that is stored in the log.

This module does no I/O. Integers are unsigned and big-endian.

    offset  size  field
    0       1     version (1)
    1       1     flags: 1 = the member is a permanent learner, 2 = it has a site, 4 = it has a
                  fork, 8 = it replaces a member, 16 = it is its site's preferred leader,
                  32 = it is arriving
    2       8     data directory id, or 0 if it is not known yet
    10      2     length of the peer address, followed by host:port in UTF-8
    …       2     length of `contact` (a broker's client address), followed by the UTF-8 text
    …       2     with flag 2: length of the site's name, followed by the UTF-8 text
    …       24    with flag 4: the fork's commit index, last index and last term
    …       2     with flag 8: length of the replaced member's name, followed by the UTF-8 text

These bytes are stored as the `details` of a configuration entry (see `dledger_py.raft.membership`).

See also: the `members` module, which explains how the metadata is collected and used.
"""

from struct import Struct
from struct import error as struct_error
from typing import Final

from attrs import frozen

from dledger_py.terms import MAIN_SITE

VERSION: Final = 1
TEXT_BYTES_MAX: Final = 300
"""The maximum size of a peer address or a `contact` string. A host name has at most 253 bytes."""

_FLAG_LEARNER: Final = 1
_FLAG_SITE: Final = 2
_FLAG_FORK: Final = 4
_FLAG_REPLACES: Final = 8
_FLAG_PREFERRED: Final = 16
_FLAG_ARRIVING: Final = 32
_FLAGS: Final = (
    _FLAG_LEARNER | _FLAG_SITE | _FLAG_FORK | _FLAG_REPLACES | _FLAG_PREFERRED | _FLAG_ARRIVING
)
_FORK: Final = Struct(">QQQ")
_HEAD: Final = Struct(">BBQ")
_LENGTH: Final = Struct(">H")


@frozen(kw_only=True)
class Fork:
    """The end of the log with which a site was promoted. The old site's later entries are lost."""

    commit: int
    """The last index that was known to be committed."""
    index: int
    term: int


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
    """Whether the member is a permanent learner, which receives entries but never votes."""
    site: str = MAIN_SITE
    fork: Fork | None = None
    """The fork of the last promotion, if the member belonged to the group at that time."""
    replaces: str = ""
    """The member whose place this one is taking, or its own name in a replacement (see `moves`)."""
    preferred: bool = False
    """Whether the member is the preferred leader of its site."""
    arriving: bool = False
    """Whether the member does not count in a change of sites yet (see `arrivals`)."""


def encode(details: Details) -> bytes:
    """Encode the metadata of a member.

    **Raises** ValueError if `address` or `contact` is longer than `TEXT_BYTES_MAX`.
    """
    flags = details.stays_learner * _FLAG_LEARNER | details.preferred * _FLAG_PREFERRED
    flags |= details.arriving * _FLAG_ARRIVING
    body = _encode_text(details.address) + _encode_text(details.contact)
    if details.site != MAIN_SITE:
        flags |= _FLAG_SITE
        body += _encode_text(details.site)
    if (fork := details.fork) is not None:
        flags |= _FLAG_FORK
        body += _FORK.pack(fork.commit, fork.index, fork.term)
    if details.replaces:
        flags |= _FLAG_REPLACES
        body += _encode_text(details.replaces)
    return _HEAD.pack(VERSION, flags, details.directory_id) + body


def decode(data: bytes) -> Details:
    """Decode the metadata of a member.

    **Raises** ValueError if the data is malformed or has an unsupported version.
    """
    try:
        version, flags, directory_id = _HEAD.unpack_from(data)
        if version != VERSION or flags & ~_FLAGS:
            raise ValueError(
                f"unsupported member metadata format (version {version}, flags {flags}); this "
                f"release supports version {VERSION}"
            )
        address, offset = _decode_text(data, _HEAD.size)
        contact, offset = _decode_text(data, offset)
        site, fork, replaces = MAIN_SITE, None, ""
        if flags & _FLAG_SITE:
            site, offset = _decode_text(data, offset)
        if flags & _FLAG_FORK:
            commit, index, term = _FORK.unpack_from(data, offset)
            fork, offset = Fork(commit=commit, index=index, term=term), offset + _FORK.size
        if flags & _FLAG_REPLACES:
            replaces, offset = _decode_text(data, offset)
    except struct_error:
        raise ValueError(f"the member metadata is truncated after {len(data)} bytes") from None
    if offset != len(data):
        raise ValueError(f"invalid member metadata size {len(data)} (expected {offset} bytes)")
    return Details(
        address=address,
        directory_id=directory_id,
        contact=contact,
        stays_learner=bool(flags & _FLAG_LEARNER),
        site=site,
        fork=fork,
        replaces=replaces,
        preferred=bool(flags & _FLAG_PREFERRED),
        arriving=bool(flags & _FLAG_ARRIVING),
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
