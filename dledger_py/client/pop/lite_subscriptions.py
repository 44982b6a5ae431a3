"""Keeps one client's lite topic subscriptions up to date on every broker group of the parent.

Invariants:

* Changes are numbered and sent one at a time, so neither a periodic refresh nor a delayed attempt
  can undo a later change.
* The client's set of names is authoritative. Each refresh replaces the brokers' sets with it, which
  keeps the subscriptions alive, reaches new broker groups, and repairs a change that failed.
  Brokers respond to a name that another client has taken over by repeating the eviction.
"""

import logging
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal

import anyio
from attrs import define, field

from dledger_py.client.errors import (
    ClientClosed,
    ClientError,
    ConsumerFailed,
    ResponseError,
    format_response,
)
from dledger_py.client.produce.message_properties import checked_lite_topic
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.remoting.commands.attribute_names import LITE_PARENT
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    POLICY_MAX,
    POLICY_MIN,
    ChangeLiteSubscriptions,
    OffsetOption,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.wire.codes import ResponseCode

logger = logging.getLogger(__name__)

REFRESH_INTERVAL_S: Final = 30.0
"""How often the whole set is sent. Brokers drop a subscription after 3 minutes without a
refresh.
"""

REFRESH_TIMEOUT_S: Final = 2.0
"""The timeout for a refresh. It is short because the application's changes wait for the refresh."""

REPAIR_PAUSE_S: Final = 1.0
"""The delay between a failed request and the refresh that repairs its effects."""

LiteFrom = Literal["first", "last"] | None
"""Where a consumer group continues in a lite topic. None keeps the group's position."""

_POSITIONS: Final = {
    None: None,
    "first": OffsetOption(value=POLICY_MIN),
    "last": OffsetOption(value=POLICY_MAX),
}


