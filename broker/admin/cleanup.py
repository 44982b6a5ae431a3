"""Answers Apache's `deleteExpiredCommitLog`, `cleanExpiredCQ` and `cleanUnusedTopic`.

Queues lose their beginning together with the log, and all messages with their topic, so the last
two find nothing to do.
"""

from typing import Any

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.retention import Retention
from dledger_py.remoting.commands.maintenance import (
    CleanExpiredConsumeQueues,
    CleanUnusedTopics,
    DeleteExpiredCommitLog,
)
from dledger_py.remoting.router import Answer, DeferredResponse, RequestContext, handles


@define(eq=False)
class CleanupHandler:
    """Codes 306, 316 and 329."""

    broker: BrokerContext
    retention: Retention

    @handles(DeleteExpiredCommitLog)
    def delete_expired(
        self, request: DeleteExpiredCommitLog, context: RequestContext
    ) -> Answer[Any] | DeferredResponse[Any]:
        """Check at once for messages older than `retention_hours`. As with Apache's brokers, the
        answer does not wait for it."""
        if not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        self.retention.look_soon()
        return Answer()

    @handles(CleanExpiredConsumeQueues)
    def clean_queues(
        self, request: CleanExpiredConsumeQueues, context: RequestContext
    ) -> Answer[None]:
        """Nothing is left to do."""
        return Answer()

    @handles(CleanUnusedTopics)
    def clean_topics(self, request: CleanUnusedTopics, context: RequestContext) -> Answer[None]:
        """Nothing is left to do."""
        return Answer()
