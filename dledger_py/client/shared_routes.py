"""Shares the name servers' responses between the processes of a preforking worker.

It is not part of the public API.

A pool process may first need a route while no name server responds. Inheriting the parent's cache
would not be enough, because the first pool processes are forked before the parent connects. The
responses are therefore kept in shared memory, once `share_with_forks` has been called.

Invariants:

* Every process records responses. Only forked ones use them, and only if no name server responds.
* A process can be killed at any time, so there is no lock. A checksum reveals a slot that is being
  written, and the next refresh repeats a lost write.
"""

import mmap
import os
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from math import inf
from typing import Final
from zlib import crc32

SLOTS: Final = 1024
SLOT_BYTES: Final = 32 * 1024
"""Enough for a route with about a hundred broker groups. Untouched pages use no memory."""

PROBES_MAX: Final = 16
"""How many slots a name may use. If other names have all of them, it replaces the first."""

_KEY_BYTES: Final = 16
_HEADER: Final = struct.Struct(f"{_KEY_BYTES}sdII")  # The key, time, length and checksum.
_LOCAL_HOST: Final = "local host"
_LAST_RESPONSE: Final = "last response"

_memory: mmap.mmap | None = None
_parent_pid = 0


def share_with_forks() -> None:
    """Share responses between this process and those that it forks later."""
    global _memory, _parent_pid
    if _memory is None:
        with suppress(OSError):
            _memory, _parent_pid = mmap.mmap(-1, SLOTS * SLOT_BYTES), os.getpid()


class SharedRoutes:
    """The shared responses of one list of name servers. It is empty unless sharing is enabled."""

    def __init__(self, name_servers: Sequence[str]) -> None:
        self._cluster = ";".join(sorted(name_servers))

    def record_local_host(self, host: str) -> None:
        """Record the address from which this machine reaches the name servers."""
        self._write(_LOCAL_HOST, host.encode())

    def local_host(self) -> str | None:
        """Return that address, or None if this process needs a name server in order to connect."""
        entry = self._read(_LOCAL_HOST)
        return entry[1].decode() if entry else None

    def record(self, request: object, body: bytes) -> None:
        """Record a name server's response."""
        if _memory is not None:
            self._write(repr(request), body)
            self._write(_LAST_RESPONSE, b"")

    def response(self, request: object, age_max_s: float = inf) -> bytes | None:
        """Return the recorded response, unless it was too old when the outage started."""
        entry, latest = self._read(repr(request)), self._read(_LAST_RESPONSE)
        return entry[1] if entry and latest and latest[0] - entry[0] <= age_max_s else None

    def _write(self, name: str, body: bytes) -> None:
        if _memory is not None and _HEADER.size + len(body) <= SLOT_BYTES:
            key, start = self._find_slot(_memory, name)
            data = _HEADER.pack(key, time.monotonic(), len(body), crc32(key + body)) + body
            _memory[start : start + len(data)] = data

    def _read(self, name: str) -> tuple[float, bytes] | None:
        if _memory is None or os.getpid() == _parent_pid:
            return None
        key, start = self._find_slot(_memory, name)
        slot = _memory[start : start + SLOT_BYTES]
        stored_key, recorded_at, length, checksum = _HEADER.unpack_from(slot)
        body = slot[_HEADER.size : _HEADER.size + length]
        return (recorded_at, body) if (stored_key, checksum) == (key, crc32(key + body)) else None

    def _find_slot(self, memory: mmap.mmap, name: str) -> tuple[bytes, int]:
        key = blake2b(f"{self._cluster} {name}".encode(), digest_size=_KEY_BYTES).digest()
        first = int.from_bytes(key)
        starts = [(first + probe) % SLOTS * SLOT_BYTES for probe in range(PROBES_MAX)]
        usable = (at for at in starts if memory[at : at + _KEY_BYTES] in (key, bytes(_KEY_BYTES)))
        return key, next(usable, starts[0])
