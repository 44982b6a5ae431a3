"""The format of claims, the objects in which a broker group states which objects it needs.

A claim is JSON, compressed with gzip, which also gives it a checksum. This module does no I/O.

See also: `claims` writes and reads them.
"""

import gzip
import re
import zlib
from typing import Final

import msgspec
from attrs import field, frozen

_NAME: Final = re.compile(r"claim-([0-9a-f]{16})\.json\.gz")


@frozen(kw_only=True)
class Claim:
    """The objects that one incarnation of a broker group keeps from being deleted."""

    author: str
    """Who wrote the claim, and when. Only operators read this."""
    writer: int = 0
    """The writer of the group's next uploads. The claim covers all its objects."""
    needed: frozenset[str] = frozenset()
    """The objects of the recorded chunks."""
    unused: dict[str, int] = field(factory=dict)
    """The objects that only backups and copies may need, and the time until which each is kept."""
    replaces: frozenset[int] = frozenset()
    """The numbers of the incarnation's earlier claims that have not been deleted yet."""

    def keeps(self, name: str, writer: int, now_ms: int) -> bool:
        return writer == self.writer or name in self.needed or self.unused.get(name, 0) > now_ms


def claim_name(number: int) -> str:
    return f"claim-{number:016x}.json.gz"


def parse_claim_name(name: str) -> int | None:
    """Return the number in a claim's name, or None for any other name."""
    match = _NAME.fullmatch(name)
    return int(match[1], 16) if match else None


def encode_claim(claim: Claim) -> bytes:
    return gzip.compress(msgspec.json.encode(claim, order="sorted"), compresslevel=1, mtime=0)


def decode_claim(content: bytes) -> Claim | None:
    """Decode a claim, or return None if it is damaged."""
    try:
        return msgspec.json.decode(gzip.decompress(content), type=Claim)
    except gzip.BadGzipFile, EOFError, zlib.error, msgspec.DecodeError:
        return None
