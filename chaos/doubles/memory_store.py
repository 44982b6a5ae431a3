"""An `ObjectStore` in memory that injects faults, for tests and the simulator.

It uses no clock and no randomness. The caller decides which requests fail, and how.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from typing import Literal

from attrs import define, field

from dledger_py.archive.object_store import (
    ObjectExists,
    ObjectNotFound,
    ObjectStoreDenied,
    ObjectStoreError,
    StoredObject,
    check_name,
)

Operation = Literal["put", "read", "size", "delete", "list"]


class Fault(Enum):
    """The ways in which a request can fail."""

    UNREACHABLE = "unreachable"
    """The request has no effect."""
    DENIED = "denied"
    """The credentials are rejected."""
    RESPONSE_LOST = "response lost"
    """The request takes effect, but the caller receives an error."""
    DELAYED = "delayed"
    """The caller receives an error, and a put or delete takes effect at `deliver_delayed`."""
    GARBLED = "garbled"
    """A read returns one wrong byte. Other requests succeed."""


@define(eq=False)
class MemoryStore:
    """An `ObjectStore` in memory. Several members can share one instance as their bucket."""

    objects: dict[str, bytes] = field(factory=dict, repr=False)
    outage: Fault | None = None
    """The fault of every request, until it is set to None."""
    choose_fault: Callable[[Operation, str], Fault | None] | None = None
    """Called with the operation and the name before each request. It may block or raise."""
    location: str = "memory"
    requests: Counter[Operation] = field(factory=Counter, init=False)
    _planned: dict[Operation, list[Fault]] = field(factory=dict, init=False)
    _delayed: list[tuple[str, bytes | None]] = field(factory=list, init=False, repr=False)
    _lock: threading.Lock = field(factory=threading.Lock, init=False, repr=False)

    def fail_next(self, operation: Operation, fault: Fault = Fault.UNREACHABLE) -> None:
        """Make one more request of this kind fail."""
        self._planned.setdefault(operation, []).append(fault)

    def deliver_delayed(self) -> None:
        """Apply the requests that `Fault.DELAYED` held back."""
        with self._lock:
            for name, content in self._delayed:
                self._change(name, content, None)
            self._delayed.clear()

    def damage(self, name: str, at: int) -> None:
        """Invert one stored byte."""
        self.objects[name] = _inverted(self.objects[name], at)

    def put(self, name: str, parts: Sequence[bytes]) -> None:
        with self._request("put", check_name(name)) as fault:
            content = b"".join(parts)
            if self.objects.get(name, content) != content:
                raise ObjectExists(f"{self.location}/{name} exists with other content")
            self._change(name, content, fault)

    def read(self, name: str, start: int, size: int) -> bytes:
        with self._request("read", check_name(name)) as fault:
            content = self._get(name)[start : start + size]
            if content and fault is Fault.GARBLED:
                return _inverted(content, len(content) // 2)
            return content

    def size(self, name: str) -> int:
        with self._request("size", check_name(name)):
            return len(self._get(name))

    def delete(self, name: str) -> None:
        with self._request("delete", check_name(name)) as fault:
            self._change(name, None, fault)

    def list(self) -> list[StoredObject]:
        with self._request("list", ""):
            return [
                StoredObject(name=name, size_bytes=len(self.objects[name]))
                for name in sorted(self.objects)
            ]

    def _get(self, name: str) -> bytes:
        if name not in self.objects:
            raise ObjectNotFound(f"{self.location}/{name} does not exist")
        return self.objects[name]

    def _change(self, name: str, content: bytes | None, fault: Fault | None) -> None:
        if fault is Fault.DELAYED:
            self._delayed.append((name, content))
        elif content is None:
            self.objects.pop(name, None)
        else:
            self.objects.setdefault(name, content)

    @contextmanager
    def _request(self, operation: Operation, name: str) -> Iterator[Fault | None]:
        chosen = self.choose_fault(operation, name) if self.choose_fault else None
        with self._lock:
            self.requests[operation] += 1
            planned = self._planned.get(operation)
            fault = self.outage or chosen or (planned.pop(0) if planned else None)
            failure = f"cannot {operation} {self.location}/{name}: injected fault"
            if fault is Fault.DENIED:
                raise ObjectStoreDenied(f"{failure} (denied)")
            if fault is not Fault.UNREACHABLE:
                yield fault
            if fault is not None and fault is not Fault.GARBLED:
                raise ObjectStoreError(f"{failure} ({fault.value})")


def _inverted(content: bytes, at: int) -> bytes:
    changed = bytearray(content)
    changed[at] ^= 0xFF
    return bytes(changed)
