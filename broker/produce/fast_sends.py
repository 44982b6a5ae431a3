"""The fast path for sends, which avoids creating an object per message.

The compiled code reads sends and batches directly from the received bytes. It accepts those that go
to an existing topic and have a unique id, and `SendHandler` handles all others. If a message has
special properties, such as a delay or a transaction, the compiled code asks `MessageEncoder.place`
where to store it. The rules for these properties therefore have only one implementation.

A member that is not the leader passes the received bytes to `Forwarder.relay_sends` instead.

Invariants:

- The fast path stores the same bytes and sends the same response as `SendHandler.send` would.
- Falling back to `SendHandler` has no side effects, because all checks are performed before
  anything is stored.
- Potential duplicates are always left to `SendHandler`, because they must be compared with the log.
- The fast path runs before the access-control guard. When access control is enabled, it accepts
  only sends with a valid signature from a user who may publish. It does not cache the guard's
  decisions between calls.
- Quotas are applied by `FastQuotas`, which is consulted only if a quota may be involved.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import ClassVar, Final, NamedTuple, cast

from attrs import define, field

from dledger_py import native
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.leadership import Leadership
from dledger_py.broker.produce.duplicate_lookup import DuplicateLookup
from dledger_py.broker.produce.message_encoding import (
    REGION,
    UNSUPPORTED_PROPERTIES,
    MessageEncoder,
)
from dledger_py.broker.produce.message_types import (
    FIFO,
    NORMAL,
    checks_types,
    is_compacted,
    topic_type,
)
from dledger_py.broker.produce.put_batch import FastSend, PutBatch
from dledger_py.broker.produce.routing import ROUTING_PROPERTIES
from dledger_py.broker.produce.topic_checks import rejected_put_error
from dledger_py.broker.proposing.pacing import LARGE_ROUND_BYTES
from dledger_py.broker.quotas.budgets import Budget, longest_wait
from dledger_py.broker.quotas.sends import RejectedSend, must_reject
from dledger_py.broker.quotas.throttles import Throttles
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state import names
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.quotas import quota_in
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.broker.statistics.rates import Rates
from dledger_py.broker.store.disk_monitor import DiskMonitor
from dledger_py.remoting.commands.send import send_response_template, with_recall_handle
from dledger_py.remoting.router import Refused, ResponseWriter, refusal, render_head
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import JSON, Frame, head_parts, head_renderer
from dledger_py.remoting.wire.message import TOPIC_SIZE_V1_MAX

_SPECIAL_WORDS: Final = (
    props.DELAY,
    "TIMER_",
    props.TRANSACTION_PREPARED,
    props.MSG_REGION,
    props.POP_CK,
    props.START_DELIVER_TIME,
    *ROUTING_PROPERTIES,
    *(key for key in UNSUPPORTED_PROPERTIES if not key.startswith("TIMER_")),
)
"""If any of these strings appears in a message's properties, the Python code must interpret them.
A batch with such a message is left to `SendHandler`.
"""

_TYPE_BITS: Final = {NORMAL: 1, FIFO: 2}
"""The types that a message without special properties can have. `native/sends.c` has the same bits.
"""

_PART_BYTES: Final = LARGE_ROUND_BYTES * 5 // 4  # A request is usually larger than its record.

_EMPTY_CACHE_FILTER: Final = (bytearray(1), 0)
_TOPICS_MAX: Final = 10_000  # The topic cache is cleared when it reaches this size.

_NativePlacement = tuple[str, int, int, bytes, int, str, Callable[[], None] | None]
"""The topic, queue id, tag code and properties to store; the queue id and the unique id for the
response; and a function to call once the message is in the put batch.
"""


Gate = Callable[[int, int], bool] | list[RejectedSend] | None
"""None if no quota applies, or a list to which the rejected sends are appended. Otherwise, it is a
function that is called with the messages and bytes of each send, and charges them if it admits it.
"""


RenderedResponses = tuple[list[tuple[ResponseWriter, int, int, bytes]], list[tuple[str, int, int]]]
"""The responses to write and the statistics to record, as two lists:

- (connection, number of requests, total request size, encoded responses) for each run of
  consecutive sends from one connection.
