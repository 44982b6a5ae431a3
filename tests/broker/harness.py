"""A broker with fake I/O, for testing request handlers.

The ledger is a list, and proposals are applied when the test decides. The handlers, the replicated
state, the consume queues and the long polls are real. There are no sockets and no other members.
"""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio
from attrs import define, evolve, field
from msgspec import Struct

from dledger_py.access.settings import AccessSettings
from dledger_py.broker.app import Broker
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.environment import Environment
from dledger_py.broker.leadership.standard_tables import create_standard_tables
from dledger_py.broker.owners import BROKER as BROKER_OWNER
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.topics_and_groups import Initialise
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.groups import standard_groups
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.topics import standard_topics
from dledger_py.broker.store.cold_reads import ColdReads
from dledger_py.broker.store.queue_files import QueueFiles
from dledger_py.client.credentials import Credentials
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.machine import Applied, RoleView
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    MessageModel,
    ProducerData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.relays import SendReplyMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response
from dledger_py.remoting.wire.codes import OUR_VERSION
from dledger_py.remoting.wire.frame import Frame, Framer, encode_request
from dledger_py.remoting.wire.message import pack_host
from dledger_py.remoting.wire.schema import Request, decode, encode, reply_type
from dledger_py.runtime.host import RealHost
from dledger_py.storage import RealFiles
from dledger_py.storage.files import Usage

STORE_HOST = pack_host("10.0.0.1", 10911)
CLUSTER, BROKER = "DefaultCluster", "broker-a"


@define(eq=False)
class Connection:
    """A fake client connection that records everything the broker sends on it."""

    id: int
    remote: tuple[str, int] = ("10.0.0.9", 54321)
    local: tuple[str, int] = ("10.0.0.1", 10911)
    closed: bool = False
    attributes: dict[str, Any] = field(factory=dict)
    answers: list[Frame] = field(factory=list)
    told: list[Request[Any]] = field(factory=list)
    told_bodies: list[bytes] = field(factory=list)
    awaited: dict[int, Callable[[Frame | None], None]] = field(factory=dict)
    credentials: Credentials | None = None
    authenticated: bool = False
    completed: int = 0
    throttled: int = 0
    completed_bytes: int = 0
    _on_close: list[Callable[[], None]] = field(factory=list)

    @property
    def packed_remote(self) -> bytes:
        return pack_host(*self.remote)

    def respond(self, request_size: int, head: bytes, body: bytes) -> None:
        if self.closed:
            return
        self.completed += 1
        self.completed_bytes += request_size
        if head:
            self.answers += Framer().feed(head + body)

    def respond_all(self, requests: int, request_bytes: int, answers: bytes) -> None:
        if self.closed:
            return
        self.answers += Framer().feed(answers)
        self.completed += requests
        self.completed_bytes += request_bytes

    def request(self, request: Request[Any], body: bytes = b"", *, on_reply: Any = None) -> int:
        self.told.append(request)
        self.told_bodies.append(body)
        if on_reply is not None:
            self.awaited[len(self.told)] = on_reply
        return len(self.told)

    def mark_throttled(self, requests: int) -> None:
        self.throttled += requests

    def probe_peer(self) -> None:
        pass

    def watch_peer(self) -> None:
        self.attributes["watched"] = True

    def mark_authenticated(self, user: str) -> None:
        self.authenticated = True

    def forget(self, number: int) -> None:
        self.awaited.pop(number, None)

    def reply_to_last(
        self, code: int = 0, body: bytes = b"", remark: str | None = None, **fields: str
    ) -> None:
        """Respond to the most recent request from the broker."""
        on_reply = self.awaited.pop(len(self.told))
        on_reply(Frame(code=code, flag=1, body=body, remark=remark, fields=fields))

    def on_close(self, callback: Callable[[], None]) -> None:
        self._on_close.append(callback)

    def close(self) -> None:
        self.closed = True
        for on_reply in self.awaited.values():
            on_reply(None)
        for callback in self._on_close:
            callback()


class Entry(Struct):
    position: int
    payload: bytes


