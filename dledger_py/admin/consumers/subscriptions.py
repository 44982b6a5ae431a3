"""Lists the consumer groups that read a topic, and unsubscribes them from it."""

from collections.abc import Iterable

from attrs import evolve, frozen

from dledger_py.admin.costs.check import require_harmless
from dledger_py.admin.costs.unfinished import of_unsubscribing
from dledger_py.admin.requests.requester import (
    Requester,
    ask,
    ask_each_for,
    ask_for_optional,
    change_concurrently,
    map_concurrently,
    preferred_address,
)
from dledger_py.remoting.commands.groups import UnsubscribeGroup
from dledger_py.remoting.commands.operations import GetConsumerConnections, QueryTopicGroups
from dledger_py.remoting.commands.statistics import ConsumerConnections, GroupList
from dledger_py.remoting.wire.codes import ResponseCode


@frozen
class SubscriptionAdmin(Requester):
    """Shows and ends the subscriptions of consumer groups."""

    async def topic_readers(self, topic: str, *, cluster: str | None = None) -> tuple[str, ...]:
        """Return the consumer groups that read a topic or are consuming it, sorted by name.

        **Raises** NoRoute if the topic does not exist.
        """
        hosts = [host for host in await self.topic_hosts(topic) if cluster in (None, host.cluster)]
        return await readers_at(self, map(preferred_address, hosts), topic)

    async def unsubscribe(
        self,
        group: str,
        topic: str,
        *,
        cluster: str | None = None,
        dry_run: bool = False,
        force: bool = False,
    ) -> int | None:
        """Unsubscribe a consumer group from one topic, in every broker group of the cluster.

        The group loses its offsets and pop retries in the topic. The result is the number of
        messages that it had not consumed, or None if it had not subscribed. With *dry_run*, nothing
        is changed. The call can safely be repeated after an error.

        **Raises** ResponseError if running consumers of the group still subscribe to the topic.
        **Raises** NeedsForce if the group has unfinished work in the topic, unless *force* is true.
        """
        addresses = await self.masters(cluster, None)
        request = UnsubscribeGroup(consumer_group=group, topic=topic)
        check = evolve(request, check_only=True)  # If any broker group refuses, none is changed.
        replies = await map_concurrently(addresses, lambda address: ask(self, address, check))
        if not (dry_run or force):
            require_harmless(await of_unsubscribing(self, addresses, group, topic))
        if not dry_run:
            await change_concurrently(addresses, lambda address: ask(self, address, request))
        counts = [
            reply.header.unconsumed_messages for reply in replies if reply.header.is_subscribed
        ]
        return sum(counts) if counts else None


async def readers_at(requester: Requester, addresses: Iterable[str], topic: str) -> tuple[str, ...]:
    """Like `SubscriptionAdmin.topic_readers`, for one address of each of the topic's hosts."""
    lists = await ask_each_for(requester, addresses, QueryTopicGroups(topic=topic), GroupList)
    return tuple(sorted({group for readers in lists for group in readers.group_list}))


async def connected_consumers(
    requester: Requester, address: str, group: str
) -> ConsumerConnections | None:
    """Return a group's consumers at one broker, or None if it reports the group as offline."""
    request = GetConsumerConnections(consumer_group=group)
    none_code = ResponseCode.CONSUMER_NOT_ONLINE
    return await ask_for_optional(requester, address, request, ConsumerConnections, none_code)