@define(eq=False, kw_only=True)
class LiteSubscriptions:
    """The lite topics that one consumer subscribes to."""

    services: Services
    group: str
    parent: str
    release: Callable[[Container[str]], None]
    """Called with the lite topics whose undelivered messages must be returned to the broker."""
    names: set[str] = field(factory=set, init=False)
    is_closed: bool = field(default=False, init=False)
    _dropped_at: dict[str, float] = field(factory=dict, init=False)
    """When each subscription ended. A pop that was in flight may still return its messages."""
    _lock: anyio.Lock = field(factory=anyio.Lock, init=False)
    _needs_repair: anyio.Event = field(factory=anyio.Event, init=False)
    _has_subscribed: bool = field(default=False, init=False)
    _sequence_id: int = field(init=False)
    _sequence_number: int = field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self._sequence_id = self.services.pool.environment.randbits(63)

    def was_dropped(self, name: str | None) -> bool:
        """Check whether the subscription to *name* ended recently.

        Membership in `names` is not the test, because a wildcard group receives all lite topics.
        """
        return name in self._dropped_at

    async def add(self, names: Sequence[str], from_: LiteFrom) -> None:
        """Subscribe to *names*. If that fails, the set is left as it was."""
        if from_ not in tuple(_POSITIONS):
            raise ValueError(f"from_ must be 'first', 'last' or None, not {from_!r}")
        async with self._lock:
            self._check_open()
            if from_ is not None and (known := sorted(self.names.intersection(names))):
                raise ValueError(
                    f"from_={from_!r} cannot move lite topic {known[0]!r}, to which this consumer "
                    "already subscribes; unsubscribe first, or omit from_="
                )
            new_names = set(names) - self.names
            self._accept(names)  # A pop may return their messages before this request completes.
            try:
                await self._send(SubscriptionAction.PARTIAL_ADD, names, _POSITIONS[from_])
            except BaseException:
                self._drop(new_names)
                raise
            # An eviction that arrived meanwhile may predate this request. If it does not, the
            # broker repeats it at the next refresh.
            self._accept(names)

    async def remove(self, names: Sequence[str]) -> None:
        """Unsubscribe from *names*. If the request fails, a refresh completes the change."""
        try:
            async with self._lock:
                self._check_open()
                if subscribed := self.names.intersection(names):
                    self._drop(subscribed)
                    await self._send(SubscriptionAction.PARTIAL_REMOVE, subscribed)
        except anyio.get_cancelled_exc_class():  # The call may not have acquired the lock.
            self._drop(self.names.intersection(names))
            self.request_refresh()
            raise

    def evict(self, name: str) -> None:
        """Drop a lite topic that another client has taken over."""
        if name in self.names:
            logger.info(
                "consumer group %s: another client has taken over lite topic %r", self.group, name
            )
            self._drop({name})

    async def refresh(self, timeout_s: float | None = None) -> None:
        """Send the whole set to every broker group."""
        async with self._lock:
            if self.is_closed:
                return
            await self._send(SubscriptionAction.COMPLETE_ADD, self.names, timeout_s=timeout_s)
            oldest = anyio.current_time() - REFRESH_INTERVAL_S  # This is longer than any pop.
            self._dropped_at = {name: at for name, at in self._dropped_at.items() if at > oldest}

    def request_refresh(self) -> None:
        """Make `run` send the whole set soon."""
        self._needs_repair.set()

    async def run(self) -> None:
        """Refresh the subscriptions periodically, and soon after any failed request."""
        failures = 0
        while True:
            with anyio.move_on_after(REFRESH_INTERVAL_S - REPAIR_PAUSE_S):
                await self._needs_repair.wait()
            await anyio.sleep(REPAIR_PAUSE_S)
            self._needs_repair = anyio.Event()
            try:
                await self.refresh(REFRESH_TIMEOUT_S)
                failures = 0
            except ClientClosed:
                return
            except ClientError as error:
                failures += 1
                logger.log(
                    logging.WARNING if failures == 3 else logging.DEBUG,
                    "consumer group %s cannot refresh its lite subscriptions and will retry: %s",
                    self.group,
                    error,
                )

    async def close(self) -> bool:
        """Unsubscribe from everything, and return whether all broker groups confirmed it."""
        self.is_closed = True
        with anyio.move_on_after(REFRESH_TIMEOUT_S), suppress(ClientError):
            async with self._lock:
                if self._has_subscribed:
                    self.names.clear()
                    await self._send(SubscriptionAction.COMPLETE_REMOVE, ())
                    return True
        return False

    def _check_open(self) -> None:
        if self.is_closed:
            raise ConsumerFailed("the consumer is closed", hint="use it inside its `with` block")

    def _accept(self, names: Iterable[str]) -> None:
        for name in names:
            self.names.add(name)
            self._dropped_at.pop(name, None)

    def _drop(self, names: set[str]) -> None:
        self.names -= names
        self._dropped_at |= dict.fromkeys(names, anyio.current_time())
        self.release(names)

    async def _send(
        self,
        action: SubscriptionAction,
        names: Iterable[str],
        position: OffsetOption | None = None,
        *,
        timeout_s: float | None = None,
    ) -> None:
        """Send a change to every broker group of the parent, and raise the first error."""
        change = SubscriptionChange(
            action=action,
            client_id=self.services.membership.client_id,
            group=self.group,
            topic=self.parent,
            lite_topic_set=tuple(sorted(names)),
            offset_option=position,
        )
        body = encode_body(SubscriptionChanges(subscription_set=(change,)))
        self._sequence_number += 1
        request = ChangeLiteSubscriptions(
            sequence_id=self._sequence_id, sequence_number=self._sequence_number
        )
        errors: list[ClientError] = []

        async def send_to(broker: str) -> None:
            try:
                await self.services.requester.request(
                    Queue(self.parent, broker, 0),
                    request,
                    timeout_s or self.services.timeout_s,
                    body=body,
                )
            except ClientError as error:
                errors.append(lite_refusal(self.group, self.parent, error) or error)

        try:
            route = await self.services.routes.get(self.parent)
            self._has_subscribed = True
            async with anyio.create_task_group() as calls:
                for broker in sorted({queue.broker for queue in route.read_queues}):
                    calls.start_soon(send_to, broker)
            if errors:
                raise errors[0]
        except BaseException:
            self.request_refresh()
            raise


def checked_names(names: Iterable[str]) -> tuple[str, ...]:
    """Validate lite topic names, and return them as a tuple. A single string counts as one name."""
    if isinstance(names, str):
        names = (names,)
    if not isinstance(names, Iterable):
        raise TypeError(f"names must be a str or a list of str, not {names!r}")
    return tuple(dict.fromkeys(map(checked_lite_topic, names)))


def lite_refusal(group: str, parent: str, error: ClientError) -> ConsumerFailed | None:
    """Return the error to raise if a broker cannot serve the lite topics of *parent* to *group*."""
    if not isinstance(error, ResponseError):
        return None
    if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        hint = "lite topics require dledger-py or RocketMQ 5.5 on all brokers"
    elif error.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST or "bind" in (error.remark or ""):
        hint = (
            "bind the group to the topic with `dledger admin updateSubGroup "
            f"-g {group} --attributes +{LITE_PARENT}={parent}`"
        )
    else:
        return None
    failure = ConsumerFailed(
        f"consumer group {group!r} cannot consume the lite topics of {parent!r}: the broker "
        f"responded with code {format_response(error.code, error.remark)}",
        hint=hint,
    )
    failure.__cause__ = error
    return failure
