"""Simulated sockets that model TCP as servers and clients see it.

A connection consists of two sockets. Bytes sent on one socket reach the other after the link's
delay. They arrive in order, in chunks of random size. If a direction is cut, the bytes are buffered
until the link is restored or the sender's TCP_USER_TIMEOUT expires. Buffers are small, so that
partial sends occur. `Network` identifies machines only by their addresses.

Invariants:
- Bytes are never lost, repeated or reordered within a connection.
- A connection may break at any time, and both sides then get the errors that a real kernel would
  report. Data that has arrived can still be read after an orderly close, but is discarded by a
  reset.

`trace` is a checksum of the time, direction and size of everything that arrived, and of the bytes
from the connecting sides.
"""

import errno
import os
import select
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any, Protocol
from zlib import crc32

from attrs import define, field, frozen

from chaos.sim.nodes.scheduling import Agenda
from chaos.sim.nodes.wait_queue import WaitQueue

TIME_RESOLUTION_S = 0.0005
"""Arrival times are rounded up to a multiple of this, so that nearly simultaneous events need only
one iteration of the event loop.
"""

SYN_RETRY_S = (1.0, 3.0, 7.0)
"""The delays before an unanswered connection attempt is retried, as on Linux."""

BACK_OFF_MAX_S = 2.0
"""The longest retransmission delay after a blocked link is restored."""

_IN, _OUT, _BROKEN = select.EPOLLIN, select.EPOLLOUT, select.EPOLLERR | select.EPOLLHUP

Address = tuple[str, int]
Link = tuple[str, str]
"""One direction of a link, as a source address and a destination address."""


@frozen(kw_only=True)
class NetworkConditions:
    """The network conditions of one run."""

    delay_s: tuple[float, float] = (0.0002, 0.002)
    buffer_bytes: int = 64 << 10
    short_send: float = 0.02
    """The probability that a send accepts only part of the data that would fit."""


