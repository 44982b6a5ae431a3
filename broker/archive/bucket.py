"""Gives a member access to the bucket.

An object's name starts with its *writer*, a random number that the leader chooses for its term. No
other leader uses the same names, even in a copy of the broker group.

See also: `claims` chooses the writers.
"""

import re
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final, TypeVar

from attrs import define, field

from dledger_py.broker.archive.health import ArchiveHealth
from dledger_py.broker.state.archive import ChunkId
from dledger_py.storage.chunk_format import chunk_name, parse_name
from dledger_py.storage.object_store import (
    ObjectNotFound,
    ObjectStore,
    ObjectStoreError,
    StoredObject,
)

T = TypeVar("T")

READ_PAUSE_S: Final = 1.0
"""How long reads fail immediately after one has failed, so that they do not queue for threads."""

_OBJECT_NAME: Final = re.compile(r"([0-9a-f]{16})-(.*)")


def writer_of(directory_id: int, contact: str) -> int:
    """Return the writer that a member uses below feature level 7. It is never 0."""
    digest = blake2b(f"{directory_id:x} {contact}".encode(), digest_size=8).digest()
    return 1 + (int.from_bytes(digest, "big") >> 2)


def object_name(writer: int, chunk_id: tuple[int, int]) -> str:
    return f"{writer:016x}-{chunk_name(chunk_id)}"


def parse_object_name(name: str) -> tuple[int, ChunkId] | None:
    """Return the writer and the chunk id in an object's name, or None for any other name."""
    match = _OBJECT_NAME.fullmatch(name)
    chunk_id = parse_name(match[2]) if match else None
    return (int(match[1], 16), ChunkId(*chunk_id)) if match and chunk_id else None


@define(eq=False)
class Bucket:
    """An `ObjectStore` that reports its failures. The first request opens the real store."""

    _open: Callable[[], ObjectStore]
    _health: ArchiveHealth
    location: str = field(default="the bucket", init=False)
    _store: ObjectStore | None = field(default=None, init=False)

    def put(self, name: str, parts: Sequence[bytes]) -> None:
        self._request("put", lambda store: store.put(name, parts))

    def read(self, name: str, start: int, size: int) -> bytes:
        if reason := self._health.failure("read", READ_PAUSE_S):
            raise ObjectStoreError(reason)
        return self._request("read", lambda store: store.read(name, start, size))

    def size(self, name: str) -> int:
        return self._request("read", lambda store: store.size(name))

    def delete(self, name: str) -> None:
        self._request("delete", lambda store: store.delete(name))

    def list(self) -> list[StoredObject]:
        return self._request("list", lambda store: store.list())

    def _request(self, operation: str, request: Callable[[ObjectStore], T]) -> T:
        try:
            if self._store is None:
                self._store = self._open()
            result = request(self._store)
        except ObjectNotFound as error:
            if operation != "read":  # The bucket itself is missing.
                self._health.failed(operation, str(error))
            raise
        except ObjectStoreError as error:
            self._health.failed(operation, str(error))
            raise
        self._health.succeeded(operation)
        return result