@define(eq=False)
class FakeLedger:
    """A ledger that queues proposals until `complete` applies them or `refuse` fails them."""

    machine: ReplicatedState
    perform: Callable[[Entry, Applied], None]
    set_electable: Callable[[bool], None]
    members: Members
    config: LedgerConfig
    view: RoleView = RoleView(role="leader", term=7, leader="n0", ready=True)
    proposed: list[tuple[bytes, Callable[[Any], None]]] = field(factory=list)
    barriers: list[Callable[[Any], None]] = field(factory=list)
    round_sizes: list[int] = field(factory=list)
    entries: int = 0
    data: bytearray = field(factory=bytearray)
    cached: bool = True
    current: bool = True
    commit: Any = None

    sites = SimpleNamespace(is_fenced=False)
    requires_proof = False
    first_index = 1
    first_position = committed_position = 0

    @property
    def log(self) -> FakeLedger:
        return self

    @property
    def end_position(self) -> int:
        return len(self.data)

    def read(self, first_index: int, max_bytes: int) -> tuple[Any, ...]:
        raise LookupError(first_index)

    @property
    def state_version(self) -> int:
        return self.entries

    @property
    def has_pending_proposals(self) -> bool:
        return bool(self.proposed)

    def statistics(self) -> None:
        """Return None, like a ledger that has not started yet."""

    def serve_channel(self, channel: str, serve: Any) -> None:
        """Do nothing, because no other member connects."""

    def track_losses(self) -> None:
        """Do nothing, because the log is in memory."""

    def apply_in_groups(self, *, unless: Any) -> None:
        pass

    def apply_postponed(self) -> None:
        pass

    def guard_membership(self, guard: Any) -> None:
        """Do nothing, because the members never change."""

    def guard_standby(self, guard: Any) -> None:
        """Do nothing, because there is only one site."""

    def on_members_change(self, callback: Callable[[], None]) -> None:
        """Do nothing, because the members never change."""

    def on_role_change(self, callback: Callable[[RoleView], None]) -> None:
        """Do nothing, because the role never changes."""

    def after_turn(self, callback: Callable[[], None]) -> None:
        """Do nothing, because tests end each event-loop iteration explicitly."""

    async def wait_replayed(self) -> None:
        """Return immediately, because there is nothing to replay."""

    def propose(self, payload: bytes, complete: Callable[[Any], None]) -> None:
        self.proposed.append((payload, complete))

    def propose_all(self, proposals: list[tuple[bytes, Callable[[Any], None]]]) -> None:
        self.proposed += proposals
        self.round_sizes.append(len(proposals))

    def read_barrier_nowait(self, complete: Callable[[Any], None]) -> None:
        self.barriers.append(complete)

    def complete(self) -> None:
        while self.proposed or self.barriers:
            proposed, self.proposed = self.proposed, []
            for payload, complete in proposed:
                complete(self.apply(payload))
            barriers, self.barriers = self.barriers, []
            for complete in barriers:
                complete(None)

    def apply(self, payload: bytes) -> Any:
        self.entries += 1
        self.data += bytes(40)
        position = len(self.data)
        self.data += payload
        entry = Entry(position, payload)
        applied = self.machine.apply(entry)
        if applied.effects:
            self.perform(entry, applied)
        return applied.reply

    def refuse(self, error: LedgerError) -> None:
        waiting = [complete for _payload, complete in self.proposed] + self.barriers
        self.proposed, self.barriers = [], []
        for complete in waiting:
            complete(error)

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        if nowait and not self.cached:
            raise BlockingIOError
        if position + length > len(self.data):
            raise LookupError(position)
        return self.data[position : position + length]

    def read_verified(self, ranges, *, nowait: bool = False):
        return bytearray().join(self.read_bytes(*part, nowait=nowait) for part in ranges)


class Clock(RealHost):
    """The real host, except that its clocks are controlled by the harness."""

    def __init__(self, harness: BrokerHarness) -> None:
        super().__init__()
        self.now_ns = self.uptime_ns = lambda: harness.now_ms * 1_000_000
        self.monotonic_ns = lambda: harness.ticks_ms * 1_000_000


@define(eq=False)
class Disk(RealFiles):
    """The real file system, except that the test sets the amount of free space."""

    available_bytes: Callable[[], int]

    def free_bytes(self, directory: str) -> int:
        return self.available_bytes()

    def usage(self, directory: str) -> Usage:
        return Usage(0)


@define(eq=False)
class FakeLeadership:
    """A fake that reports whether this member is the leader and records forwarded requests."""

    leads: bool = True
    relayed: list[Frame] = field(factory=list)
    others: dict[str, Frame | None] = field(factory=dict)
    """The response that each of the other members returns, keyed by member name."""
    asked: list[str] = field(factory=list)
    on_handover: Any = None
    in_flight: int = 0
    on_forwarding_ended: Any = None

    async def relay_to_member(
        self, member: str, context: RequestContext, timeout_s: float
    ) -> Frame | None:
        self.asked.append(member)
        return self.others[member]

    def serve_waiting(self) -> None:
        """Do nothing, because this fake never queues writes."""

    def relay_sends(self, *_arguments: object) -> tuple[int, int]:
        return 0, 0

    def relay(self, context: RequestContext, **_options: bool) -> DeferredResponse[Any]:
        self.relayed.append(context.frame)
        return context.deferred()


