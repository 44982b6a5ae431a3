"""The fast path for sends, which avoids creating an object per message.

A busy broker spends two thirds of its time in this code. Nearly all sends have the same form: a
single message with short field names (code 310), sent to an existing topic, with a unique id and
possibly a tag. The fast path handles exactly these sends, and `SendHandler` handles all others. The
rules of `SendHandler` apply to both paths.

`try_handle_bulk` runs compiled code. It accepts most of the sends that `try_handle` accepts, as
well as batches and requests with long field names (code 10, which the Go client uses).

Invariants:

- The fast path stores the same bytes and sends the same response as `SendHandler.send` would.
- Falling back to `SendHandler` has no side effects, because all checks are performed before
  anything is stored.
- Potential duplicates are always left to `SendHandler`, because they must be compared with the log.
- The fast path runs before the access-control guard. When access control is enabled, it accepts
  only sends with a valid signature from a user who may publish. It does not cache the guard's
  decisions between calls.
"""

from collections.abc import Callable, Container
from typing import ClassVar, Final, NamedTuple

from attrs import define, field
from zlib_ng.zlib_ng import crc32

from dledger_py import native
from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.leadership import Leadership
from dledger_py.broker.produce.duplicate_lookup import DuplicateLookup
from dledger_py.broker.produce.fast_responses import FastResponses
from dledger_py.broker.produce.message_encoding import encode_broker_properties
from dledger_py.broker.produce.message_types import checks_types
from dledger_py.broker.produce.put_batch import PutBatch
from dledger_py.broker.produce.routing import ROUTING_PROPERTIES
from dledger_py.broker.produce.unsupported_properties import UNSUPPORTED_PROPERTIES
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import LiveSettings
from dledger_py.broker.state import names
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.broker.store.disk_monitor import DiskMonitor
from dledger_py.remoting.router import ResponseWriter, fast_path
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import JSON, Frame
from dledger_py.remoting.wire.message import (
    BODY_CRC_MASK,
    TOPIC_SIZE_V1_MAX,
    encode_plain_record,
    tags_code,
)
from dledger_py.remoting.wire.signatures import hmac_states

_SLOW_PATH_MARKERS: Final = (
    props.DELAY,
    "TIMER_",
    props.TRANSACTION_PREPARED,
    props.MSG_REGION,
    props.POP_CK,
    props.START_DELIVER_TIME,
    *ROUTING_PROPERTIES,
    *(key for key in UNSUPPORTED_PROPERTIES if not key.startswith("TIMER_")),
)
"""A message is left to `SendHandler` if any of these strings appears in its properties."""

_SMALL_INTS: Final = {str(number): number for number in range(256)}
_EMPTY_CACHE_FILTER: Final = (bytearray(1), 0)
_TOPICS_MAX: Final = 10_000  # The topic cache is cleared when it reaches this size.
_DIGITS_MAX: Final = 18  # A number with this many digits always fits in 64 bits.

_UNIQUE_ID: Final = f"{props.UNIQ_KEY}\x01"
_TAG: Final = f"{props.TAGS}\x01"


class _FastTopic(NamedTuple):
    """The topic data that the fast path needs. Valid until `config` is replaced."""

    config: TopicConfig
    name: str
    queues: int
    stored_name: bytes
    hash: int | None
    """The topic's contribution to message identities (see `message_identity`), or None if the topic
    is not deduplicated.
    """


class _Rules(NamedTuple):
    """The settings that the compiled code needs to check a send and encode its record."""

    store_host: bytes
    added_properties: bytes
    body_bytes_max: int
    slow_path_markers: tuple[bytes, ...]
    find_topic: Callable[[str], _FastTopic | None]
    is_cached: Callable[[int], bool]
    hmac_states: Callable[[bytes], tuple[object, object]]


