"""The proxy's cached metadata about topics, consumer groups and broker settings.

The metadata is requested with the server's credentials, so a handler must check its caller's
permissions first.
"""

import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import count
from math import inf
from typing import Final

import trio
from attrs import evolve, field, frozen

from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, DEFAULT_TOPIC_QUEUES
from dledger_py.limits import LimitRecorder
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.cache import Cache
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError, Transient
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.commands.groups import CreateGroup, GetGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routes import QueueData, TopicRoute
from dledger_py.remoting.commands.settings_text import decode_settings
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.commands.topics import GetTopic, TopicConfig
from dledger_py.remoting.commands.versions import NO_BASE
from dledger_py.remoting.wire.codes import ResponseCode

MIXED: Final = "MIXED"
STAGGER_DELAY_S: Final = 0.2  # the delay before also querying the next broker group
OTHERS_WAIT_S: Final = 1.0  # how long a silent broker group may delay the start of a client
_GROUP_TOPIC_PREFIXES: Final = ("%RETRY%", "%DLQ%")


@frozen(kw_only=True)
class BrokerSettings:
    """The broker settings that affect the proxy's behaviour."""

    body_bytes_max: int
    checks_types: bool
    creates_topics: bool
    creates_groups: bool


@frozen(kw_only=True)
class Topic:
    """A topic's queues, and its restrictions on the type and size of messages."""

    name: str
    queues: Mapping[str, QueueData]
    """The queues, keyed and sorted by broker group."""
    listed: Mapping[str, int]
    """The topic's queue list, as the number of queues in each broker group."""
    exists: bool
    """False if the topic does not exist yet and the first send will create it."""
    message_type: str
    body_bytes_max: int
    round_robin_counter: Iterator[int]
    """A counter that distributes sends over the queues in round-robin order."""
    writable: tuple[tuple[str, int], ...] = field(init=False)
    """The broker group and queue id of each writable queue."""

    key_queues: tuple[tuple[str, int], ...] = field(init=False)
    """The same for each queue in the list, including those of groups that are down or closed."""

    @key_queues.default
    def _key_queues(self) -> tuple[tuple[str, int], ...]:
        return tuple(
            (broker, queue_id) for broker, count in self.listed.items() for queue_id in range(count)
        )

    @writable.default
    def _writable(self) -> tuple[tuple[str, int], ...]:
        return tuple(
            (broker, queue_id)
            for broker, data in self.queues.items()
            if data.perm & PERM_WRITE
            for queue_id in range(data.write_queue_nums)
        )

    def readable_queues(self) -> dict[str, QueueData]:
        """Return the readable queues, keyed by broker group.

        **Raises** ProxyError if there are none.
        """
        queues = {
            broker: data
            for broker, data in self.queues.items()
            if data.perm & PERM_READ and data.read_queue_nums
        }
        if not queues:
            raise ProxyError(pb.FORBIDDEN, "no readable queue")
        return queues

    def check_type(self, actual: str) -> None:
        """Check a message type.

        **Raises** ProxyError if the topic does not accept messages of that type.
        """
        if self.message_type not in (MIXED, actual):
            raise ProxyError(
                pb.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
                f"TopicMessageType validate failed, the expected type is {self.message_type},"
                f" but actual type is {actual}",
            )


@frozen
class _Group:
    config: GroupConfig
    exists: bool