@define(eq=False)
class Members:
    """The broker group, which consists of this member and those listed in `FakeLeadership`."""

    leadership: FakeLeadership
    own_site: str = "main"
    details: dict[str, Any] = field(factory=dict)
    moves: dict[str, str] = field(factory=dict)

    @property
    def names(self) -> tuple[str, ...]:
        return ("n0", *self.leadership.others)

    @property
    def voters(self) -> tuple[str, ...]:
        return self.names

    def directory_id_of(self, node: str) -> int:
        return 0

    def site_of(self, node: str) -> str:
        return self.own_site

    def contact_of(self, node: str) -> str | None:
        return None


@define(eq=False)
class FakeColdReads:
    """Queues cold reads until the test runs them or fails them."""

    jobs: list[tuple[Any, Any, Any]] = field(factory=list)
    owners: list[str] = field(factory=list)
    """The owner of every read so far."""

    read = ColdReads.read

    def submit(
        self, read: Any, found: Any, failed: Any, owner: str = BROKER_OWNER, chunk_id: Any = None
    ) -> None:
        self.jobs.append((read, found, failed))
        self.owners.append(owner)

    async def wait_for(self, read: Any, owner: str = BROKER_OWNER, chunk_id: Any = None) -> Any:
        self.owners.append(owner)
        await trio.lowlevel.checkpoint()
        return read()

    def run(self) -> None:
        jobs, self.jobs = self.jobs, []
        for read, found, _failed in jobs:
            found(read())

    def fail(self, error: Exception) -> None:
        jobs, self.jobs = self.jobs, []
        for _read, _found, failed in jobs:
            failed(error)


