"""Queue locks: one consumer of a group at a time may consume a queue, which makes consuming in
order possible.

Locks are part of the replicated state: a change of leader neither frees a queue in use nor keeps a
free one locked. A client gets a lock once that is durable at a quorum.

Source: docs/development/protocol/consuming.md; AdminBrokerProcessor.java,
RebalanceLockManager.java.
"""

from typing import Any, Final

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound, InvalidParameter
from dledger_py.broker.state import names
from dledger_py.broker.state.commands import locks as commands
from dledger_py.broker.state.locks import Queue
from dledger_py.broker.state.replies import Owned, Reply
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import (
    LockQueues,
    QueuesLocked,
    QueuesOfClient,
    UnlockQueues,
)
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.router import Answer, DeferredResponse, RequestContext, handles

QUEUES_MAX: Final = 65_536  # limit of one request, and of a topic
CLIENT_ID_CHARACTERS_MAX: Final = 1024  # address, process, unit name; stored with each lock


@define(eq=False)
class LockHandler:
    """Codes 41 and 42."""

    broker: BrokerContext

    @handles(LockQueues)
    def lock(self, request: LockQueues, context: RequestContext) -> DeferredResponse[Any]:
        """Lock queues for a client. The answer names the queues it owns; if some are missing, it
        asks again in 20 s."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        asked = self._asked(context)
        group = asked.consumer_group
        if group not in broker.state.groups:
            # The group's first pull creates it. Behind Apache's proxy no heartbeat comes before
            # this request.
            error = names.group_name_error(group)
            if error is not None:
                raise GroupNotFound(group[: names.GROUP_LENGTH_MAX], error)
        deferred = context.deferred()

        def replied(reply: Reply) -> None:
            assert isinstance(reply, Owned)
            owned = tuple(
                MessageQueue(topic=topic, broker_name=broker.config.broker_name, queue_id=queue_id)
                for topic, queue_id in reply.queues
            )
            deferred.answer(Answer(body=encode_body(QueuesLocked(queues=owned))))

        command = commands.LockQueues(
            stamped_ms=broker.now_ms(),
            group=group,
            owner=asked.client_id,
            queues=self._ours(asked),
        )
        broker.proposer.propose(command, replied, deferred.refuse)
        return deferred

    @handles(UnlockQueues)
    def unlock(
        self, request: UnlockQueues, context: RequestContext
    ) -> Answer[Any] | DeferredResponse[Any]:
        """Unlock queues; succeeds even if the client did not own them."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        asked = self._asked(context)
        command = commands.UnlockQueues(
            stamped_ms=broker.now_ms(),
            group=asked.consumer_group,
            owner=asked.client_id,
            queues=self._ours(asked),
        )
        return broker.proposer.propose_and_respond([command], context)

    def _asked(self, context: RequestContext) -> QueuesOfClient:
        asked = decode_body(QueuesOfClient, context.frame.body)
        if not 0 < len(asked.client_id) <= CLIENT_ID_CHARACTERS_MAX:
            raise InvalidParameter(
                f"a clientId of {len(asked.client_id)} characters:"
                f" 1 to {CLIENT_ID_CHARACTERS_MAX} are possible"
            )
        if len(asked.mq_set) > QUEUES_MAX:
            raise InvalidParameter(f"{len(asked.mq_set)} queues: at most {QUEUES_MAX} at a time")
        return asked

    def _ours(self, asked: QueuesOfClient) -> tuple[Queue, ...]:
        return tuple(
            (queue.topic, queue.queue_id)
            for queue in asked.mq_set
            if queue.broker_name == self.broker.config.broker_name
        )
