"""Runs a name server, a broker group and the gRPC proxy in this process.

See also: docs/guide/applications/embedded.md.
"""

from dledger_py.embedded.cluster import Cluster, open_cluster
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.options import Options
from dledger_py.embedded.threaded import AsyncCluster, BlockingCluster, ThreadedCluster

__all__ = [
    "AsyncCluster",
    "BlockingCluster",
    "Cluster",
    "ClusterError",
    "Options",
    "ThreadedCluster",
    "open_cluster",
]
