"""Handles the request for a consumer group's blocked message groups."""

from heapq import nsmallest

import trio
from attrs import define, evolve

from dledger_py.access.permissions import LOOK_UP
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, InvalidParameter, MessagesTrimmed
from dledger_py.broker.message_access import MessageAccess
from dledger_py.broker.monitoring.blocked_groups import is_look_ahead_full, key_backlogs
from dledger_py.broker.request_checks import known_group, known_topic
from dledger_py.broker.store.queue_scans import read_properties
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_groups import (
    BLOCKED_GROUPS_MAX,
    BlockedGroup,
    BlockedGroups,
    GetBlockedGroups,
)
from dledger_py.remoting.router import RequestContext, Response, handles
from dledger_py.remoting.wire.properties import SHARDING_KEY


@define(eq=False)
class BlockedGroupHandler:
    """Lists blocked message groups from this member's state (code 59009)."""

    broker: BrokerContext

    @handles(GetBlockedGroups)
    async def blocked(self, request: GetBlockedGroups, context: RequestContext) -> Response[None]:
        """Return the totals, and the message groups with the most failed attempts."""
        broker, topic, limit = self.broker, request.topic, request.max_count
        known_topic(broker.state, topic)
        known_group(broker.state, request.consumer_group)
        if not 0 <= limit <= BLOCKED_GROUPS_MAX:
            raise InvalidParameter(f"invalid maxCount {limit} (expected 0 to {BLOCKED_GROUPS_MAX})")
        count = waiting = full_queues = 0
        top: list[BlockedGroup] = []
        for queue_id in broker.state.queues.ends(topic):
            group_queue = (request.consumer_group, topic, queue_id)
            queue = broker.state.pops.get(group_queue)
            if queue is None or not queue.order.by_key:
                continue
            backlogs = [row for row in key_backlogs(queue, broker.now_ms()) if row.delivered]
            count += len(backlogs)
            waiting += sum(backlog.waiting for backlog in backlogs)
            full_queues += is_look_ahead_full(broker, group_queue, queue)
            top += [
                BlockedGroup(
                    topic=topic,
                    broker_name=broker.config.broker_name,
                    queue_id=queue_id,
                    first_offset=backlog.first_offset,
                    failed_attempts=backlog.failed_attempts,
                    waiting_messages=backlog.waiting,
                )
                for backlog in nsmallest(
                    limit, backlogs, key=lambda item: (-item.failed_attempts, -item.waiting)
                )
            ]
            top = nsmallest(limit, top, key=lambda group: group.rank)
            await trio.lowlevel.checkpoint()
        # A name is part of a message, so it needs the permissions of the message's original topic.
        access = MessageAccess.of(broker, context, topic, LOOK_UP)
        if access is None or access.covers_every_topic():
            top = [evolve(group, message_group=await self._name(group)) for group in top]
        body = BlockedGroups(
            count=count, waiting_messages=waiting, full_queues=full_queues, groups=tuple(top)
        )
        return Response(body=encode_body(body))

    async def _name(self, group: BlockedGroup) -> str | None:
        """Read the message group from the first message, unless that cannot be read."""
        broker, offset = self.broker, group.first_offset
        try:
            unit = broker.queues.range(group.topic, group.queue_id, offset, 1)
            if offset not in unit.offsets:
                return None
            (properties,) = await read_properties(broker, unit, f"topic {group.topic}")
        except ArchiveUnavailable, MessagesTrimmed:
            return None
        return properties.get(SHARDING_KEY, "")
