"""Tracks the clients that have an open Telemetry stream. No call requires a session."""

import time
from collections.abc import Iterator
from typing import Final

import structlog
import trio
from attrs import define, evolve, field

from dledger_py.grpc.calls import GrpcCall
from dledger_py.limits import LimitRecorder, ReachedLimits, Usage
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.lite_groups import LITE_CLIENT_TYPES, client_type_error
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.heartbeats import ConsumerData, SubscriptionData

log = structlog.get_logger()

TOPICS_MAX: Final = 1_000  # per client, matching the brokers' limit
SESSIONS_BYTES_MAX: Final = 256 << 20  # for all sessions, enough for about 40,000 typical ones
REJECTED_CLIENTS_MAX: Final = 10_000  # the maximum number of rejected clients to remember
TRANSACTION_TOPICS_MAX: Final = 10_000  # the number of pairs of a client and a topic to remember
_SESSION_BYTES: Final = 2048
_SETTINGS_MEMORY_FACTOR: Final = 30
"""The ratio of memory use to encoded size, for settings that consist of short tags."""


_CONSUMER_TYPES: Final = LITE_CLIENT_TYPES | {
    pb.PUSH_CONSUMER,
    pb.SIMPLE_CONSUMER,
    pb.PULL_CONSUMER,
}


@define(eq=False)
class Session:
    """A Telemetry stream, and the latest settings that were received on it."""

    caller: Caller
    call: GrpcCall
    settings: pb.Settings = field(factory=pb.Settings)
    consumer: ConsumerData | None = None
    topics: set[str] = field(factory=set)
    """The topics for which the client can receive transaction checks."""
    pending_commands: dict[str, trio.MemorySendChannel[rpc.TelemetryCommand]] = field(factory=dict)
    """The channels that are waiting for the client's responses to commands, keyed by nonce."""
    is_concurrent: bool = False
    """Whether this is a push consumer that processes a batch concurrently. It decides that once."""
    size_bytes: int = 0
    opened_s: float = field(factory=time.time)

    @property
    def subscribed_topics(self) -> set[str]:
        subscriptions = self.consumer.subscription_data_set if self.consumer else ()
        return {subscription.topic for subscription in subscriptions}