@define(eq=False)
class FastSends:
    """Handles common sends (code 310) before they reach `SendHandler`."""

    bulk_codes: ClassVar = frozenset(
        {RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE}
    )

    broker: BrokerContext
    duplicates: DuplicateLookup | None
    _topics: dict[str, _FastTopic] = field(factory=dict, init=False)
    _rules: _Rules = field(init=False)
    _pending: Container[int] = field(default=frozenset(), init=False)
    _is_cached: Callable[[int], bool] = field(default=frozenset[int]().__contains__, init=False)

    # These parts of the broker context are cached to avoid attribute lookups for each message.
    _settings: LiveSettings = field(init=False)
    _config: BrokerConfig = field(init=False)
    _topic_configs: Topics = field(init=False)
    _batch: PutBatch = field(init=False)
    _disk: DiskMonitor = field(init=False)
    _leadership: Leadership = field(init=False)
    _now_ms: Callable[[], int] = field(init=False)
    _store_host: bytes = field(init=False)
    _added_properties: str = field(init=False)

    def __attrs_post_init__(self) -> None:
        broker = self.broker
        self._settings = broker.settings
        self._topic_configs, self._batch = broker.state.topics, broker.put_batch
        self._disk, self._leadership = broker.disk, broker.leadership
        self._now_ms, self._store_host = broker.now_ms, broker.store_host
        self._added_properties = encode_broker_properties(broker.config.cluster_name)
        if self.duplicates is not None:
            self._pending = broker.put_batch.pending
            self._is_cached = self.duplicates.cache.__contains__
        self._reload_settings()
        broker.put_batch.set_fast_responder(FastResponses(broker.rates, broker.store_host))

    def _reload_settings(self) -> None:
        self._config = self._settings.config
        self._topics.clear()
        self._rules = _Rules(
            store_host=self._store_host,
            added_properties=self._added_properties.encode(),
            body_bytes_max=self._config.max_message_bytes,
            slow_path_markers=tuple(word.encode() for word in _SLOW_PATH_MARKERS),
            find_topic=self._find_topic,
            is_cached=self._is_cached,
            hmac_states=hmac_states,
        )

    def try_handle_bulk(
        self, connection: ResponseWriter, received: memoryview, requests_max: int
    ) -> tuple[int, int]:
        """Handle as many of the received sends as possible. See `router.BulkHandler`."""
        compiled, born_host, batch = native.compiled, connection.packed_remote, self._batch
        if (
            not compiled
            or len(born_host) != 8
            or self._disk.low_on_space
            or not self._leadership.leads
        ):
            return 0, 0
        if self._settings.config is not self._config:
            self._reload_settings()
        cache_filter = self.duplicates.cache.filter() if self.duplicates else _EMPTY_CACHE_FILTER
        guard = self.broker.guard
        requests, bytes_read, record_bytes = compiled.read_sends(
            received,
            connection,
            born_host,
            self._now_ms(),
            requests_max,
            self._rules,
            batch.native_view(),
            cache_filter,
            guard.publisher_secret if guard.checks else None,
        )
        batch.record_bytes += record_bytes
        return requests, bytes_read

    @fast_path(RequestCode.SEND_MESSAGE_V2)
    def try_handle(self, connection: ResponseWriter, frame: Frame) -> bool:
        """Store the message if the fast path can handle it.

        Otherwise, return False without any side effects.
        """
        config = self._settings.config
        if config is not self._config:
            self._reload_settings()
        fields = frame.fields
        get = fields.get
        small_int = _SMALL_INTS.get
        name = get("b", "")
        topic = self._find_topic(name)
        if topic is None:
            return False
        queue_id = small_int(get("e", ""))
        sys_flag = small_int(get("f", "0"))
        flag = small_int(get("h", "0"))
        reconsume_times = small_int(get("j", "0"))
        born_ms = get("g", "0")
        body = frame.body
        born_host = connection.packed_remote
        if (
            queue_id is None
            or queue_id >= topic.queues
            or (sys_flag != 0 and sys_flag != 1)  # plain or compressed
            or flag is None
            or reconsume_times is None
            or not (born_ms.isdecimal() and len(born_ms) <= _DIGITS_MAX)
            or "a" not in fields
            or small_int(get("d", "4")) is None
            or small_int(get("l", "0")) is None
            or get("m", "false") != "false"
            or BORN_HOST in fields
            or frame.flag
            or frame.serialization != JSON
            or len(born_host) != 8
            or not 0 < len(body) <= config.max_message_bytes
            or self._disk.low_on_space
            or not self._leadership.leads
        ):
            return False

        text = get("i", "")
        id_and_tag = _unique_id_and_tag_code(text)
        if id_and_tag is None:
            return False
        unique_id, code = id_and_tag
        if text[-1] != "\x02":
            text += "\x02"
        properties = (text + self._added_properties).encode()
        if len(properties) > props.PROPERTIES_SIZE_MAX:
            return False

        body_crc = crc32(body) & BODY_CRC_MASK
        record = encode_plain_record(
            queue_id,
            flag,
            sys_flag,
            int(born_ms),
            born_host,
            self._now_ms(),
            self._store_host,
            reconsume_times,
            body,
            body_crc,
            topic.stored_name,
            properties,
        )
        identity = 0
        if topic.hash is not None:
            identity = hash(unique_id) ^ body_crc ^ topic.hash  # See `message_identity`.
            if identity in self._pending or self._is_cached(identity):
                return False
        self._batch.add_fast(
            (name, queue_id, code, record),
            identity,
            connection,
            frame.opaque,
            frame.size,
            topic.config,
            queue_id,
            unique_id,
            len(body),
        )
        return True

    def _find_topic(self, name: str) -> _FastTopic | None:
        """Return the topic's data, or None if all its sends must be left to `SendHandler`."""
        topic, config = self._topics.get(name), self._topic_configs.by_name.get(name)
        return topic if topic is not None and topic.config is config else self._add_topic(config)

    def _add_topic(self, config: TopicConfig | None) -> _FastTopic | None:
        if config is None:
            return None
        name = config.name
        encoded_name = name.encode()
        if (
            not config.writable
            or config.filter_type != "SINGLE_TAG"
            or not names.producers_may_send(name)
            or names.is_retry_topic(name)
            or len(encoded_name) > TOPIC_SIZE_V1_MAX
            or len(self._store_host) != 8
            or checks_types(self._config, config)
        ):
            return None
        if len(self._topics) >= _TOPICS_MAX:
            self._topics.clear()
        is_checked = self.duplicates is not None and self.duplicates.is_checked(name)
        topic = _FastTopic(
            config,
            name,
            config.queues,
            bytes((len(encoded_name),)) + encoded_name,
            hash(name) if is_checked else None,
        )
        self._topics[name] = topic
        return topic


def _unique_id_and_tag_code(text: str) -> tuple[str, int] | None:
    """Extract the unique id and the tag hash from encoded properties.

    The result agrees with `properties.decode`. Return None if the message must be left to
    `SendHandler`.
    """
    for word in _SLOW_PATH_MARKERS:
        if word in text:
            return None
    start = text.rfind(_UNIQUE_ID)
    if start < 0 or (start and text[start - 1] != "\x02"):
        return None
    end = text.find("\x02", start)
    unique_id = text[start + len(_UNIQUE_ID) : end] if end >= 0 else text[start + len(_UNIQUE_ID) :]
    if not (unique_id.isalnum() and unique_id.isascii()):
        return None
    start = text.rfind(_TAG)
    if start < 0:
        return unique_id, 0
    if start and text[start - 1] != "\x02":
        return None
    end = text.find("\x02", start)
    tag = text[start + len(_TAG) : end] if end >= 0 else text[start + len(_TAG) :]
    return (unique_id, tags_code(tag)) if tag else None
