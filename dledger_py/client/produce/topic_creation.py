"""Creates or extends a topic. `dledger_py.admin` makes all other changes to topics."""

from collections.abc import Awaitable, Callable
from typing import Final, Literal, get_args

import anyio
from attrs import evolve

from dledger_py.client.consent import check_topic_change
from dledger_py.client.errors import CallTimedOut, ClientError, ResponseError
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.transport import retry
from dledger_py.client.transport.route_tables import TopicRoute
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE, PRIORITY_LOWEST
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.queue_lists import QUEUES_MAX
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.topics import CreateTopic, GetTopic, TopicConfig
from dledger_py.remoting.commands.versions import (
    NO_BASE,
    encode_base,
    is_overtaken,
    reported_version,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.retries import Retries

MessageType = Literal["NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE"]

_Check = Callable[[TopicConfig], Awaitable[None]]
"""Raises an error if a topic with these settings must not be changed."""

READ_AND_WRITE: Final = 6

RETRY_PAUSE_S: Final = 0.1
"""The pause between attempts, and between checks for the new route."""


async def create_topic(
    services: Services,
    topic: str,
    queues: int,
    message_type: MessageType | None,
    lowest_priority: int = 0,
) -> None:
    """Create a topic on every broker group, and wait for its route. See `Client.create_topic`."""
    if type(queues) is not int or not 1 <= queues <= QUEUES_MAX:
        raise ValueError(f"queues must be an integer from 1 to {QUEUES_MAX}, got {queues!r}")
    if message_type is not None and message_type not in get_args(MessageType):
        raise ValueError(
            f"message_type must be one of {', '.join(get_args(MessageType))}, got {message_type!r}"
        )
    request = CreateTopic(
        topic=topic,
        read_queue_nums=queues,
        write_queue_nums=queues,
        perm=READ_AND_WRITE,
        attributes=_attributes(message_type, lowest_priority) if message_type else "",
        ledger_base=NO_BASE,
    )
    created_on: set[str] = set()

    async def create() -> None:
        if await _create_in_groups(services, request, created_on):
            await services.routes.refresh(topic, services.routes.get_cached(topic))

    retries = Retries(ClientError, when=lambda error: error.retryable, pause_s=RETRY_PAUSE_S)
    with anyio.move_on_after(services.timeout_s):
        if not await services.routes.exists(topic):
            await retries.run(create)
        return
    raise retries.last_error or CallTimedOut(
        f"topic {topic!r} had no route after {services.timeout_s:g} s"
    )


async def _create_in_groups(services: Services, request: CreateTopic, created_on: set[str]) -> bool:
    """Create the topic in the groups that are not in *created_on*, and add them to that set.

    The first group plans the topic for the others that it knows, even if they do not respond.
    Return False if the topic already exists in groups that are down.
    """
    failures: dict[str, ClientError] = {}
    groups = await services.routes.broker_groups()
    # A group that has the topic may have registered since the last attempt.
    if not created_on and await services.routes.exists(request.topic):
        return True
    for group in groups:
        if group.broker_name in created_on:
            continue
        is_first = not created_on
        try:
            await _create_on(services, group, evolve(request, ledger_everywhere=is_first or None))
        except ClientError as error:
            if isinstance(error, ResponseError) and error.code == ResponseCode.TOPIC_NOT_EXIST:
                return False
            # Otherwise, another request has created the topic there, and its settings are kept.
            if not (isinstance(error, ResponseError) and is_overtaken(error.remark)):
                failures[group.broker_name] = error
                continue
        created_on.add(group.broker_name)
        if is_first:
            created_on.update(await services.routes.listed_groups(request.topic))
    for name in failures.keys() - created_on:
        raise failures[name]
    return True


async def ensure_topic(
    services: Services,
    topic: str,
    queues: int,
    message_type: MessageType,
    lowest_priority: int = 0,
    *,
    force: bool = False,
) -> None:
    """Create a topic, or change its type and add queues. See `Client.ensure_topic`."""
    await create_topic(services, topic, queues, message_type, lowest_priority)
    attributes = _attributes(message_type, lowest_priority)
    changed: set[str] = set()

    async def check(config: TopicConfig) -> None:
        if not (force or changed):
            await check_topic_change(services, config, queues, message_type)

    async def extend() -> None:
        route = await services.routes.get(topic)
        await _extend_in_groups(services, route, queues, attributes, changed, check)
        await services.routes.refresh(topic, route)

    retries = Retries(ClientError, when=lambda error: error.retryable, pause_s=RETRY_PAUSE_S)
    with anyio.move_on_after(services.timeout_s):
        await retries.run(extend)
        return
    raise retries.last_error or CallTimedOut(
        f"topic {topic!r} was not changed within {services.timeout_s:g} s"
    )


async def _extend_in_groups(
    services: Services,
    route: TopicRoute,
    queues: int,
    attributes: str,
    changed: set[str],
    check: _Check,
) -> None:
    """Change the topic in the groups that need it, and add them to *changed*.

    A group that does not respond is assumed to need no change if the route shows that it has the
    queues, and the other groups needed none.
    """
    failures: dict[str, ClientError] = {}
    for group in await services.routes.broker_groups():
        try:
            if group.broker_name in route.groups and await _extend_on(
                services, group, route.topic, queues, attributes, check
            ):
                changed.add(group.broker_name)
        except ClientError as error:
            if not error.retryable:
                raise
            failures[group.broker_name] = error
    for name, failure in failures.items():
        has_queues = Queue(route.topic, name, queues - 1) in route.read_queues
        if changed or not has_queues or failures.keys() == route.groups.keys():
            raise failure


async def _extend_on(
    services: Services, group: BrokerData, topic: str, queues: int, attributes: str, check: _Check
) -> bool:
    """Change the topic in one group, or return False if it needs no change."""
    connection = await services.pool.get(group.broker_addrs[min(group.broker_addrs)])
    reply = await connection.call(GetTopic(topic=topic), timeout_s=retry.ATTEMPT_TIMEOUT_S)
    config = decode_body(TopicConfig, reply.body)
    has_queues = min(config.read_queue_nums, config.write_queue_nums) >= queues
    stored = {f"+{name}={value}" for name, value in config.attributes.items()}
    if has_queues and stored.issuperset(attributes.split(",")):
        return False
    await check(config)
    request = CreateTopic(
        topic=topic,
        read_queue_nums=max(queues, config.read_queue_nums),
        write_queue_nums=max(queues, config.write_queue_nums),
        perm=config.perm,
        topic_filter_type=config.topic_filter_type,
        topic_sys_flag=config.topic_sys_flag,
        order=config.order,
        attributes=attributes,
        ledger_base=encode_base(config),
    )
    await _create_on(services, group, request)
    return True


def _attributes(message_type: MessageType, lowest_priority: int) -> str:
    """Return the changes to a topic's attributes. Only the first is essential."""
    numbering = f",+{PRIORITY_LOWEST}={lowest_priority}" if lowest_priority else ""
    return f"+{MESSAGE_TYPE}={message_type}{numbering}"


async def _create_on(services: Services, group: BrokerData, request: CreateTopic) -> None:
    connection = await services.pool.get(group.broker_addrs[min(group.broker_addrs)])
    try:
        await connection.call(request, timeout_s=retry.ATTEMPT_TIMEOUT_S)
    except ResponseError as error:
        if is_overtaken(error.remark) or reported_version(error.remark) is not None:
            error.retryable = True  # The next attempt starts from the other request's settings.
        essential, _, optional = (request.attributes or "").partition(",")
        # Apache's brokers reject an unknown attribute with this code.
        if not optional or error.code != ResponseCode.SYSTEM_ERROR:
            raise
        await _create_on(services, group, evolve(request, attributes=essential))
