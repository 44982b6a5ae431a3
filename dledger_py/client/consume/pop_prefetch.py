"""Keeps popped messages invisible while they wait in the client for the application.

Invariants:

* A message is handed out with nearly all of its invisible time left. If it has waited for longer
  than `FRESH_PART` of that time, the time is renewed first. A renewal is not a delivery attempt.
* A message that is handed out is not renewed: its invisible time is the handler's limit.
* Messages that had to be renewed show that too many were popped ahead. Each halves the number that
  may wait, down to none, and each message that is taken promptly raises it by one.
* An application that takes no message for a whole invisible time does not keep the waiting ones
  from other members (`overdue`). Neither does a message in order whose handler overruns its time.
* A message whose time is over is not handed out: another member may have it by then.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence

import anyio
from attrs import define, field

from dledger_py.client.consume.pop_handles import PoppedMessage, StoredQueue
from dledger_py.client.consume.pop_order import PopOrder
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter

logger = logging.getLogger(__name__)

FRESH_PART = 0.05
"""The part of its invisible time that a message may have used up when it is handed out. Fast
handlers stay below it, and so need no renewals."""

RENEW_PART = 1 / 3
"""The part after which a waiting message is renewed; the rest leaves time for an election."""

CHECK_PART = 0.1
"""How often the waiting messages are checked, as a part of the invisible time."""


@define(eq=False, kw_only=True)
class Prefetch:
    """The messages of one consumer that are popped and not handed out yet."""

    asker: QueueRequester
    tasks: Starter
    group: str
    invisible_s: float
    waiting_max: int
    order: PopOrder[PoppedMessage] | None
    on_renewed: Callable[[], None]
    renewing: int = field(default=0, init=False)
    """How many renewals are in flight."""
    _window: int = field(init=False)
    """How many messages may be popped ahead of the application."""
    _ready: deque[PoppedMessage] = field(factory=deque, init=False)
    _waiting: dict[PoppedMessage, None] = field(factory=dict, init=False)
    """The ready messages and, in order, those that wait for an earlier one of their queue."""
    _handed_in_order: dict[StoredQueue, PoppedMessage] = field(factory=dict, init=False)
    _awaited: PoppedMessage | None = field(default=None, init=False)
    """The message that was last renewed because the application asked for it."""
    _progress_at: float = field(default=0.0, init=False)
    """When a message was last taken, or arrived while none was waiting."""
    _taken_at: float = field(default=0.0, init=False)

    def __attrs_post_init__(self) -> None:
        self._window = self.waiting_max

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def has_ready(self) -> bool:
        """Whether a message waits only for the application."""
        return bool(self._ready)

    @property
    def is_limited(self) -> bool:
        """Whether `wanted` depends on the number of receivers."""
        return self._window < self.waiting_max

    def wanted(self, receivers: int) -> int:
        """How many more messages are useful while so many *receivers* wait for one."""
        return max(0, receivers - len(self._ready)) + max(0, self._window - len(self._waiting))

    def add(self, queue: StoredQueue, popped: Sequence[PoppedMessage]) -> None:
        """Add the messages that one pop returned of one queue."""
        if not self._waiting:
            self._progress_at = anyio.current_time()
        if self.order is None:
            self._ready.extend(popped)
        else:  # earlier messages of the queue have become visible, so this pop replaces them
            self._waiting = {old: None for old in self._waiting if old.stored_queue != queue}
            self._ready = deque(old for old in self._ready if old.stored_queue != queue)
            self._handed_in_order.pop(queue, None)
            self.order.put(queue, popped)
            self._ready.append(popped[0])
        self._waiting.update(dict.fromkeys(popped))

    def take(self, advanced_to_ms: int) -> PoppedMessage | None:
        """The next message to hand out; None if there is none, or if it is being renewed.

        *advanced_to_ms* is the time to which an embedded cluster's clock was last moved, or 0.
        """
        now = anyio.current_time()
        while self._ready and not (popped := self._ready[0]).is_renewing:
            age_s = _age_s(popped, now, advanced_to_ms)
            if popped.until <= now or advanced_to_ms - popped.since_ms >= self.invisible_s * 1000:
                del self._waiting[self._ready.popleft()]
                self.release(popped)  # those after it become visible again, too
                continue
            # A renewal that is slow itself must not be repeated for ever.
            part = RENEW_PART if popped is self._awaited else FRESH_PART
            if age_s > self.invisible_s * part and self._renew(FRESH_PART, advanced_to_ms, popped):
                return None
            del self._waiting[self._ready.popleft()]
            self._taken(popped, now)
            return popped
        return None

    def _taken(self, popped: PoppedMessage, now: float) -> None:
        if popped.renewals:
            self._window //= 2
        elif now - self._taken_at < self.invisible_s * FRESH_PART:
            self._window = min(self.waiting_max, self._window + 1)
        self._taken_at = self._progress_at = now
        if self.order is not None:
            self._handed_in_order[popped.stored_queue] = popped

    def done(self, popped: PoppedMessage) -> None:
        """*popped* is complete: in order, the next message of its queue is ready."""
        if self.order is not None:
            self._forget_handed(popped)
            following = self.order.done(popped.stored_queue, popped)
            if following is not None:
                self._ready.append(following)

    def release(self, popped: PoppedMessage) -> list[PoppedMessage]:
        """*popped* was not handled: remove and return the messages that must not overtake it."""
        if self.order is None:
            return []
        self._forget_handed(popped)
        later = self.order.release(popped.stored_queue, popped)
        for waiting in later:
            del self._waiting[waiting]
        return later

    def _forget_handed(self, popped: PoppedMessage) -> None:
        if self._handed_in_order.get(popped.stored_queue) is popped:
            del self._handed_in_order[popped.stored_queue]

    def remove_all(self) -> tuple[list[PoppedMessage], list[PoppedMessage]]:
        """Remove and return the ready messages, and those that wait for an earlier one."""
        ready = list(self._ready)
        self._ready.clear()
        firsts = (*ready, *self._handed_in_order.values())
        later = [waiting for first in firsts for waiting in self.release(first)]
        self._waiting.clear()
        return ready, later

    def overdue(self) -> list[PoppedMessage]:
        """Remove and return the messages that the application is not going to take soon."""
        now = anyio.current_time()
        if self._waiting and now - self._progress_at > self.invisible_s:
            self._window = 0
            ready, later = self.remove_all()
            return ready + later
        late = [handed for handed in self._handed_in_order.values() if handed.until <= now]
        return [waiting for handed in late for waiting in self.release(handed)]

    def keep_invisible(self) -> None:
        """Renew the messages that have waited for a while. To be called every `CHECK_PART`."""
        self._renew(RENEW_PART, 0)

    def _renew(
        self, part: float, advanced_to_ms: int, awaited: PoppedMessage | None = None
    ) -> bool:
        """Renew all messages that have used this *part* of their time, so that they share a log
        entry; returns whether *awaited* is one of them."""
        now = anyio.current_time()
        for popped in self._waiting:
            if (
                popped.is_renewable
                and not popped.is_renewing
                and now < popped.until
                and _age_s(popped, now, advanced_to_ms) > self.invisible_s * part
            ):
                popped.is_renewing = True
                self.renewing += 1
                self.tasks.start_soon(self._renew_one, popped, advanced_to_ms)
        if awaited is None:
            return False
        self._awaited = awaited
        return awaited.is_renewing

    async def _renew_one(self, popped: PoppedMessage, advanced_to_ms: int) -> None:
        try:
            await popped.change_time(self.asker, self.group, self.invisible_s)
            popped.since_ms = max(popped.since_ms, advanced_to_ms)
        except ClientError as error:
            popped.is_renewable = False
            logger.warning(
                "%s: the invisible time of waiting message %s was not renewed, so it may be"
                " delivered again: %s",
                self.group,
                popped.message.message_id,
                error,
            )
        finally:
            popped.renewals += 1
            popped.is_renewing = False
            self.renewing -= 1
            self.on_renewed()


def _age_s(popped: PoppedMessage, now: float, advanced_to_ms: int) -> float:
    """How much of its invisible time a message has used."""
    return max(now - popped.since, (advanced_to_ms - popped.since_ms) / 1000)