- (topic, number of messages, total body size) for each run of consecutive messages in one topic.
"""


class _FastTopic(NamedTuple):
    """The topic data that the fast path needs. Valid until `config` is replaced."""

    config: TopicConfig
    name: str
    queues: int
    accepted_types: int
    """The sum of the `_TYPE_BITS` of the types that the topic accepts."""
    hash: int | None
    """The topic's contribution to message identities (see `message_identity`), or None if the topic
    is not deduplicated.
    """
    has_quota: bool


@define(eq=False)
class FastQuotas:
    """Provides the gates for the compiled code, and responds to the sends that they reject.

    The compiled code asks for a *gate* once for each run of sends with the same topic and user. It
    stores the sends that the gate admits. If the quota is so far in debt that they must be
    rejected, it only collects their request ids, which makes a rejection much cheaper than storing
    the message. A send that must wait for its quota is left to `SendHandler`.

    See also: `quotas.sends` is the reference, which makes the same decisions for one send at a
    time.
    """

    _quotas: Throttles
    rejected: list[tuple[Budget, list[RejectedSend]]] = field(factory=list, init=False)
    """The runs of sends for which `respond_to_rejected` must be called."""

    def gate_for(self, connection: ResponseWriter, topic: str, user: str) -> Gate:
        """Return the gate for a run of sends. The user's signature has been verified."""
        budgets = self._quotas.budgets.for_send(topic, user)
        wait_ms, slowest = longest_wait(budgets)
        if slowest is not None and must_reject(wait_ms, connection):
            sends: list[RejectedSend] = []
            self.rejected.append((slowest, sends))
            return sends
        if (topic, user) in self._quotas.sends.held:
            return _decline
        return partial(_admit, budgets) if budgets else None

    def respond_to_rejected(self, connection: ResponseWriter) -> None:
        for budget, sends in self.rejected:
            if sends:  # Forwarded sends are left to `SendHandler`.
                self._quotas.sends.reject(connection, budget, sends, JSON)
                connection.mark_throttled(len(sends))
        self.rejected.clear()


def _admit(budgets: Sequence[Budget], messages: int, size_bytes: int) -> bool:
    for budget in budgets:
        if budget.wait_ms():
            return False
    for budget in budgets:
        budget.charge(messages, size_bytes)
    return True


def _decline(_messages: int, _size_bytes: int) -> bool:
    return False


class _Rules(NamedTuple):
    """The settings that the compiled code needs to check a send and encode its record."""

    store_host: bytes
    added_properties: bytes
    body_bytes_max: int
    special_words: tuple[bytes, ...]
    topics: dict[str, _FastTopic]
    configs: dict[str, TopicConfig]
    add_topic: Callable[[str], _FastTopic | None]
    place: Callable[..., _NativePlacement | None]
    is_cached: Callable[[int], bool]
    member_secrets: tuple[bytes, ...]
    gate_for: Callable[[ResponseWriter, str, str], Gate]
    send_type: type[FastSend] = FastSend


