"""The requests with which every client finds its brokers. `routing` has the tools' requests."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class GetRoute(Request[None]):
    """Get the broker groups that serve a topic. The response body is a `routes.TopicRoute`. Code
    105.
    """

    code = RequestCode.GET_ROUTEINFO_BY_TOPIC
    topic: str
    accept_standard_json_only: bool = False
    ledger_traits: bool | None = None  # Extension: the response includes `TopicRoute.traits`.


@frozen(kw_only=True)
class GetClusterInfo(Request[None]):
    """List all brokers. The response body is a `routes.ClusterInfo`. Code 106."""

    code = RequestCode.GET_BROKER_CLUSTER_INFO
