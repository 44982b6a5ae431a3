"""The interface to a store of immutable objects.

Every implementation follows these rules:
- All methods are thread-safe and **block**, so the event loop must call them in a worker thread.
- An object appears completely or not at all. When `put` returns, the object is durable, and `read`
  and `list` see it.
- An object is never replaced.
- Only `ObjectNotFound` proves that an object is missing. A listing does not, because any web page
  can pass for an empty one.
- Every failure is an `ObjectStoreError`, whose text contains no credentials.
- Names consist of letters, digits, `.`, `_` and `-`. The store is flat.

See also: `s3_store` uses a bucket, and `chaos.doubles.memory_store` injects faults for tests.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from attrs import frozen

from dledger_py.archive.file_writer import TEMPORARY_SUFFIX

READ_BYTES: Final = 8 << 20  # The size of one request when a whole object is read.

_NAME: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,199}")


class ObjectStoreError(OSError):
    """An indefinite error: a `put` or a `delete` may have taken effect, or may still do so.

    Repeating the call is safe.
    """


class ObjectNotFound(ObjectStoreError):
    """A refusal: the store responded that the object does not exist."""


class ObjectExists(ObjectStoreError):
    """A refusal: an object with this name and other content exists."""


class ObjectStoreDenied(ObjectStoreError):
    """A refusal: the store rejected the credentials, or they do not permit the request."""


@frozen(kw_only=True)
class StoredObject:
    """One item of a listing."""

    name: str
    size_bytes: int


class ObjectStore(Protocol):
    """A store of immutable objects."""

    @property
    def location(self) -> str:
        """Where the objects are, for logs and errors."""
        ...

    def put(self, name: str, parts: Sequence[bytes]) -> None:
        """Store the concatenated parts, unless the object exists with the same content.

        **Raises** `ObjectExists` if it has other content.
        """
        ...

    def read(self, name: str, start: int, size: int) -> bytes:
        """Read `size` bytes, or fewer at the end of the object. **Raises** `ObjectNotFound`."""
        ...

    def size(self, name: str) -> int:
        """Return the size of an object. **Raises** `ObjectNotFound`."""
        ...

    def delete(self, name: str) -> None:
        """Delete an object. It is not an error if the object does not exist."""
        ...

    def list(self) -> list[StoredObject]:
        """Return all objects, sorted by name."""
        ...


def read_parts(store: ObjectStore, name: str, size_bytes: int) -> Iterator[bytes]:
    """Yield the content of a whole object."""
    for start in range(0, size_bytes, READ_BYTES):
        yield store.read(name, start, min(READ_BYTES, size_bytes - start))


def is_stored(store: ObjectStore, name: str, content: bytes) -> bool:
    """Check whether an object exists. **Raises** `ObjectExists` if it has other content."""
    try:
        size_bytes = store.size(name)
    except ObjectNotFound:
        return False
    if size_bytes != len(content) or b"".join(read_parts(store, name, size_bytes)) != content:
        raise ObjectExists(f"cannot write {store.location}/{name}: it exists with other content")
    return True


def has_size(store: ObjectStore, name: str, size_bytes: int) -> bool:
    """Check whether an object exists and has this size."""
    try:
        return store.size(name) == size_bytes
    except ObjectNotFound:
        return False


def is_name(name: str) -> bool:
    """Check whether an object can have this name."""
    return _NAME.fullmatch(name) is not None and not name.endswith(TEMPORARY_SUFFIX)


def check_name(name: str) -> str:
    """Return the name. **Raises** ValueError if an object cannot have it."""
    if not is_name(name):
        raise ValueError(
            f"invalid object name {name!r}: expected up to 200 letters, digits, '.', '_' and '-', "
            f"not starting with '.' and not ending in {TEMPORARY_SUFFIX!r}"
        )
    return name