@define(eq=False)
class FastSends:
    """Handles common sends before they reach `SendHandler`."""

    bulk_codes: ClassVar = frozenset(
        {RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE}
    )

    broker: BrokerContext
    duplicates: DuplicateLookup | None
    encoder: MessageEncoder
    _topics: dict[str, _FastTopic] = field(factory=dict, init=False)
    _rules: _Rules = field(init=False)
    _count_half: Callable[[], None] = field(init=False)
    _quotas: FastQuotas = field(init=False)

    # These parts of the broker context are cached to avoid attribute lookups for each message.
    _settings: LiveSettings = field(init=False)
    _config: BrokerConfig = field(init=False)
    _is_closed: bool = field(init=False)
    _stage: int = field(init=False)
    _paused: frozenset[str] = field(init=False)
    _topic_configs: Topics = field(init=False)
    _batch: PutBatch = field(init=False)
    _disk: DiskMonitor = field(init=False)
    _leadership: Leadership = field(init=False)
    _now_ms: Callable[[], int] = field(init=False)

    def __attrs_post_init__(self) -> None:
        broker = self.broker
        self._settings = broker.settings
        self._quotas = FastQuotas(broker.quotas)
        self._topic_configs, self._batch = broker.state.topics, broker.put_batch
        self._disk, self._leadership = broker.disk, broker.leadership
        self._now_ms = broker.now_ms
        self._reload_settings()
        if broker.key_file is not None:
            broker.key_file.on_change(lambda _keys: self._reload_settings())
        count_halves = broker.half_messages.count_unstored
        self._count_half = partial(count_halves, 1)
        self._batch.fast_responder = FastResponses(broker.rates, broker.store_host, count_halves)

    def _reload_settings(self) -> None:
        self._config = self._settings.config
        closure = self.broker.state.closure
        self._is_closed, self._stage = closure.is_closed, closure.stage
        self._paused = self.broker.state.resizes.paused
        self._topics.clear()
        cache = self.duplicates.cache if self.duplicates else frozenset[int]()
        self._rules = _Rules(
            store_host=self.broker.store_host,
            added_properties=self.encoder.added_properties.encode(),
            body_bytes_max=self._config.max_message_bytes,
            special_words=tuple(word.encode() for word in _SPECIAL_WORDS),
            topics=self._topics,
            configs=self._topic_configs.by_name,
            add_topic=self._add_topic,
            place=self._place,
            is_cached=cache.__contains__,
            member_secrets=keys.forwarding_secrets if (keys := self.broker.dialer.keys) else (),
            gate_for=self._quotas.gate_for,
        )

    def try_handle_bulk(
        self,
        connection: ResponseWriter,
        received: memoryview,
        requests_max: int,
        is_part: bool = False,
    ) -> tuple[int, int]:
        """Handle as many of the received sends as possible. See `router.BulkHandler`."""
        compiled, born_host, batch = native.compiled, connection.packed_remote, self._batch
        broker = self.broker
        publisher_secret = broker.guard.publisher_secret if broker.guard.checks else None
        if not self._leadership.leads:
            return self._leadership.relay_sends(
                connection, received, requests_max, publisher_secret, self._is_repeatable
            )
        if not compiled or len(born_host) != 8 or self._disk.refuses_sends:
            return 0, 0
        if len(received) > _PART_BYTES and not is_part and broker.proposer.pacer.waits_for_disks:
            return self._handle_in_parts(connection, received, requests_max)
        state = broker.state
        if (
            self._settings.config is not self._config
            or state.archive.is_over_limit  # `_add_topic` must check every topic.
            or state.closure.is_closed is not self._is_closed
            or state.closure.stage != self._stage
            or state.resizes.paused is not self._paused
            or self._topic_configs.by_name is not self._rules.configs  # A snapshot replaces it.
        ):
            self._reload_settings()
        cache_filter = self.duplicates.cache.filter() if self.duplicates else _EMPTY_CACHE_FILTER
        requests, bytes_read, record_bytes = compiled.read_sends(
            received,
            connection,
            born_host,
            self._now_ms(),
            requests_max,
            self._rules,
            batch.native_view(),
            cache_filter,
            publisher_secret,
            bool(state.user_quotas.by_user or broker.quotas.sends.held),
        )
        batch.record_bytes += record_bytes
        if self._quotas.rejected:
            self._quotas.respond_to_rejected(connection)
        return requests, bytes_read

    def _handle_in_parts(
        self, connection: ResponseWriter, received: memoryview, requests_max: int
    ) -> tuple[int, int]:
        """Handle a large read, and let the first parts start their rounds without the rest."""
        requests = used_bytes = 0
        while rest := received[used_bytes:]:
            part = rest[: max(_PART_BYTES, 4 + int.from_bytes(rest[:4]))]  # At least one frame.
            count, size = self.try_handle_bulk(connection, part, requests_max - requests, True)
            if not count:
                break
            requests, used_bytes = requests + count, used_bytes + size
            if self._batch.record_bytes >= LARGE_ROUND_BYTES:
                self.broker.proposer.propose_batches()
        return requests, used_bytes

    def _is_repeatable(self, frame: Frame) -> bool:
        request = self.broker.routes.by_code[frame.code].decode(frame.fields)
        return self.duplicates is not None and self.duplicates.covers(request)

    def _place(
        self,
        topic: TopicConfig,
        queue_id: int,
        text: str,
        sys_flag: int,
        reconsume_times: int,
        now_ms: int,
    ) -> _NativePlacement | None:
        """Decide how to store a message with special properties, without any side effects.

        Return None if the message must be left to `SendHandler`.
        """
        # A forwarded message is exempt from deduplication, and leaves its earlier transaction.
        if props.MSG_REGION in text or props.TRANSACTION_ID in text:
            return None
        try:
            # The body matters only if the properties are far larger than the compiled code accepts.
            placement = self.encoder.place(
                topic, queue_id, text, b"", sys_flag, reconsume_times, now_ms
            )
        except Refused:
            return None
        if placement.is_lite:
            return None
        unique_id, handle = placement.unique_id, placement.recall_handle
        return (
            placement.topic,
            placement.queue_id,
            placement.code,
            placement.properties,
            placement.destination_queue_id,
            unique_id if handle is None else with_recall_handle(unique_id, handle),
            self._count_half if placement.topic == names.HALF_TOPIC else None,
        )

    def _add_topic(self, name: str) -> _FastTopic | None:
        """Cache and return the topic's data. Return None if `SendHandler` must handle its sends."""
        config = self._topic_configs.get(name)
        if config is None:
            return None
        name = config.name
        if (
            not config.writable
            or self.broker.state.closure.rejects(config)
            or name in self.broker.state.resizes.paused
            or config.filter_type != "SINGLE_TAG"
            or not names.producers_may_send(name)
            or is_compacted(config)
            or self.broker.state.archive.exceeds_share(name)
            or names.is_retry_topic(name)
            or names.is_dead_letter_topic(name)
            or len(name.encode()) > TOPIC_SIZE_V1_MAX
            or len(self.broker.store_host) != 8
        ):
            return None
        if len(self._topics) >= _TOPICS_MAX:
            self._topics.clear()
        is_checked = self.duplicates is not None and self.duplicates.is_checked(name)
        accepted_types = sum(_TYPE_BITS.values())
        if checks_types(self._config, config):
            accepted_types = _TYPE_BITS.get(topic_type(config), 0)
        topic_hash = hash(name) if is_checked else None
        has_quota = quota_in(config.attributes) is not None
        topic = _FastTopic(config, name, config.queues, accepted_types, topic_hash, has_quota)
        self._topics[name] = topic
        return topic


