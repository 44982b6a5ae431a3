"""What the producers, the consumers and the administrator of a run share."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import trio
from attrs import define, field

from chaos.checkers.delivery_events import DeliveryEvent
from chaos.checkers.history import History
from chaos.sim.nodes.applications.model import SECRET, USER
from chaos.sim.nodes.event_log import EventLog
from chaos.sim.nodes.host import Process, client_environment
from chaos.sim.nodes.mix import Feature, Mix
from dledger_py.client import Client, connect

RETRY_DELAY_S = 0.5


@define(eq=False, kw_only=True)
class Context:
    """The history of the applications, and the phase of the run."""

    mix: Mix
    name_servers: tuple[str, ...]
    event_log: EventLog
    exercised: set[Feature]
    is_subscribed: Callable[[str, str], bool]
    """Whether the leader knows that a group reads a topic. A consumer's block also starts if the
    broker group has been unable to record that.
    """
    events: list[DeliveryEvent] = field(factory=list)
    features_of: dict[str, frozenset[Feature]] = field(factory=dict)
    """The features that each message exercises when it is handled, by value."""
    is_producing: bool = True
    draining: trio.Event = field(factory=trio.Event)
    """Set when all consumers must run, and must stop failing at random."""

    def record(self, event: DeliveryEvent) -> None:
        self.events.append(event)
        self.event_log.add("app", str(event))

    def history(self) -> History:
        return History(self.events)

    def connect(self, process: Process, **options: Any) -> AbstractAsyncContextManager[Client]:
        """Connect a client from this process, with the applications' account if one is needed."""
        is_secured = Feature.ACCESS_CONTROL in self.mix
        return connect(
            self.name_servers,
            access_key=USER if is_secured else None,
            secret_key=SECRET if is_secured else None,
            environment=client_environment(process),
            **options,
        )
