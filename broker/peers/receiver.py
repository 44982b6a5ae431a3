"""Handles the other broker groups' reports, and an operator's removal of such a group.

Invariant: A report is recorded last, after its topics have been created and its subscriptions have
been copied. If this is interrupted, the sender repeats all of it.
"""

from typing import Any

import trio
from attrs import define, field

from dledger_py.actors import Chore, SharedNursery
from dledger_py.broker.clients.copied_subscriptions import copy_subscriptions, restore_groups
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    IllegalOperation,
    InvalidParameter,
    NoLeader,
)
from dledger_py.broker.peers.missed_deletions import MissedDeletions
from dledger_py.broker.peers.reporter import PeerReporter
from dledger_py.broker.state.commands.peers import (
    NameRange,
    PlaceTopic,
    RecordPeerTopics,
    RemovePeer,
)
from dledger_py.broker.state.names import TEMPLATE_TOPIC
from dledger_py.broker.state.peers import PeerTopic
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.wire_records import topic_from_wire
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.peers import (
    RemoveBrokerGroup,
    ReportReply,
    ReportTopics,
    TopicReport,
)
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles


@define(eq=False)
class PeerReceiver:
    """Handles codes 59100 and 59101. Each report is applied in a task of its own."""

    broker: BrokerContext
    reporter: Chore[PeerReporter]
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)
    missed_deletions: MissedDeletions = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.missed_deletions = MissedDeletions(self.broker)

    async def work(self) -> None:
        async with self._nursery.open():
            await trio.sleep_forever()

    @handles(ReportTopics)
    def report(
        self, request: ReportTopics, context: RequestContext
    ) -> Response[ReportReply] | DeferredResponse[Any]:
        """Apply a report if it is the next one, and respond with the latest applied number."""
        broker = self.broker
        broker.require_server(context, "only brokers may report their topics")
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        self._check_peer(request.broker_name)
        self.reporter.current.heard_from(request.broker_name)
        peer = broker.state.peers.by_name.get(request.broker_name)
        latest = peer.sequence if peer else 0
        if request.sequence == 0:
            broker.awaited_groups.record_probe(request.broker_name, latest)
            return Response(ReportReply(sequence=latest))
        if request.sequence != latest + 1 or self._nursery.current is None:
            raise IllegalOperation(f"report {request.sequence} does not follow report {latest}")
        report, deferred = decode_body(TopicReport, context.frame.body), context.deferred()
        self._nursery.current.start_soon(self._serve, request, report, deferred)
        return deferred

    @handles(RemoveBrokerGroup)
    def remove(
        self, request: RemoveBrokerGroup, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Remove a broker group from all queue lists, unless it is running and not retired."""
        broker, name = self.broker, request.broker_name
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        self._check_peer(name)
        if self.reporter.current.is_linked(name) and not request.is_retired:
            raise IllegalOperation(f"broker group {name!r} is running; stop it first")
        command = RemovePeer(stamped_ms=broker.now_ms(), name=name)
        return broker.proposer.propose_and_respond([command], context)

    def _check_peer(self, name: str) -> None:
        if name == self.broker.config.broker_name or not 0 < len(name) <= 255:
            raise InvalidParameter(f"{name!r:.80} is not the name of another broker group")

    async def _serve(
        self, request: ReportTopics, report: TopicReport, deferred: DeferredResponse[ReportReply]
    ) -> None:
        try:
            await self._apply(request, report)
        except LedgerError:
            deferred.refuse(NoLeader())
        except Refused as error:
            deferred.refuse(error)
        except BaseException:  # The chore is ending, but the connection stays open.
            deferred.refuse(NoLeader("the report was interrupted; send it again"))
            raise
        else:
            response = Response(ReportReply(sequence=request.sequence))
            self.broker.registrar.when_registered(lambda: deferred.respond(response))
        self.broker.flush()

    async def _apply(self, request: ReportTopics, report: TopicReport) -> None:
        broker = self.broker
        clock_offset_ms = broker.now_ms() - report.now_ms
        self.missed_deletions.record(request.cluster_name, report, clock_offset_ms)
        for plan in report.planned:
            is_allowed = broker.config.auto_create_topics or not plan.is_automatic
            if is_allowed and plan.config.topic_name not in broker.state.topics:
                placement = PlaceTopic(
                    stamped_ms=broker.now_ms(),
                    topic=topic_from_wire(plan.config),
                    since_ms=plan.since_ms and max(0, plan.since_ms + clock_offset_ms),
                    is_automatic=plan.is_automatic,
                    # This keeps the sender in the queue list until its report has been recorded.
                    peers=(*plan.peers, request.broker_name),
                )
                await broker.proposer.commit(placement)
        planned = [plan.config.topic_name for plan in report.planned]
        # The peer learns what was declined.
        broker.changes.reports_due.publish(planned, request.broker_name)
        if report.complete_from == "":  # The peer may have a new leader, which awaits any report.
            broker.changes.reports_due.publish([TEMPLATE_TOPIC], request.broker_name)
        rows = []
        for name, topic in report.topics.items():
            is_copied = topic.subscribed_ms is not None and name in broker.state.topics
            if is_copied:
                for group, tags in (topic.tags_until_ms or {}).items():
                    local_tags = {tag: until_ms + clock_offset_ms for tag, until_ms in tags.items()}
                    broker.tags_in_force.keep(group, name, local_tags)
                await restore_groups(broker, topic.groups_changed_ms or {}, clock_offset_ms)
                await copy_subscriptions(broker, name, topic.subscribed_ms or {}, clock_offset_ms)
            rows.append((name, PeerTopic(topic.write_queues, has_sent_subscribers=is_copied)))
        first = report.complete_from
        record = RecordPeerTopics(
            stamped_ms=broker.now_ms(),
            peer=request.broker_name,
            cluster=request.cluster_name,
            sequence=request.sequence,
            version=report.now_ms if report.is_last else 0,
            topics=tuple(rows),
            deleted=report.deleted,
            complete=None if first is None else NameRange(first, report.complete_before),
            is_retiring=report.is_retiring,
        )
        if isinstance(reply := await broker.proposer.commit(record), Declined):
            raise IllegalOperation(reply.detail)
        if report.is_last:
            broker.awaited_groups.record_complete_report(request.broker_name)
