"""Handles Apache's `deleteExpiredCommitLog`, `cleanExpiredCQ` and `cleanUnusedTopic` commands.

The last two are no-ops, because consume queues are trimmed together with the log and deleted
together with their topic.
"""

from typing import Any

from attrs import define

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.retention import Retention
from dledger_py.remoting.commands.maintenance import (
    CleanExpiredConsumeQueues,
    CleanUnusedTopics,
    DeleteExpiredCommitLog,
)
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles


@define(eq=False)
class CleanupHandler:
    """Handles cleanup requests (codes 306, 316 and 329)."""

    broker: BrokerContext
    retention: Chore[Retention]

    @handles(DeleteExpiredCommitLog)
    def delete_expired(
        self, request: DeleteExpiredCommitLog, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Trigger an immediate check for messages older than `retention_hours`.

        Like Apache's brokers, this responds without waiting for the check.
        """
        if not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        self.retention.current.check_soon()
        return Response()

    @handles(CleanExpiredConsumeQueues)
    def clean_queues(
        self, request: CleanExpiredConsumeQueues, context: RequestContext
    ) -> Response[None]:
        """Report success. Consume queues are already trimmed together with the log."""
        return Response()

    @handles(CleanUnusedTopics)
    def clean_topics(self, request: CleanUnusedTopics, context: RequestContext) -> Response[None]:
        """Report success. Consume queues are already deleted together with their topic."""
        return Response()
