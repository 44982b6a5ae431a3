"""Queue locks, which make ordered consumption possible.

A lock ensures that only one consumer in a group reads from a queue at a time. Locks are part
of the replicated state, so both acquisitions and releases survive a leader change. A lock is
granted once it is durable on a quorum.

Source: docs/internals/protocol/consuming.md; AdminBrokerProcessor.java,
RebalanceLockManager.java.
"""

from typing import Any, Final

from attrs import define

from dledger_py.actors import Chore
from dledger_py.broker.consume.abandoned_locks import AbandonedLocks
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.request_checks import check_group_name
from dledger_py.broker.state.commands import locks as commands
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.broker.state.replies import LocksGranted, Reply
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import LockedQueues, LockQueues, QueueLockBody, UnlockQueues
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles

QUEUES_MAX: Final = 65_536  # per request; also the queue limit of a topic
CLIENT_ID_CHARACTERS_MAX: Final = 1024  # The client id is stored with every lock.


@define(eq=False)
class LockHandler:
    """Handles requests to lock and unlock queues (codes 41 and 42)."""

    broker: BrokerContext
    abandoned: Chore[AbandonedLocks]

    @handles(LockQueues)
    def lock(self, request: LockQueues, context: RequestContext) -> DeferredResponse[Any]:
        """Lock queues for a client, and respond with the queues that the client now owns.

        A client that does not get all of its requested queues retries after 20 s.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        lock_request = self._parse_request(context)
        group = lock_request.consumer_group
        # An unknown consumer group is accepted, because the first pull will create the group.
        # Apache's proxy sends no heartbeat before this request.
        check_group_name(broker.state, group)
        deferred, queues = context.deferred(), self._local_queues(lock_request)
        self.abandoned.current.requested(group, lock_request.client_id, queues)

        def on_reply(reply: Reply) -> None:
            assert isinstance(reply, LocksGranted)
            owned_queues = tuple(broker.message_queue(*queue) for queue in reply.queues)
            deferred.respond(Response(body=encode_body(LockedQueues(queues=owned_queues))))
            self.abandoned.current.denied(group, set(queues).difference(reply.queues))

        command = commands.LockQueues(
            stamped_ms=broker.now_ms(),
            group=group,
            owner=lock_request.client_id,
            queues=queues,
        )
        broker.proposer.propose(command, on_reply, deferred.refuse)
        return deferred

    @handles(UnlockQueues)
    def unlock(
        self, request: UnlockQueues, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Unlock queues. The request succeeds even if the client did not own them."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        unlock_request = self._parse_request(context)
        if broker.offset_commits.gathered:  # A waiting pop must start after the owner's commit.
            broker.offset_commits.propose()
        command = commands.UnlockQueues(
            stamped_ms=broker.now_ms(),
            group=unlock_request.consumer_group,
            owner=unlock_request.client_id,
            queues=self._local_queues(unlock_request),
        )
        return broker.proposer.propose_and_respond([command], context)

    def _parse_request(self, context: RequestContext) -> QueueLockBody:
        body = decode_body(QueueLockBody, context.frame.body)
        if not 0 < len(body.client_id) <= CLIENT_ID_CHARACTERS_MAX:
            raise InvalidParameter(
                f"clientId must have 1 to {CLIENT_ID_CHARACTERS_MAX} characters, got "
                f"{len(body.client_id)}"
            )
        if len(body.mq_set) > QUEUES_MAX:
            raise InvalidParameter(
                f"the request lists {len(body.mq_set)} queues, but the limit is {QUEUES_MAX}"
            )
        return body

    def _local_queues(self, body: QueueLockBody) -> tuple[Queue, ...]:
        return tuple(
            (queue.topic, queue.queue_id)
            for queue in body.mq_set
            if queue.broker_name == self.broker.config.broker_name
        )
