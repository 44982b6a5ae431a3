"""Lets the integrations recover when a topic disappears. It is not part of the public API.

A client keeps the route of a topic that has been deleted, or whose broker has restarted empty. Its
next send would then create an ordinary topic from the template.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from dledger_py.client import sync
from dledger_py.client.client import Client
from dledger_py.client.deadlines import within
from dledger_py.client.errors import ClientError, NoRoute
from dledger_py.client.produce.topic_creation import create_topic, ensure_topic
from dledger_py.client.queues import Queue
from dledger_py.remoting.wire.properties import BROADCAST, PRIORITY

BROADCAST_PROPERTIES: Final = {BROADCAST: "true"}
"""Marks the messages of a topic that is read without a consumer group. The brokers would otherwise
keep them until a group subscribes.
"""


def optional_priority(priority: int | None) -> dict[str, str] | None:
    """Return the properties for a priority that, unlike `priority=`, any topic accepts."""
    return None if priority is None else {PRIORITY: str(priority)}


def keep_priority_topic(client: sync.Client, topic: str, priorities: range) -> None:
    """Make the sends of *client* create *topic* with its *priorities* whenever it is missing."""
    services = client._client._services
    services.routes.creators[topic] = partial(
        create_topic, services, topic, len(priorities), "PRIORITY", priorities.start
    )


def create_priority_topic(client: sync.Client, topic: str, priorities: range) -> None:
    """Like `Client.create_topic`, for a topic whose levels the tools show as *priorities*."""
    client._call(_declare, create_topic, topic, priorities)


def ensure_priority_topic(client: sync.Client, topic: str, priorities: range) -> None:
    """Like `Client.ensure_topic`, for a topic whose levels the tools show as *priorities*."""
    client._call(_declare, ensure_topic, topic, priorities)


async def _declare(
    client: Client, declare: Callable[..., Awaitable[None]], topic: str, priorities: range
) -> None:
    with within(client._timeout_s, f"declaring topic {topic!r}"):
        await declare(client._services, topic, len(priorities), "PRIORITY", priorities.start)


def current_queues(client: sync.Client, topic: str) -> tuple[Queue, ...]:
    """Like `Client.queues`, but raise NoRoute if the name servers have forgotten the topic."""
    if client._call(_is_missing, topic):
        raise NoRoute(topic, "the topic does not exist")
    return client.queues(topic)


def cached_queues(client: sync.Client, topic: str) -> tuple[Queue, ...]:
    """Like `Client.queues`, but without waiting for the event loop if the route is known."""
    route = client._client._routes.get_cached(topic)
    return client.queues(topic) if route is None or route.inherited else route.read_queues


def writable_groups(client: sync.Client, topic: str) -> set[str]:
    """Return the running broker groups that accept sends to *topic*, according to its route."""
    return {queue.broker for queue in client._call(_write_queues, topic)}


async def _write_queues(client: Client, topic: str) -> tuple[Queue, ...]:
    with within(client._timeout_s, "the lookup"):
        return (await client._services.routes.get(topic, publish=True)).write_queues


async def _is_missing(client: Client, topic: str) -> bool:
    # While no name server responds, the cached route applies.
    with suppress(ClientError), within(client._timeout_s, "the lookup"):
        return not await client._services.routes.exists(topic)
    return False