class Metadata:
    """Provides metadata from a `Cache`. The `current_*` methods query the servers first.

    All methods raise ProxyError if the metadata cannot be loaded.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        name_servers: NameServers,
        brokers: Brokers,
        reached: LimitRecorder,
    ) -> None:
        self._name_servers = name_servers
        self._brokers = brokers
        self._topics = Cache(nursery, self._load_topic, reached)
        self._groups = Cache(nursery, self._load_group, reached)
        self._settings = Cache(nursery, self._load_settings, reached)

    async def topic(self, name: str) -> Topic:
        topic = await self._topics.get(name)
        return topic if topic.exists else await self._topics.current(name)

    def cached_topic(self, name: str) -> Topic | None:
        """Like `topic`, but return None instead of blocking."""
        topic = self._topics.get_if_recent(name)
        return topic if topic is not None and topic.exists else None

    async def current_topic(self, name: str) -> Topic:
        return await self._topics.current(name)

    async def group(self, name: str, broker: str | None = None) -> GroupConfig:
        """Return a consumer group's settings, or the defaults if the group does not exist.

        If `broker` is omitted, use the first broker group that has the consumer group.
        """
        return (await self._groups.get((name, broker))).config

    async def current_group(self, name: str, broker: str | None = None) -> GroupConfig:
        return (await self._groups.current((name, broker))).config

    async def ensure_consumer_group(self, name: str, topics: Collection[str]) -> GroupConfig:
        """Return the consumer group's settings when a consumer starts.

        If the consumer group does not exist and all existing topics are FIFO topics, create it
        with ordered consumption enabled. This must happen before the consumer receives its
        settings, because a push consumer chooses between sequential and concurrent processing only
        once.
        """
        if not (await self._groups.current((name, None))).exists:
            await self._create_if_ordered(name, topics)
        return await self.group(name)

    async def group_for_pop(
        self, name: str, broker: str, topics: Collection[str]
    ) -> GroupConfig | None:
        """Like `ensure_consumer_group`, for a consumer whose settings may have named no topics.

        A pop or a heartbeat would create the consumer group without ordered consumption. The
        result is None if they must wait, because neither the group nor any of the topics exists.
        """
        group = await self._groups.get((name, broker))
        if group.exists:
            return group.config
        if not await self._existing_types(topics):
            return None
        await self._create_if_ordered(name, topics, broker)
        return await self.group(name, broker)

    async def _create_if_ordered(self, name: str, topics: Collection[str], *required: str) -> None:
        """Create the group on the broker groups that respond, which must include `required`."""
        if await self._existing_types(topics) != {"FIFO"}:
            return
        ordered = GroupConfig(group_name=name, consume_message_orderly=True)
        brokers = sorted({*await self._preferred_groups(), *required})
        configs = await _responses(brokers, partial(self._group_config, name))
        if not configs.keys() >= {*required}:
            raise Transient(f"broker {required[0]!r} did not respond in time")
        # Another consumer may have created the group on only some of the broker groups so far.
        if any(config not in (None, ordered) for config in configs.values()):
            return
        for broker, config in configs.items():
            if config is None and (await self._settings.get(broker)).creates_groups:
                sender = self._brokers.as_server()
                request, body = CreateGroup(ledger_base=NO_BASE), encode_body(ordered)
                # The request is refused if another one has created the group meanwhile.
                accept = (ResponseCode.SUCCESS, ResponseCode.ILLEGAL_OPERATION)
                await self._brokers.call(sender, broker, request, body, accept=accept)
        for broker_or_any in (*brokers, None):
            self._groups.discard((name, broker_or_any))

    async def _existing_types(self, names: Collection[str]) -> set[str]:
        """Return the message types of those topics that exist."""
        types = set()
        for name in names:
            try:
                if (topic := await self.topic(name)).exists:
                    types.add(topic.message_type)
            except ProxyError as error:
                if error.code != pb.TOPIC_NOT_FOUND:
                    raise
        return types

    async def body_bytes_max(self) -> int:
        """Return the largest message body size that any broker group accepts."""
        names = await self._preferred_groups()
        responses = await _responses(names, self._settings.get)
        return max(settings.body_bytes_max for settings in responses.values())

    async def _preferred_groups(self) -> list[str]:
        return self._prefer_groups_with_leader(await self._name_servers.group_names())

    def _prefer_groups_with_leader(self, brokers: list[str]) -> list[str]:
        """Return the broker groups that have a leader. If there are none, return all groups.

        This keeps an unavailable group from delaying the others.
        """
        return list(filter(self._brokers.has_leader, brokers)) or brokers

    async def _load_topic(self, name: str) -> Topic:
        cached_topic = self._topics.peek(name)
        queues, listed = await self._queues(name)
        # The name server may have restarted.
        if not queues and cached_topic and cached_topic.exists:
            queues, listed = cached_topic.queues, cached_topic.listed
        result = await _first_found(
            self._prefer_groups_with_leader(list(queues)), partial(self._topic_config, name)
        )
        if result:
            broker, config = result
        else:
            had_route, config = bool(queues), None
            broker, queues, listed = await self._initial_queues(name)
            # A restarted name server may have received the topic together with the template.
            if not had_route and (await self._queues(name))[0]:
                return await self._load_topic(name)
        settings = await self._settings.get(broker)
        default_type = (
            "NORMAL"
            if settings.checks_types and not name.startswith(_GROUP_TOPIC_PREFIXES)
            else MIXED
        )
        return Topic(
            name=name,
            queues=queues,
            listed=listed,
            exists=config is not None,
            message_type=config.attributes.get("message.type", default_type)
            if config
            else default_type,
            body_bytes_max=settings.body_bytes_max,
            round_robin_counter=cached_topic.round_robin_counter
            if cached_topic
            else count(random.randrange(1024)),
        )

    async def _queues(self, topic: str) -> tuple[Mapping[str, QueueData], Mapping[str, int]]:
        """Return a topic's `queues` and `listed`."""
        route = await self._name_servers.route(topic) or TopicRoute()
        queues = {data.broker_name: data for data in route.queue_datas}
        return dict(sorted(queues.items())), queue_counts(route)

    async def _initial_queues(
        self, topic: str
    ) -> tuple[str, Mapping[str, QueueData], Mapping[str, int]]:
        """Return a broker group that would create a new topic, and its `queues` and `listed`.

        Each FIFO message group must map to the same queue before and after the topic is created.
        If the template has no queue list, a topic is created only where it is sent, so all its
        queues are then in one broker group.
        """
        route = TopicRoute()
        if not topic.startswith(_GROUP_TOPIC_PREFIXES):
            route = await self._name_servers.route(DEFAULT_TOPIC) or route
        listed = {name: min(n, DEFAULT_TOPIC_QUEUES) for name, n in queue_counts(route).items()}
        queues = {
            data.broker_name: evolve(data, read_queue_nums=count, write_queue_nums=count)
            for data in sorted(route.queue_datas, key=lambda data: data.broker_name)
            if (count := listed.get(data.broker_name))
        }
        for broker in self._prefer_groups_with_leader(list(queues)):
            if (await self._settings.get(broker)).creates_topics:
                if route.queue_list:
                    return broker, queues, listed
                return broker, {broker: queues[broker]}, {broker: listed[broker]}
        raise ProxyError(
            pb.TOPIC_NOT_FOUND,
            f"CODE: 17  DESC: No topic route info in name server for the topic: {topic}",
        )

    async def _topic_config(self, name: str, broker: str) -> TopicConfig | None:
        brokers, accept = self._brokers, (0, ResponseCode.TOPIC_NOT_EXIST)
        reply = await brokers.call(brokers.as_server(), broker, GetTopic(topic=name), accept=accept)
        return None if reply.code else decode_body(TopicConfig, reply.body)

    async def _load_group(self, key: tuple[str, str | None]) -> _Group:
        name, broker = key
        brokers = [broker] if broker else await self._preferred_groups()
        result = await _first_found(brokers, partial(self._group_config, name), OTHERS_WAIT_S)
        config = result[1] if result else GroupConfig(group_name=name)
        return _Group(config, exists=result is not None)

    async def _group_config(self, name: str, broker: str) -> GroupConfig | None:
        brokers, accept = self._brokers, (0, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
        reply = await brokers.call(brokers.as_server(), broker, GetGroup(group=name), accept=accept)
        return None if reply.code else decode_body(GroupConfig, reply.body)

    async def _load_settings(self, broker: str) -> BrokerSettings:
        reply = await self._brokers.call(self._brokers.as_server(), broker, GetBrokerConfig())
        values = decode_settings(reply.body)
        return BrokerSettings(
            body_bytes_max=int(values["maxMessageSize"]),
            checks_types=values.get("enableTopicMessageTypeCheck") == "true",
            creates_topics=values.get("autoCreateTopicEnable") == "true",
            creates_groups=values.get("autoCreateSubscriptionGroup") == "true",
        )


async def _first_found[ValueT](
    brokers: list[str], find: Callable[[str], Awaitable[ValueT | None]], wait_s: float = inf
) -> tuple[str, ValueT] | None:
    """Return the first broker group that has a value, together with that value.

    The groups are queried in order, but a slow group delays the next by at most `STAGGER_DELAY_S`.
    With *wait_s*, a group that fails, or responds that much later than another, is ignored.

    **Raises** ProxyError if no value was found and a broker group failed.
    """
    results: list[tuple[str, ValueT]] = []
    errors: list[ProxyError] = []

    async def query(broker: str, done: trio.Event) -> None:
        try:
            if (value := await find(broker)) is not None:
                results.append((broker, value))
                nursery.cancel_scope.cancel()
            scope = nursery.cancel_scope
            scope.deadline = min(scope.deadline, trio.current_time() + wait_s)
        except ProxyError as error:
            errors.append(error)
        done.set()

    async with trio.open_nursery() as nursery:
        for broker in brokers:
            done = trio.Event()
            nursery.start_soon(query, broker, done)
            with trio.move_on_after(STAGGER_DELAY_S):
                await done.wait()
    if errors and not results and nursery.cancel_scope.deadline == inf:
        raise errors[0]
    return results[0] if results else None


async def _responses[ValueT](
    brokers: list[str], query: Callable[[str], Awaitable[ValueT]]
) -> dict[str, ValueT]:
    """Return the results of the broker groups that respond within `OTHERS_WAIT_S` of the first.

    **Raises** ProxyError if all the broker groups fail.
    """
    results: dict[str, ValueT] = {}
    errors: list[ProxyError] = []

    async def record(broker: str) -> None:
        try:
            results[broker] = await query(broker)
            scope = nursery.cancel_scope
            scope.deadline = min(scope.deadline, trio.current_time() + OTHERS_WAIT_S)
        except ProxyError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        for broker in brokers:
            nursery.start_soon(record, broker)
    if errors and not results:
        raise errors[0]
    return dict(sorted(results.items()))
