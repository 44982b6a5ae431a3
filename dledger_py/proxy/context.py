"""The components that all handlers in a proxy share."""

import trio
from attrs import frozen

from dledger_py.limits import LimitRecorder
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.metadata import Metadata
from dledger_py.proxy.sessions import Sessions
from dledger_py.remoting.connection_reporter import ConnectionReporter


@frozen(kw_only=True)
class ProxyContext:
    """The shared components. Tasks in `nursery` are cancelled when the service stops."""

    nursery: trio.Nursery
    brokers: Brokers
    metadata: Metadata
    sessions: Sessions
    connection_reporter: ConnectionReporter
    reached: LimitRecorder
