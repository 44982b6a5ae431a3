"""Unsubscribes a consumer group from one topic."""

from attrs import evolve, frozen

from dledger_py.admin.requester import Requester, map_concurrently
from dledger_py.remoting.commands.groups import UnsubscribeGroup


@frozen
class SubscriptionAdmin(Requester):
    """Ends the subscriptions of consumer groups."""

    async def unsubscribe(
        self, group: str, topic: str, *, cluster: str | None = None, dry_run: bool = False
    ) -> int | None:
        """Unsubscribe a consumer group from one topic, in every broker group of the cluster.

        The group loses its offsets and pop retries in the topic. The result is the number of
        messages that it had not consumed, or None if it had not subscribed. With *dry_run*, nothing
        is changed. The call can safely be repeated after an error.

        **Raises** ResponseError if running consumers of the group still subscribe to the topic.
        """
        addresses = await self.masters(cluster, None)
        request = UnsubscribeGroup(consumer_group=group, topic=topic)
        check = evolve(request, check_only=True)  # If any broker group refuses, none is changed.
        replies = await map_concurrently(addresses, lambda address: self.ask(address, check))
        if not dry_run:
            await map_concurrently(addresses, lambda address: self.ask(address, request))
        counts = [
            reply.header.unconsumed_messages for reply in replies if reply.header.is_subscribed
        ]
        return sum(counts) if counts else None
