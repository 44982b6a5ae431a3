"""The components that a client passes to its consumers and to its calls other than sends."""

from attrs import frozen

from dledger_py.client.arguments import From
from dledger_py.client.consume.start import GroupStart
from dledger_py.client.produce.request_reply import Replier
from dledger_py.client.telemetry.message_trace import Tracer
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.routes import RouteCache
from dledger_py.client.transport.tasks import Starter


@frozen
class Services:
    """The client components that consumers use."""

    pool: Pool
    routes: RouteCache
    requester: QueueRequester
    membership: Heartbeats
    replier: Replier
    timeout_s: float
    """The default timeout for calls."""
    tracer: Tracer | None
    tasks: Starter
    """Starts tasks that may outlive a consumer. Closing the client cancels these tasks."""

    def group_start(self, group: str, from_: From) -> GroupStart:
        """Return the object that records where one consumer's group starts."""
        return GroupStart(self.pool, self.routes, self.requester, group, from_)
