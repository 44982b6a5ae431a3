"""Gives a member access to the bucket.

An object's name starts with its *writer*, a random number that the leader chooses for its term. No
other leader uses the same names, even in a copy of the broker group.

See also: `claims` chooses the writers.
"""

import re
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final

from attrs import define, field

from dledger_py.archive.chunk_format import chunk_name, parse_name
from dledger_py.archive.object_store import (
    ObjectNotFound,
    ObjectStore,
    ObjectStoreError,
    StoredObject,
)
from dledger_py.broker.archive.health import ArchiveHealth
from dledger_py.broker.state.archive import ChunkId
from dledger_py.runtime.host import Host

READ_PAUSE_S: Final = 1.0
"""How long the reads of an object fail immediately after one has failed. Consumers retry all the
time, and a pop would wait for each failure before it turned to the topic's other queues.
"""

_OBJECT_NAME: Final = re.compile(r"([0-9a-f]{16})-(.*)")


def writer_of(directory_id: int, contact: str) -> int:
    """Return the writer that a member used below feature level 7. It is never 0."""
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
    _host: Host
    location: str = field(default="the bucket", init=False)
    _store: ObjectStore | None = field(default=None, init=False)
    _paused: dict[str, tuple[float, str]] = field(factory=dict, init=False)
    """The time until which each object is not read, and the reason. Threads replace the table."""

    def put(self, name: str, parts: Sequence[bytes]) -> None:
        self._request("put", lambda store: store.put(name, parts))

    def read(self, name: str, start: int, size: int) -> bytes:
        if (pause := self._paused.get(name)) and self._host.monotonic_s() < pause[0]:
            raise ObjectStoreError(pause[1])
        try:
            return self._request("read", lambda store: store.read(name, start, size))
        except ObjectNotFound:
            raise
        except ObjectStoreError as error:
            now_s = self._host.monotonic_s()
            paused = {key: pause for key, pause in self._paused.items() if pause[0] > now_s}
            self._paused = paused | {name: (now_s + READ_PAUSE_S, str(error))}
            raise

    def size(self, name: str) -> int:
        return self._request("read", lambda store: store.size(name))

    def delete(self, name: str) -> None:
        self._request("delete", lambda store: store.delete(name))

    def list(self) -> list[StoredObject]:
        return self._request("list", lambda store: store.list())

    def _request[T](self, operation: str, request: Callable[[ObjectStore], T]) -> T:
        try:
            if self._store is None:
                self._store = self._open()
            result = request(self._store)
        except ObjectStoreError as error:
            if operation != "read" or not isinstance(error, ObjectNotFound):
                self._health.failed(operation, str(error))
            raise
        self._health.succeeded(operation)
        return result