@define(eq=False, slots=False)
class BrokerHarness:
    """A broker under test, together with a client that sends requests to it."""

    folder: Path
    auto_create: bool = True
    max_message_bytes: int = 4 * 1024 * 1024
    server_side_reset: bool = True
    checks_types: bool = False
    mixed: bool = False
    access: AccessSettings = field(factory=AccessSettings)
    deduplication_messages: int = 0
    flush_policy: str = "sync"
    now_ms: int = 1_700_000_000_000
    ticks_ms: int = 0
    machine: ReplicatedState = field(factory=ReplicatedState)
    leadership: FakeLeadership = field(factory=FakeLeadership)
    cold_reads: FakeColdReads = field(factory=FakeColdReads)
    free_bytes: int = 1000
    electable: list[bool] = field(factory=list)
    _connections: int = 0
    _opaque: int = 0

    def __attrs_post_init__(self) -> None:
        self.deduplication_cache = DeduplicationCache(self.deduplication_messages)
        self.deduplication_cache.start()
        config = self._config()
        self.ledger = ledger = FakeLedger(
            self.machine,
            lambda entry, applied: self.broker.effects.perform(entry, applied),
            self.electable.append,
            Members(self.leadership),
            config.ledger_config(),
        )
        self.context = context = self._context(config)
        self.queues = context.queues
        context.clock.synchronise([context.clock.read_wall()], voters=1)
        self.broker = broker = Broker(config, context=context)
        self.routes = context.routes
        self.polls, self.held_pops = context.long_polls, context.held_pops
        self.batch, self.pop_batch = context.put_batch, context.pop_batch
        self.commits, self.halves = context.offset_commits, context.half_messages
        self.table, self.rates, self.disk = context.client_table, context.rates, context.disk
        self.deliveries, self.redelivery = (
            broker.parts.deliveries.current,
            broker.parts.redelivery.current,
        )
        self.pop_owners = broker.parts.pop_owners
        self.heartbeats, self.pop_owners = broker.parts.heartbeats, broker.parts.pop_owners
        self.pop_queues = broker.parts.pop_queues
        self.sending: Any = self.handler_of(SendMessage)
        self.calls: ClientCalls = self.handler_of(SendReplyMessage).calls
        self.sending.encoder.new_unique_id = lambda: (
            "0A000001FFFF"
        )  # This makes the responses of two brokers identical.
        self.fast_sends: Any = self.routes.bulk
        ledger.apply(
            encode_command(
                Initialise(
                    stamped_ms=self.now_ms,
                    topics=standard_topics(CLUSTER, BROKER, auto_create=self.auto_create),
                    groups=standard_groups(),
                )
            )
        )
        level = RaiseFeatureLevel(stamped_ms=self.now_ms, level=HIGHEST)
        ledger.apply(encode_command(level))
        create_standard_tables(self.context)
        ledger.complete()
        self.client = self.connect()

    def _config(self) -> BrokerConfig:
        return BrokerConfig(
            cluster_name=CLUSTER,
            broker_name=BROKER,
            listen="10.0.0.1:10911",
            namesrv=(),
            data_dir=self.folder,
            auto_create_topics=self.auto_create,
            max_message_bytes=self.max_message_bytes,
            server_side_reset=self.server_side_reset,
            check_message_types=self.checks_types,
            mixed_topics=self.mixed,
            deduplication_messages=self.deduplication_messages,
            disk_floor_bytes=100,
            flush=self.flush_policy,
            access=self.access,
        )

    def _context(self, config: BrokerConfig) -> BrokerContext:
        """Build a broker context in which all I/O is faked."""
        files = Disk(lambda: self.free_bytes)
        environment = Environment(host=Clock(self), files=files)
        fakes: dict[str, Any] = {
            "make_ledger": lambda _machine: self.ledger,
            "leadership": self.leadership,
            "cold_reads": self.cold_reads,
        }
        return BrokerContext(
            LiveSettings(
                start=config, files=files, host=environment.host, recorded=self.machine.settings
            ),
            environment,
            store_host=STORE_HOST,
            state=self.machine,
            queue_files=QueueFiles(self.folder / "consumequeue"),
            deduplication_cache=self.deduplication_cache if self.deduplication_messages else None,
            **fakes,
        )

    def handler_of(self, request: type[Request[Any]]) -> Any:
        """Return the handler object for a request type."""
        method: Any = self.routes.by_code[request.code].method
        return method.__self__

    def change_settings(self, **changes: Any) -> None:
        """Change settings at run time, as an operator would."""
        settings = self.context.settings
        settings.start = settings.config = evolve(settings.config, **changes)

    # --- sending requests -------------------------------------------------------------------------

    def connect(self) -> Connection:
        self._connections += 1
        return Connection(self._connections)

    def put(
        self,
        request: Request[Any],
        body: bytes = b"",
        *,
        by: Connection | None = None,
        code: int | None = None,
        one_way: bool = False,
        version: int = OUR_VERSION,
        language: str = "JAVA",
        fields: dict[str, str] | None = None,
    ) -> Any:
        """Dispatch a request to its handler without ending the event-loop iteration."""
        self._opaque += 1
        wire = encode(request, code) | (fields or {})
        if credentials := (by or self.client).credentials:
            wire = credentials.signed(wire, body)
        data = encode_request(code or request.code, self._opaque, wire, body, one_way=one_way)
        frame = Framer().feed(data)[0]
        frame.version = version
        frame.language = language
        return self.routes.respond(by or self.client, frame)

    def end_iteration(self) -> None:
        """End the event-loop iteration, then commit and apply its proposals."""
        self.context.proposer.propose_queued()
        self.halves.propose()
        self.batch.propose()
        if self.commits.waiting:
            self.commits.propose()
        self.ledger.complete()

    def ask(self, request: Request[Any], body: bytes = b"", **how: Any) -> Frame | None:
        """Send a request and end the iteration. Return the response, or None if it is pending."""
        connection = how.get("by") or self.client
        waiting = self.put(request, body, **how)
        assert waiting is None, "an async handler: use ask_async"
        opaque = self._opaque
        self.end_iteration()
        answers = [answer for answer in connection.answers if answer.opaque == opaque]
        assert len(answers) <= 1
        return answers[0] if answers else None

    async def ask_async(
        self, request: Request[Any], body: bytes = b"", **how: Any
    ) -> Response[Any]:
        """Send a request whose handler may wait for the disk or for another client."""
        answer: Response[Any] = await self.put(request, body, **how)
        return answer

    # --- setup helpers ----------------------------------------------------------------------------

    def beat(
        self,
        group: str,
        topic: str,
        expression: str = "*",
        *,
        client_id: str = "c1",
        by: Connection | None = None,
        version: int = 1,
        model: MessageModel = MessageModel.CLUSTERING,
        expression_type: str = "TAG",
        **how: Any,
    ) -> Frame | None:
        subscription = SubscriptionData(
            topic=topic,
            sub_string=expression,
            sub_version=version,
            expression_type=expression_type,
        )
        data = ConsumerData(
            group_name=group, message_model=model, subscription_data_set=(subscription,)
        )
        body = encode_heartbeat(HeartbeatData(client_id=client_id, consumer_data_set=(data,)))
        return self.ask(Heartbeat(), body, by=by, **how)

    def produce(self, group: str, *, client_id: str = "c1", by: Connection | None = None) -> None:
        """Send a producer heartbeat."""
        data = HeartbeatData(
            client_id=client_id, producer_data_set=(ProducerData(group_name=group),)
        )
        self.ask(Heartbeat(), encode_heartbeat(data), by=by)


def header(request: type[Request[Any]], frame: Frame | None) -> Any:
    """Decode the header of the response to a request."""
    assert frame is not None, "there is no response"
    kind = reply_type(request)
    assert kind is not None
    return decode(kind, frame.fields)
