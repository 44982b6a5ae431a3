"""The subset of `select.epoll` that servers use, and a replacement for systems without epoll."""

import selectors
from itertools import count
from typing import Final, Protocol

READABLE: Final = 0x1  # EPOLLIN
WRITABLE: Final = 0x4  # EPOLLOUT

_SELECTOR_EVENTS: Final = {
    READABLE: selectors.EVENT_READ,
    WRITABLE: selectors.EVENT_WRITE,
    READABLE | WRITABLE: selectors.EVENT_READ | selectors.EVENT_WRITE,
}
_MASKS: Final = {events: mask for mask, events in _SELECTOR_EVENTS.items()}


class Poller(Protocol):
    """A level-triggered poller.

    The poller's own descriptor is readable while any registered descriptor is ready.
    """

    def fileno(self) -> int: ...
    def register(self, fd: int, eventmask: int) -> None: ...
    def modify(self, fd: int, eventmask: int) -> None: ...
    def unregister(self, fd: int) -> None: ...
    def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]: ...
    def close(self) -> None: ...


class SelectorPoller:
    """A `Poller` based on the standard library's default selector, which is kqueue on macOS.

    Unlike epoll, it reports a broken connection only if the descriptor's event mask is not empty.
    """

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._turns = count()
        self._last_turn: dict[int, int] = {}

    def fileno(self) -> int:
        return self._selector.fileno()

    def register(self, fd: int, eventmask: int) -> None:
        self.modify(fd, eventmask)
        self._last_turn[fd] = next(self._turns)

    def modify(self, fd: int, eventmask: int) -> None:
        is_registered = fd in self._selector.get_map()
        if eventmask:
            change = self._selector.modify if is_registered else self._selector.register
            change(fd, _SELECTOR_EVENTS[eventmask])
        elif is_registered:  # A selector does not accept an empty mask.
            self._selector.unregister(fd)

    def unregister(self, fd: int) -> None:
        self.modify(fd, 0)
        del self._last_turn[fd]

    def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]:
        """Return each ready descriptor once, up to `maxevents`, longest-waiting first."""
        ready_masks: dict[int, int] = {}
        # kqueue reports each direction separately.
        for key, events in self._selector.select(timeout):
            ready_masks[key.fd] = ready_masks.get(key.fd, 0) | _MASKS.get(events, 0)
        selected_fds = sorted(ready_masks, key=self._last_turn.__getitem__)[:maxevents]
        self._last_turn.update(zip(selected_fds, self._turns, strict=False))
        return [(fd, ready_masks[fd]) for fd in selected_fds]

    def close(self) -> None:
        self._selector.close()