class Network:
    """All links and all data in flight."""

    def __init__(self, agenda: Agenda, random: Random, conditions: NetworkConditions) -> None:
        self.agenda = agenda
        self.conditions = conditions
        self.trace = 0
        self.bytes = 0
        self._random = random
        self._cut: dict[Link, int] = {}
        self._partitioned: set[Link] = set()
        self._slow: dict[Link, tuple[float, float]] = {}
        self._off: dict[str, None] = {}
        self._listeners: dict[Address, SimSocket] = {}
        self._connected: dict[SimSocket, None] = {}
        self._held: dict[SimSocket, None] = {}
        self._awaiting_reset: dict[SimSocket, tuple[SimSocket, Link]] = {}
        # The sockets whose peer has closed, but whose reset is held up by a blocked link.
        # Each socket maps to its peer and the blocked link.
        self._ports: dict[str, int] = {}
        self._descriptor = 1000
        self.tap: Callable[[SimSocket, bytes], None] | None = None
        """A callback that receives all data sent by the connecting side."""
        self.balancers: dict[Address, Callable[[], Address]] = {}
        """For each address of a load balancer, the function that chooses a connection's target."""

    # ---- faults

    def cut(self, link: Link) -> None:
        """Block this link. Each call must be undone by a separate call to `reconnect`."""
        self._cut[link] = self._cut.get(link, 0) + 1

    def reconnect(self, link: Link) -> None:
        self._cut[link] -= 1
        if not self._cut[link]:
            del self._cut[link]
            self._release_held()

    def partition(self, first: str, second: str) -> None:
        """Block both directions between two machines until `end_partition`, despite `clear`."""
        self._partitioned |= {(first, second), (second, first)}

    def is_partitioned(self, first: str, second: str) -> bool:
        return (first, second) in self._partitioned

    def end_partition(self) -> None:
        self._partitioned.clear()
        self._release_held()

    def slow_down(self, link: Link, delay_s: tuple[float, float]) -> None:
        self._slow[link] = delay_s

    def speed_up(self, link: Link) -> None:
        self._slow.pop(link, None)

    def break_connections(self, first: str, second: str) -> int:
        """Reset both ends of every connection between two machines."""
        sockets = [
            sock
            for sock in self._connected
            if (sock.machine, sock.peer_address[0]) in ((first, second), (second, first))
        ]
        for sock in sockets:
            sock.fail(errno.ECONNRESET)
        return len(sockets)

    def switch_off(self, machine: str) -> None:
        """Cut the machine's power. Its peers are not notified, and it receives no more data."""
        self._off[machine] = None
        for sock in [sock for sock in self._connected if sock.machine == machine]:
            sock.lose_power()
        for address in [address for address in self._listeners if address[0] == machine]:
            del self._listeners[address]

    def switch_on(self, machine: str) -> None:
        """Restore the machine's power. Connections from before the power cut are reset."""
        self._off.pop(machine, None)
        self._release_held()

    def clear(self) -> None:
        """Remove all cuts and slowdowns."""
        self._cut.clear()
        self._slow.clear()
        self._release_held()

    # ---- operations used by sockets

    def socket(self, machine: str, timeout_s: float = 900.0) -> SimSocket:
        self._descriptor += 1
        return SimSocket(self, machine, self._descriptor, user_timeout_s=timeout_s)

    def bind(self, sock: SimSocket, address: Address) -> Address:
        if address in self._listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        self._listeners[address] = sock
        return address

    def unbind(self, sock: SimSocket) -> None:
        if self._listeners.get(sock.address) is sock:
            del self._listeners[sock.address]

    def is_listening(self, address: Address) -> bool:
        return address in self._listeners

    async def dial(
        self, machine: str, to: Address, pause: Callable[[float], Awaitable[None]]
    ) -> SimSocket:
        """Connect to an address.

        **Raises** ConnectionRefusedError if nothing accepts connections there, and TimeoutError
        after a long wait if the machine does not respond.
        """
        to = self.balancers[to]() if to in self.balancers else to
        link, reverse_link = (machine, to[0]), (to[0], machine)
        for retry_delay_s in SYN_RETRY_S:
            await pause(self._delay_s(link) + self._delay_s(reverse_link))
            if not (self._is_cut(link) or self._is_cut(reverse_link) or to[0] in self._off):
                break
            await pause(retry_delay_s)
        else:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        listener = self._listeners.get(to)
        if listener is None or len(listener.backlog) >= listener.backlog_max:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        port = self._ports[machine] = self._ports.get(machine, 20_000) + 1
        local, remote = self.socket(machine), self.socket(to[0])
        local.connect(remote, (machine, port), to, dialled=True)
        remote.connect(local, to, (machine, port), dialled=False)
        listener.backlog.append(remote)
        listener.changed()
        return local

    def transmit(self, sock: SimSocket, content: bytes | None) -> None:
        """Deliver bytes to the other side of a connection. None signals the end of the stream."""
        link = (sock.machine, sock.peer_address[0])
        at = max(sock.last_arrival, self.agenda.now + self._delay_s(link))
        sock.last_arrival = at = -(-at // TIME_RESOLUTION_S) * TIME_RESOLUTION_S
        self.agenda.at(at, self._arrive, sock, link, content)

    def reset(self, sock: SimSocket) -> None:
        """Send a reset to the other side of the connection."""
        link = (sock.machine, sock.peer_address[0])
        self.agenda.at(self.agenda.now + self._delay_s(link), self._arrive_reset, sock, link)

    def chance(self) -> float:
        return self._random.random()

    def enter(self, sock: SimSocket) -> None:
        self._connected[sock] = None

    def leave(self, sock: SimSocket) -> None:
        self._connected.pop(sock, None)
        self._held.pop(sock, None)
        self._awaiting_reset.pop(sock, None)

    # ---- internals

    def _delay_s(self, link: Link) -> float:
        return self._random.uniform(*self._slow.get(link, self.conditions.delay_s))

    def _is_cut(self, link: Link) -> bool:
        return link in self._cut or link in self._partitioned

    def _is_blocked(self, link: Link) -> bool:
        return self._is_cut(link) or link[1] in self._off or link[0] in self._off

    def _arrive(self, sock: SimSocket, link: Link, content: bytes | None) -> None:
        if sock.lost:
            return
        if sock.held or self._is_blocked(link):
            if sock.aborts and sock.gone:
                return
            if not sock.held:
                self._held[sock] = None
                sock.held_since = self.agenda.now
                due = self.agenda.now + sock.user_timeout_s
                self.agenda.at(due, self._give_up, sock, sock.held_since)
            sock.held.append(content)
            return
        self._deliver(sock, link, content)

    def _deliver(self, sock: SimSocket, link: Link, content: bytes | None) -> None:
        if sock.error:
            return
        size = len(content) if content is not None else 0
        head = f"{self.agenda.now:.6f} {link[0]}>{link[1]} {sock.peer_address[1]} {size}"
        self.trace = crc32(head.encode(), self.trace)
        if content and sock.dialled:  # A response may contain the name of a temporary directory.
            self.trace = crc32(content, self.trace)
        self.bytes += size
        peer = sock.peer
        assert peer is not None
        if peer.gone:
            self.reset(peer)
        else:
            peer.take(content)

    def _arrive_reset(self, sock: SimSocket, link: Link) -> None:
        peer = sock.peer
        assert peer is not None
        # If the reset is blocked, the peer retransmits its unacknowledged data until it times out.
        if self._is_blocked(link):
            if peer not in self._awaiting_reset and not peer.error and not peer.gone:
                self._awaiting_reset[peer] = sock, link
                self.agenda.at(self.agenda.now + peer.user_timeout_s, self._time_out, peer)
            return
        self.trace = crc32(f"{self.agenda.now:.6f} {link} reset".encode(), self.trace)
        peer.fail(errno.ECONNRESET)

    def _resend_reset(self, gone: SimSocket) -> None:
        """Send a reset when a retransmission reaches a closed socket."""
        if gone.peer is not None and not gone.peer.gone:
            self.reset(gone)

    def _give_up(self, sock: SimSocket, since: float) -> None:
        if sock.held and sock.held_since == since:
            sock.held.clear()
            self._held.pop(sock, None)
            sock.fail(errno.ETIMEDOUT)

    def _time_out(self, sock: SimSocket) -> None:
        if self._awaiting_reset.pop(sock, None) is not None:
            sock.fail(errno.ETIMEDOUT)

    def _release_held(self) -> None:
        now = self.agenda.now
        for sock, (gone, link) in list(self._awaiting_reset.items()):
            if not self._is_blocked(link):
                del self._awaiting_reset[sock]
                self.agenda.at(
                    now + BACK_OFF_MAX_S * self._random.random(), self._resend_reset, gone
                )
        for sock in list(self._held):
            if not self._is_blocked((sock.machine, sock.peer_address[0])):
                waited_s = min(now - sock.held_since, BACK_OFF_MAX_S)
                self.agenda.at(now + waited_s * self._random.random(), self._retransmit, sock)

    def _retransmit(self, sock: SimSocket) -> None:
        link = (sock.machine, sock.peer_address[0])
        if sock not in self._held or self._is_blocked(link):
            return
        del self._held[sock]
        held, sock.held = sock.held, []
        for content in held:
            self._deliver(sock, link, content)


class Owner(Protocol):
    """A process, which closes its sockets when it exits."""

    def own(self, sock: SimSocket) -> SimSocket: ...
    def disown(self, sock: SimSocket) -> None: ...


@define(eq=False)
class SimSocket:
    """One end of a connection, or a listener. Implements `runtime.host.Socket`."""

    network: Network
    machine: str
    number: int
    user_timeout_s: float = field(kw_only=True)
    address: Address = ("", 0)
    peer_address: Address = ("", 0)
    peer: SimSocket | None = None
    owner: Owner | None = None
    dialled: bool = False
    listening: bool = False
    backlog: deque[SimSocket] = field(factory=deque)
    backlog_max: int = 0
    closed: bool = False
    gone: bool = False
    """Whether this end was closed or its machine was switched off."""
    lost: bool = False
    """Whether this end's machine was switched off, which discards the unsent data."""
    aborts: bool = False
    """Whether closing this socket resets the connection and discards any undelivered data."""
    error: int = 0
    ended: bool = False
    inbox: bytearray = field(factory=bytearray)
    unread: int = 0
    """The number of bytes that this side has sent and the other side has not read yet."""
    last_arrival: float = 0.0
    held: list[bytes | None] = field(factory=list)
    held_since: float = 0.0
    wait_queue: WaitQueue = field(factory=WaitQueue)
    pollers: dict[SimPoller, None] = field(factory=dict)

    # ---- Socket

    def fileno(self) -> int:
        return -1 if self.closed else self.number

    def setblocking(self, flag: bool, /) -> None:
        assert not flag

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes:
        raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))

    def setsockopt(self, level: int, option: int, value: int | bytes, /) -> None:
        if isinstance(value, bytes):
            assert (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER)
            self.aborts = any(value)
        elif (level, option) == (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
            self.user_timeout_s = value / 1000

    def bind(self, address: Any, /) -> None:
        self.address = self.network.bind(self, (address[0], address[1]))

    def listen(self, backlog: int, /) -> None:
        self.listening = True
        self.backlog_max = backlog

    def accept(self) -> tuple[SimSocket, Address]:
        self._check()
        if not self.backlog:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        sock = self.backlog.popleft()
        assert self.owner is not None
        self.owner.own(sock)
        return sock, sock.peer_address

    def getsockname(self) -> Address:
        return self.address

    def recv(self, size: int, /) -> bytes:
        self._check()
        inbox = self.inbox
        if not inbox:
            if self.ended:
                return b""
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        content = bytes(inbox[:size])
        del inbox[:size]
        peer = self.peer
        assert peer is not None
        peer.unread -= len(content)
        peer.changed()
        return content

    def recv_into(self, buffer: memoryview, /) -> int:
        content = self.recv(len(buffer))
        buffer[: len(content)] = content
        return len(content)

    def send(self, content: bytes | memoryview, /) -> int:
        self._check()
        network = self.network
        free_bytes = network.conditions.buffer_bytes - self.unread
        if free_bytes <= 0:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        if network.chance() < network.conditions.short_send:
            free_bytes = min(free_bytes, 1 + int(network.chance() * len(content)))
        chunk = bytes(content[:free_bytes])
        self.unread += len(chunk)
        if self.dialled and network.tap is not None:
            network.tap(self, chunk)
        network.transmit(self, chunk)
        return len(chunk)

    def sendmsg(self, parts: Sequence[bytes | memoryview], /) -> int:
        return self.send(b"".join(parts))

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        if self.owner is not None:
            self.owner.disown(self)
        self.mark_closed()
        if self.listening:
            self.network.unbind(self)
            for sock in self.backlog:
                sock.close()
        elif self.peer is not None and not self.error:
            if self.inbox or self.aborts:
                self.network.reset(self)
            else:
                self.network.transmit(self, None)
        self.wait_queue.wake()

    # ---- operations used by the network

    def connect(self, peer: SimSocket, local: Address, remote: Address, *, dialled: bool) -> None:
        self.peer, self.address, self.peer_address = peer, local, remote
        self.dialled = dialled
        self.network.enter(self)

    def take(self, content: bytes | None) -> None:
        if content is None:
            self.ended = True
        else:
            self.inbox += content
        self.changed()

    def fail(self, code: int) -> None:
        """Break the connection with this error code."""
        if not self.error and not self.gone:
            self.error = code
            self.inbox.clear()
            self.network.leave(self)
            self.changed()

    def mark_closed(self) -> None:
        """Mark this end as closed. Data that it has already sent stays in flight."""
        self.gone = True
        if self.aborts:
            self.held.clear()
        if not self.held:
            self.network.leave(self)

    def lose_power(self) -> None:
        self.gone = self.lost = True
        self.held.clear()
        self.network.leave(self)

    def events(self) -> int:
        """Return the events that epoll would report."""
        if self.listening:
            return _IN if self.backlog else 0
        if self.error:
            return _IN | _OUT | _BROKEN
        readable = _IN if self.inbox or self.ended else 0
        return readable | (_OUT if self.unread < self.network.conditions.buffer_bytes else 0)

    def changed(self) -> None:
        if self.wait_queue or self.pollers:
            events = self.events()
            self.wait_queue.wake(events)
            for poller in self.pollers:
                poller.changed(self, events)

    def _check(self) -> None:
        if self.closed or self.gone:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        if self.error:
            raise OSError(self.error, os.strerror(self.error))


@define(eq=False)
class SimPoller:
    """An epoll set. Implements `runtime.host.Poller`."""

    network: Network
    number: int
    wait_queue: WaitQueue = field(factory=WaitQueue)
    _sockets: dict[int, tuple[SimSocket, int]] = field(factory=dict)
    find: Callable[[int], SimSocket] = field(kw_only=True)

    def fileno(self) -> int:
        return self.number

    def register(self, fd: int, eventmask: int) -> None:
        sock = self.find(fd)
        self._sockets[fd] = (sock, eventmask)
        sock.pollers[self] = None
        self.changed(sock, sock.events())

    def modify(self, fd: int, eventmask: int) -> None:
        sock, _ = self._sockets[fd]
        self._sockets[fd] = (sock, eventmask)
        self.changed(sock, sock.events())

    def unregister(self, fd: int) -> None:
        sock, _ = self._sockets.pop(fd)
        sock.pollers.pop(self, None)

    def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]:
        assert timeout == 0
        ready = []
        for fd, (sock, mask) in self._sockets.items():
            events = sock.events() & (mask | _BROKEN)
            if events and not sock.closed:
                ready.append((fd, events))
        return ready[:maxevents]

    def close(self) -> None:
        for sock, _ in self._sockets.values():
            sock.pollers.pop(self, None)
        self._sockets.clear()

    def events(self) -> int:
        return _IN if self.poll(0, 1) else 0

    def changed(self, sock: SimSocket, events: int) -> None:
        if self.wait_queue and events & (self._sockets[sock.number][1] | _BROKEN):
            self.wait_queue.wake(_IN)
