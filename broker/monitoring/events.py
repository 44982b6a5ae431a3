"""Keeps a member's most recent events in memory and writes them to its log output.

Events are not replicated, because they matter most when the replicated log cannot be written.
"""

import logging
from collections import Counter, deque
from typing import Final

import structlog
from attrs import define, field

from dledger_py.broker.clock.group_clock import NS_PER_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.remoting.commands.events import Event, EventList, GetEvents
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.router import RequestContext, Response, handles

log = structlog.get_logger()

LEVELS: Final = {
    "leader.elected": logging.INFO,
    "leader.lost": logging.WARNING,
    "leader.handed_over": logging.INFO,
    "member.went_down": logging.WARNING,
    "member.came_back": logging.INFO,
    "site.contact_lost": logging.WARNING,
    "site.switched": logging.INFO,
    "site.promoted": logging.WARNING,
    "site.superseded": logging.WARNING,
    "disk.ran_low": logging.WARNING,
    "disk.recovered": logging.INFO,
    "clock.went_wrong": logging.WARNING,
    "clock.recovered": logging.INFO,
    "clock.stepped": logging.WARNING,
    "log.gap_left": logging.WARNING,
    "retention.deleted_unread": logging.WARNING,
    "retention.room_running_out": logging.WARNING,
    "retention.room_recovered": logging.INFO,
    "archive.store_failed": logging.WARNING,
    "archive.store_recovered": logging.INFO,
    "archive.trimming_delayed": logging.WARNING,
    "archive.trimming_resumed": logging.INFO,
    "archive.table_filling": logging.WARNING,
    "archive.table_recovered": logging.INFO,
    "archive.damage_found": logging.ERROR,
    "archive.repaired": logging.INFO,
    "archive.chunk_given_up": logging.WARNING,
    "tls.certificate_expiring": logging.WARNING,
    "consumer.stuck": logging.WARNING,
    "consumer.resumed": logging.INFO,
    "consumer.look_ahead_filled": logging.WARNING,
    "limit.reached": logging.WARNING,
}

EVENTS_PER_KEY_MAX: Final = 100
"""The number of events kept per event key, such as `leader.elected`.

The limit is per key so that a flood of stuck-consumer events cannot displace election events.
"""


@define(eq=False)
class Events:
    """Stores recent events and handles `GetEvents` requests (code 59005)."""

    broker: BrokerContext
    counts: Counter[str] = field(factory=Counter, init=False)
    """The number of events since startup, by key."""
    _events_by_key: dict[str, deque[tuple[int, Event]]] = field(factory=dict, init=False)

    def report(self, key: str, subject: str, text: str, **details: object) -> None:
        """Store an event and log it. `details` are added to the log line as fields."""
        self.keep(key, subject, text)
        group = self.broker.config.broker_name
        log.log(LEVELS[key], key, group=group, subject=subject, text=text, **details)

    def keep(self, key: str, subject: str, text: str) -> None:
        """Store an event without logging it, for components that log the event themselves."""
        broker, clock = self.broker, self.broker.clock
        event = Event(
            # Until it is initialised, the group time omits the downtime or the age of a backup.
            at_ms=broker.now_ms() if clock.initialised else clock.host.now_ns() // NS_PER_MS,
            key=key,
            level=logging.getLevelName(LEVELS[key]).lower(),
            text=text,
            broker_name=broker.config.broker_name,
            node=broker.config.node,
            subject=subject,
            term=broker.ledger.view.term,
        )
        self.counts[key] += 1
        self._events_by_key.setdefault(key, deque(maxlen=EVENTS_PER_KEY_MAX)).append(
            (self.counts.total(), event)
        )

    def all(self) -> tuple[Event, ...]:
        """Return all stored events, oldest first."""
        numbered_events = sorted(
            entry for entries in self._events_by_key.values() for entry in entries
        )
        return tuple(event for _number, event in numbered_events)

    @handles(GetEvents)
    def respond(self, request: GetEvents, context: RequestContext) -> Response[None]:
        return Response(body=encode_body(EventList(events=self.all())))
