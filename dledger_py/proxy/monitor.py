"""Reports a standalone proxy's metrics and readiness."""

from collections.abc import Callable

from attrs import frozen

from dledger_py.actors import TreeNode
from dledger_py.monitoring.samples import Samples
from dledger_py.monitoring.task_reports import collect_tasks


@frozen
class ProxyMonitor:
    """Reads the supervision tree of the process."""

    tree: Callable[[], TreeNode]

    def why_not_ready(self) -> list[str]:
        """Return nothing, because the gRPC port stays open for as long as the process runs."""
        return []

    async def collect(self, samples: Samples) -> None:
        collect_tasks(samples.labelled(node_type="proxy"), self.tree())
