"""The clients that have a Telemetry stream open. No call needs a session to be served."""

import time
from collections.abc import Iterator
from typing import Final, Protocol

import structlog
import trio
from attrs import define, field

from dledger_py.grpc.calls import GrpcCall
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import LiteUnsupported, ProxyError
from dledger_py.remoting.commands.heartbeats import ConsumerData

log = structlog.get_logger()

TOPICS_MAX: Final = 1_000  # of one client, as brokers allow
KEPT_BYTES_MAX: Final = 256 << 20  # for all sessions: some 40,000 usual ones
REFUSED_MAX: Final = 10_000  # remembered clients of unsupported types; heartbeats renew them
_SESSION_BYTES: Final = 2048
_GROWTH: Final = 30  # bytes of memory for a byte of settings that are all short tags

_SUPPORTED: Final = frozenset(
    {
        pb.CLIENT_TYPE_UNSPECIFIED,
        pb.PRODUCER,
        pb.PUSH_CONSUMER,
        pb.SIMPLE_CONSUMER,
        pb.PULL_CONSUMER,
    }
)


class Watcher(Protocol):
    """Learns what becomes of clients."""

    def heard(self, caller: Caller, /) -> None:
        """The client has sent a heartbeat."""

    def disconnected(self, caller: Caller, /) -> None:
        """Its Telemetry stream has ended; it may go on without one."""

    def terminated(self, caller: Caller, /) -> None:
        """It has shut down."""


@define(eq=False)
class Session:
    """A Telemetry stream, and the last settings that came on it."""

    caller: Caller
    call: GrpcCall
    settings: pb.Settings = field(factory=pb.Settings)
    consumer: ConsumerData | None = None
    topics: set[str] = field(factory=set)
    """Those whose transactions the client is asked about."""
    awaited: dict[str, trio.MemorySendChannel[rpc.TelemetryCommand]] = field(factory=dict)
    """Where its answers to commands go, by nonce."""
    size_bytes: int = 0
    opened_s: float = field(factory=time.time)


@define(eq=False)
class Sessions:
    """One for each client: that of the stream which has carried settings last."""

    watchers: list[Watcher] = field(factory=list)
    changed: trio.Event = field(factory=trio.Event)
    """Set and replaced at each change."""
    _current: dict[tuple[str, str], Session] = field(factory=dict)
    _size_bytes: int = 0
    _refused: dict[tuple[str, str], int] = field(factory=dict)
    """The types of unsupported clients, least recently heard first."""

    def __iter__(self) -> Iterator[Session]:
        return iter(self._current.values())

    def get(self, caller: Caller) -> Session | None:
        return self._current.get(caller.key)

    def admit(self, caller: Caller, client_type: int) -> None:
        """Check the type that a client declares. **Raises** ProxyError if it is not supported.

        The refusal is remembered: some clients ignore it, and their receives do not name a type.
        It is logged too, because some clients do not show its reason.
        """
        if client_type not in _SUPPORTED and caller.key not in self._refused:
            log.warning(
                "proxy.client_refused",
                client_id=caller.client_id,
                address=caller.address,
                reason=str(_refusal(client_type)),
            )
        if client_type != pb.CLIENT_TYPE_UNSPECIFIED:
            self._refused.pop(caller.key, None)
        if client_type not in _SUPPORTED:
            self._refused[caller.key] = client_type
            if len(self._refused) > REFUSED_MAX:
                del self._refused[next(iter(self._refused))]
            raise _refusal(client_type)

    def check_supported(self, caller: Caller) -> None:
        """**Raises** ProxyError if `admit` has refused this client."""
        if caller.key in self._refused:
            raise _refusal(self._refused[caller.key])

    def put(self, session: Session, settings: pb.Settings) -> None:
        """Record new settings; `close` must follow. **Raises** ProxyError."""
        growth = _SESSION_BYTES + _GROWTH * settings.ByteSize() - session.size_bytes
        if self._size_bytes + growth > KEPT_BYTES_MAX:
            raise ProxyError(pb.TOO_MANY_REQUESTS, "this proxy has no room for more clients")
        self._size_bytes += growth
        session.size_bytes += growth
        session.settings = settings
        self._current[session.caller.key] = session
        self._announce()

    def add_topic(self, caller: Caller, topic: str) -> None:
        """The client begins a transaction; its settings may name the topic only minutes later."""
        session = self.get(caller)
        if session is None or not session.settings.HasField("publishing"):
            return
        if topic not in session.topics and len(session.topics) < TOPICS_MAX:
            session.topics.add(topic)
            self._announce()

    def close(self, session: Session) -> None:
        """The stream has ended."""
        self._size_bytes -= session.size_bytes
        if self.get(session.caller) is session:
            del self._current[session.caller.key]
            self._announce()
            for watcher in self.watchers:
                watcher.disconnected(session.caller)

    def terminate(self, caller: Caller) -> None:
        if self._current.pop(caller.key, None):
            self._announce()
        for watcher in self.watchers:
            watcher.terminated(caller)

    def _announce(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


def _refusal(client_type: int) -> ProxyError:
    if client_type in (pb.LITE_PUSH_CONSUMER, pb.LITE_SIMPLE_CONSUMER):
        return LiteUnsupported()
    return ProxyError(
        pb.UNRECOGNIZED_CLIENT_TYPE,
        f"client type {client_type} is unknown; use a producer, a push or a simple consumer",
    )
