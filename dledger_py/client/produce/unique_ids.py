"""Unique message ids (property UNIQ_KEY): 32 hex digits, laid out as by Java's clients.

    4 bytes  address of this host
    2 bytes  process id
    4 bytes  random, where Java has the hash of its class loader
    4 bytes  milliseconds since the month began in local time
    2 bytes  counter

Tools estimate the time of sending from an id, so the layout matters; servers do not look into it. A
forked child draws new random bytes, so that two processes never share a prefix. So does a process
whose clock is set back: it would repeat ids, and a broker would take new messages for duplicates.
"""

import os
import time

from dledger_py.client.environment import THIS_MACHINE, ClientEnvironment
from dledger_py.remoting.wire.message import pack_host, unique_key

_forks = 0
"""The number of forks that led to this process. Asking for the process id is a system call, and
would take a tenth of a send."""


def forks() -> int:
    """The number of forks that led to this process since this module was loaded."""
    return _forks


def _forked() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):  # where it is missing, there is no fork
    os.register_at_fork(after_in_child=_forked)


class UniqueIds:
    """Makes ids, one per message.  65,536 a millisecond before one could repeat."""

    def __init__(self, address: str, environment: ClientEnvironment = THIS_MACHINE) -> None:
        """*address* is this host's, as an IP address."""
        self._address = address
        self._pid = environment.pid
        self._now_s = environment.now_s
        self._randbits = environment.randbits
        self._count = self._randbits(16)
        self._restart()

    def _restart(self) -> None:
        self._forks = _forks
        salt = self._randbits(32)
        host = pack_host(self._address, 0)
        self._prefix = unique_key(host, self._pid(), salt, 0, 0)[:-12]
        self._start_month()
        self._moment_ms = -1

    def _start_month(self) -> None:
        now = time.localtime(self._now_s())
        # -1: let the C library find out whether summer time held at that midnight.
        started_s = time.mktime((now.tm_year, now.tm_mon, 1, 0, 0, 0, 0, 0, -1))
        ends_s = time.mktime((now.tm_year, now.tm_mon + 1, 1, 0, 0, 0, 0, 0, -1))
        self._month_started_ms, self._month_ends_ms = int(started_s * 1000), int(ends_s * 1000)

    def make(self) -> str:
        """The next id."""
        if _forks != self._forks:
            self._restart()
        now_ms = int(self._now_s() * 1000)
        if now_ms != self._moment_ms:
            self._start_moment(now_ms)
        self._count = count = (self._count + 1) & 0xFFFF
        return "%s%04X" % (self._stem, count)  # noqa: UP031 - half an f-string's time

    def _start_moment(self, now_ms: int) -> None:
        """All but the counter is the same within a millisecond."""
        if now_ms < self._moment_ms:
            self._restart()
        if not self._month_started_ms <= now_ms < self._month_ends_ms:
            self._start_month()
        self._moment_ms = now_ms
        self._stem = f"{self._prefix}{now_ms - self._month_started_ms:08X}"