@define(eq=False)
class Sessions:
    """Tracks each client's current session, which is the last stream on which it sent settings."""

    _reached: LimitRecorder = field(factory=ReachedLimits)
    changed: trio.Event = field(factory=trio.Event)
    """An event that is set and replaced whenever the sessions change."""
    _sessions: dict[tuple[str, str], Session] = field(factory=dict)
    _usage: Usage[str] = field(factory=Usage)
    _rejected_clients: dict[tuple[str, str], tuple[pb.Code, str]] = field(factory=dict)
    """The status code and reason for each rejected client, least recently seen first."""
    _transaction_topics: dict[tuple[str, str], set[str]] = field(factory=dict)
    """The topics of each client's transactions, least recently active client first."""
    _transaction_topic_count: int = 0

    def __iter__(self) -> Iterator[Session]:
        return iter(self._sessions.values())

    def get(self, caller: Caller) -> Session | None:
        return self._sessions.get(caller.key)

    def admit(self, caller: Caller, client_type: int, group: GroupConfig | None = None) -> None:
        """Check the type that a client declares, and that a consumer's type suits its group.

        The proxy remembers rejected clients, because some of them ignore the error and go on to
        send receive requests, which do not include the client type. The rejection is also logged,
        because some clients do not display the reason.

        **Raises** ProxyError if the client is rejected.
        """
        if client_type in _CONSUMER_TYPES and group is not None:
            error = client_type_error(client_type, group)
        elif client_type in _CONSUMER_TYPES or client_type == pb.CLIENT_TYPE_UNSPECIFIED:
            return  # There is not enough information to change an earlier decision.
        else:
            error = None if client_type == pb.PRODUCER else _unknown_type_error(client_type)
        was_rejected = self._rejected_clients.pop(caller.key, None)
        if error is None:
            return
        if not was_rejected:
            log.warning(
                "proxy.client_refused",
                client_id=caller.client_id,
                address=caller.address,
                reason=str(error),
            )
        self._rejected_clients[caller.key] = error.code, str(error)
        if len(self._rejected_clients) > REJECTED_CLIENTS_MAX:
            del self._rejected_clients[next(iter(self._rejected_clients))]
        raise error

    def check_supported(self, caller: Caller) -> None:
        """Check that `admit` has not rejected this client.

        **Raises** ProxyError if the client was rejected.
        """
        if caller.key in self._rejected_clients:
            raise ProxyError(*self._rejected_clients[caller.key])

    def put(self, session: Session, settings: pb.Settings) -> None:
        """Store a session's new settings. The caller must call `close` when the stream ends.

        **Raises** ProxyError if the client's owner has used up its share of the memory.
        """
        growth = _SESSION_BYTES + _SETTINGS_MEMORY_FACTOR * settings.ByteSize() - session.size_bytes
        owner = session.caller.owner
        if growth > 0 and not self._usage.has_room(SESSIONS_BYTES_MAX, owner, growth):
            self._reached.record("proxy_sessions", owner)
            raise ProxyError(pb.TOO_MANY_REQUESTS, f"{owner} has too many clients on this proxy")
        self._usage.add(owner, growth)
        session.size_bytes += growth
        session.settings = settings
        self._sessions[session.caller.key] = session
        self._notify_changed()

    def add_topic(self, caller: Caller, topic: str) -> None:
        """Register the client as a producer for the topic of a new transaction.

        The client's settings may list the topic only minutes later, or never. The topic is
        therefore also remembered for the client's next stream.
        """
        topics = self._pop_transaction_topics(caller.key)
        if len(topics) < TOPICS_MAX:
            topics.add(topic)
        self._transaction_topics[caller.key] = topics
        self._transaction_topic_count += len(topics)
        while self._transaction_topic_count > TRANSACTION_TOPICS_MAX:
            self._pop_transaction_topics(next(iter(self._transaction_topics)))
        session = self.get(caller)
        if session is None or not session.settings.HasField("publishing"):
            return
        if topic not in session.topics and len(session.topics) < TOPICS_MAX:
            session.topics.add(topic)
            self._notify_changed()

    def transaction_topics(self, caller: Caller) -> set[str]:
        return self._transaction_topics.get(caller.key, set())

    def _pop_transaction_topics(self, key: tuple[str, str]) -> set[str]:
        topics = self._transaction_topics.pop(key, set())
        self._transaction_topic_count -= len(topics)
        return topics

    def add_subscription(
        self, caller: Caller, group: str, subscription: SubscriptionData, now_ms: int
    ) -> None:
        """Record the filter with which a consumer reads a topic, unless it is already known.

        The Rust client's settings list no topics, and other clients report a change only minutes
        later. A broker would keep the previous filter's messages for this consumer until then.
        """
        session = self.get(caller)
        if session is None or session.consumer is None or session.consumer.group_name != group:
            return
        known = {entry.topic: entry for entry in session.consumer.subscription_data_set}
        old = known.get(subscription.topic)
        if old is None and len(known) >= TOPICS_MAX:
            return
        if old is not None and _filter_of(old) == _filter_of(subscription):
            return
        growth = _size_bytes(subscription) - (_size_bytes(old) if old else 0)
        if self._usage.has_room(SESSIONS_BYTES_MAX, session.caller.owner, growth):
            self._usage.add(session.caller.owner, growth)
            session.size_bytes += growth
            known[subscription.topic] = evolve(subscription, sub_version=now_ms)
            session.consumer = evolve(session.consumer, subscription_data_set=(*known.values(),))
            self._notify_changed()

    def close(self, session: Session) -> bool:
        """Remove a session whose stream has ended, and return whether it was the current one."""
        self._usage.add(session.caller.owner, -session.size_bytes)
        if self.get(session.caller) is not session:
            return False
        del self._sessions[session.caller.key]
        self._notify_changed()
        return True

    def terminate(self, caller: Caller) -> None:
        if self._sessions.pop(caller.key, None):
            self._notify_changed()

    def _notify_changed(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


def _filter_of(subscription: SubscriptionData) -> tuple[str, str]:
    return subscription.expression_type, subscription.sub_string


def _size_bytes(subscription: SubscriptionData) -> int:
    return _SETTINGS_MEMORY_FACTOR * (len(subscription.topic) + len(subscription.sub_string))


def _unknown_type_error(client_type: int) -> ProxyError:
    return ProxyError(
        pb.UNRECOGNIZED_CLIENT_TYPE,
        f"unknown client type {client_type}; use a producer, a push consumer or a simple consumer",
    )
