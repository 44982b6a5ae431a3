"""Signals, through which the owner of some state announces its changes to unknown subscribers."""

from collections.abc import Callable

from attrs import define, field


@define(eq=False)
class Signal[*Ts]:
    """Calls its subscribers synchronously, in the order in which they subscribed.

    No subscriber can therefore see outdated state between a change and its notification. A task
    subscribes with `ChoreTask.listen`, so that its exceptions do not reach the publisher.
    """

    _subscribers: tuple[Callable[[*Ts], None], ...] = field(default=(), init=False)

    def subscribe(self, subscriber: Callable[[*Ts], None]) -> None:
        self._subscribers += (subscriber,)

    def unsubscribe(self, subscriber: Callable[[*Ts], None]) -> None:
        self._subscribers = tuple(other for other in self._subscribers if other is not subscriber)

    def publish(self, *arguments: *Ts) -> None:
        for subscriber in self._subscribers:
            subscriber(*arguments)
