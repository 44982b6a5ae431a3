"""Handlers for read-only queries about pops.

These queries report whether a pop would find messages, which messages it would get, and how many
pops are waiting. Any member can answer them from its local state. No messages are
leased, and filters are ignored.

Source: docs/internals/protocol/transactions-delays-pop.md; NotificationProcessor.java,
PeekMessageProcessor.java, PollingInfoProcessor.java.
"""

from itertools import islice
from typing import Any

from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.broker.consume.long_polls import HeldPull
from dledger_py.broker.consume.queue_ends import stands_in_for_leader
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.message_access import MessageAccess
from dledger_py.broker.pop.lite_queues import LiteQueues
from dledger_py.broker.pop.queues import COUNTED_QUEUES_MAX, PopQueues
from dledger_py.broker.pop.selected import InFlightLimitReached, SelectedMessages
from dledger_py.remoting.commands.pop import (
    RESPONSE_BYTES_MAX,
    Notification,
    NotificationReply,
    PeekMessage,
    PollingInfo,
    PollingInfoReply,
    PopReply,
)
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import ResponseCode


@define(eq=False)
class PeekHandler:
    """Handles peek, notification and polling info requests (codes 200052, 200054 and 200055)."""

    broker: BrokerContext
    pop_queues: PopQueues
    lite_queues: LiteQueues

    @handles(Notification)
    def notify(
        self, request: Notification, context: RequestContext
    ) -> Response[NotificationReply] | DeferredResponse[NotificationReply]:
        """Respond as soon as a pop would find a message.

        If a queue will be unblocked sooner than expected, respond that there is no message yet. The
        client then sends a new request.
        """
        broker = self.broker
        queues: PopQueues = self.pop_queues
        if (client_id := request.lite_client_id) is not None:
            queues = self.lite_queues
            self.lite_queues.clients.record_connection(request.consumer_group, client_id, context)
        queues.check(request)
        available_at_ms = queues.available_at_ms(request)
        if not available_at_ms:
            return Response(NotificationReply(has_msg=True))
        wait_ms = broker.held_pops.wait_ms(request.poll_time)
        if not wait_ms:
            return Response(NotificationReply(has_msg=False))
        owner = broker.owner_of(context, group=request.consumer_group)
        if not broker.held_pops.admits(owner):
            return Response(NotificationReply(has_msg=False, polling_full=True))
        deferred = context.deferred()
        held_pulls: list[HeldPull] = []

        def respond() -> None:
            if not deferred.completed:
                broker.held_pops.release(held_pulls)
                deferred.respond(Response(NotificationReply(has_msg=queues.available(request))))

        def should_wake() -> bool:
            return queues.available_at_ms(request) < until_ms

        now_ms = broker.now_ms()
        until_ms = int(min(now_ms + wait_ms, available_at_ms))
        deadline_ms = broker.monotonic_ms() + until_ms - now_ms
        held_pulls += broker.held_pops.hold(
            request, context, owner, deadline_ms, should_wake, respond
        )
        return deferred

    @handles(PollingInfo)
    def polling(self, request: PollingInfo, context: RequestContext) -> Response[PollingInfoReply]:
        """Return the number of pops that wait on this member. `whole_group` adds the others."""
        polls = self.broker.held_pops.polls
        count = polls.count(request.consumer_group, request.topic, request.queue_id)
        return Response(PollingInfoReply(polling_num=count))

    @handles(PeekMessage)
    def peek(self, request: PeekMessage, context: RequestContext) -> DeferredResponse[PopReply]:
        """Return the messages that the next pop would get.

        As in RocketMQ, retries carry the name of their retry topic, and the messages have no
        handles.
        """
        if stands_in_for_leader(self.broker, context):  # This copy may lack the newest messages.
            return self.broker.leadership.relay(context, repeatable=True)
        self.pop_queues.check(request, request.max_msg_nums)
        failures: list[ArchiveUnavailable] = []
        parts, remaining_count = self._select_next(request, failures)
        if parts:
            messages, size = sum(part.count for part in parts), sum(part.size for part in parts)
            self.broker.quotas.charge_peek(context, request.consumer_group, messages, size)
        deferred: DeferredResponse[Any] = context.deferred()

        def read(*, nowait: bool) -> bytes:
            bodies = []
            for part in parts:
                try:
                    bodies.append(part.read(self.broker.reader, nowait=nowait))
                except ArchiveUnavailable as error:
                    failures.append(error)
            if failures and not bodies:
                raise failures[0]
            return b"".join(bodies)

        def on_read(body: bytes) -> None:
            # Even a peek at an ordinary topic includes messages from retry topics.
            if requester := self.broker.guard.restricted_requester(context):
                body = MessageAccess(self.broker, context, requester, SUB).visible_records(body)
            code = ResponseCode.SUCCESS if body else ResponseCode.PULL_NOT_FOUND
            deferred.respond(Response(PopReply(rest_num=remaining_count), body=body, code=code))

        owner = self.broker.owner_of(context, group=request.consumer_group)
        self.broker.cold_reads.read(read, on_read, deferred.refuse, owner)
        return deferred

    def _select_next(
        self, request: PeekMessage, failures: list[ArchiveUnavailable]
    ) -> tuple[list[SelectedMessages], int]:
        """Return the messages that a pop would lease, and the number that would remain."""
        messages_left, bytes_left = max(1, request.max_msg_nums), RESPONSE_BYTES_MAX
        parts: list[SelectedMessages] = []
        remaining_count = 0
        for query in islice(self.pop_queues.queries(request, None), COUNTED_QUEUES_MAX):
            remaining_count += self.pop_queues.selection.count_left(query)
            if messages_left <= 0 or bytes_left <= 0:
                continue
            try:
                part = self.pop_queues.selection.peek(query, messages_left, bytes_left)
            except InFlightLimitReached, BlockingIOError:
                # Filtering a shared retry topic may read the disk.
                continue
            except ArchiveUnavailable as error:  # A pop would pass over this queue too.
                failures.append(error)
                continue
            if isinstance(part, SelectedMessages) and part.count:
                parts.append(part)
                messages_left -= part.count
                bytes_left -= part.size
                remaining_count -= part.count
        return parts, max(0, remaining_count)