class FastResponses:
    """Encodes the responses to a whole log entry's sends, with one write to each connection."""

    def __init__(
        self, rates: Rates, store_host: bytes, count_halves: Callable[[int], None]
    ) -> None:
        """`count_halves` adjusts the number of half messages that are being stored."""
        self._rates = rates
        self._count_halves = count_halves
        self._id_separator = f",{store_host.hex().upper()}"
        fields = send_response_template(REGION, True, store_host)
        self._render_success = head_renderer(fields)
        self._template = head_parts(fields)

    def stored(self, sends: Sequence[FastSend], replies: Sequence[MessageReply]) -> None:
        """Respond to the sends with the offsets and ids of their messages."""
        compiled = native.compiled
        native_result = (
            compiled.render_answers(sends, replies, self._template) if compiled else None
        )
        by_connection, by_topic = native_result or self._render(sends, replies)
        for connection, requests, request_bytes, responses in by_connection:
            connection.respond_all(requests, request_bytes, responses)
        put, put_bytes = self._rates.put, self._rates.put_bytes
        for topic, messages, body_bytes in by_topic:
            put.total += messages
            put_bytes.total += body_bytes
            if topic == HALF_TOPIC:
                self._count_halves(-messages)
        self._rates.stored_all(by_topic)

    def failed(self, sends: Sequence[FastSend], error: Exception) -> None:
        """Respond to all the sends with an error."""
        response = refusal(error)
        for send in sends:
            self._count_refused(send)
            head = render_head(response, send.opaque, JSON)
            send.connection.respond_all(1, send.request_bytes, head)

    def _count_refused(self, send: FastSend) -> None:
        self._rates.put_refused.total += send.messages
        if send.stored_topic == HALF_TOPIC:
            self._count_halves(-send.messages)

    def _render(
        self, sends: Sequence[FastSend], replies: Sequence[MessageReply]
    ) -> RenderedResponses:
        by_connection = []
        by_topic: list[tuple[str, int, int]] = []
        for connection, run in groupby(sends, attrgetter("connection")):
            heads, request_bytes = [], 0
            for send in run:
                request_bytes += send.request_bytes
                reply = replies[send.first_message]
                if isinstance(reply, Reason):
                    error = rejected_put_error(reply, send.topic, send.queue_id)
                    heads.append(render_head(refusal(error), send.opaque, JSON))
                    self._count_refused(send)
                    continue
                # A batch is stored in one queue, either completely or not at all.
                stored = cast(
                    "Sequence[tuple[int, int]]",
                    replies[send.first_message : send.first_message + send.messages],
                )
                ids = self._id_separator.join([f"{position:016X}" for _offset, position in stored])
                heads.append(
                    self._render_success(ids, send.queue_id, reply[0], send.unique_id, send.opaque)
                )
                topic, messages, body_bytes = send.stored_topic, send.messages, send.body_bytes
                if by_topic and (last := by_topic[-1])[0] is topic:
                    by_topic[-1] = (topic, last[1] + messages, last[2] + body_bytes)
                else:
                    by_topic.append((topic, messages, body_bytes))
            by_connection.append((connection, len(heads), request_bytes, b"".join(heads)))
        return by_connection, by_topic
