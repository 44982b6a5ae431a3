"""Generates unique message ids (the UNIQ_KEY property): 32 hex digits in Java's layout.

    4 bytes  address of this host
    2 bytes  process id
    4 bytes  random (in Java, the hash of the class loader)
    4 bytes  milliseconds since the start of the month, in local time
    2 bytes  counter

Servers treat ids as opaque, but tools estimate the send time from them, so the layout matters. A
forked child generates new random bytes, so that two processes never share a prefix. The random
bytes also change when the clock goes backwards, because a broker would treat messages with repeated
ids as duplicates.
"""

import time

from dledger_py.client.environment import DEFAULT_ENVIRONMENT, ClientEnvironment
from dledger_py.remoting.wire.message import pack_host, unique_key


class UniqueIds:
    """Generates up to 65,536 unique message ids per millisecond."""

    def __init__(self, address: str, environment: ClientEnvironment = DEFAULT_ENVIRONMENT) -> None:
        """Create a generator for the host with the IP address *address*."""
        self._address = address
        self._environment = environment
        self._pid = environment.pid
        self._now_s = environment.now_s
        self._randbits = environment.randbits
        self._count = self._randbits(16)
        self.restart()

    def for_another_thread(self) -> UniqueIds:
        """Return a generator with other random bytes. A generator is not thread-safe."""
        return UniqueIds(self._address, self._environment)

    def restart(self) -> None:
        """Choose new random bytes."""
        self._owner = self._pid()
        salt = self._randbits(32)
        host = pack_host(self._address, 0)
        self._prefix = unique_key(host, self._owner, salt, 0, 0)[:-12]
        self._start_month()
        self._current_ms = -1

    def _start_month(self) -> None:
        now = time.localtime(self._now_s())
        # Passing -1 lets the C library determine whether daylight saving time was in effect.
        started_s = time.mktime((now.tm_year, now.tm_mon, 1, 0, 0, 0, 0, 0, -1))
        ends_s = time.mktime((now.tm_year, now.tm_mon + 1, 1, 0, 0, 0, 0, 0, -1))
        self._month_started_ms, self._month_ends_ms = int(started_s * 1000), int(ends_s * 1000)

    def make(self) -> str:
        """Return the next id."""
        if self._pid() != self._owner:
            self.restart()
        now_ms = int(self._now_s() * 1000)
        if now_ms != self._current_ms:
            self._start_millisecond(now_ms)
        self._count = count = (self._count + 1) & 0xFFFF
        return "%s%04X" % (self._stem, count)  # noqa: UP031 - twice as fast as an f-string

    def _start_millisecond(self, now_ms: int) -> None:
        """Compute the part of the id that stays constant within a millisecond."""
        if now_ms < self._current_ms:
            self.restart()
        if not self._month_started_ms <= now_ms < self._month_ends_ms:
            self._start_month()
        self._current_ms = now_ms
        self._stem = f"{self._prefix}{now_ms - self._month_started_ms:08X}"
