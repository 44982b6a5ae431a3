"""Reports a name server's metrics and readiness."""

from collections.abc import Callable

from attrs import frozen

from dledger_py.access.key_file import KeyFile
from dledger_py.actors import TreeNode
from dledger_py.monitoring.endpoint import collect_expiry, collect_rejected_files, collect_server
from dledger_py.monitoring.limit_reports import collect_limits
from dledger_py.monitoring.samples import Samples, Yielder
from dledger_py.monitoring.task_reports import collect_tasks
from dledger_py.namesrv.routes import RouteTable
from dledger_py.remoting.server import Server
from dledger_py.runtime.client_tls import ClientTls


@frozen
class NameServerMonitor:
    """Reads the route table and the server's statistics."""

    table: RouteTable
    server: Server
    tls: ClientTls | None
    key_file: KeyFile | None
    tree: Callable[[], TreeNode]

    def why_not_ready(self) -> list[str]:
        # Standby members count, because a promotion finds them through this server.
        has_brokers = self.table.member_count or self.table.sites.has_standbys
        return [] if has_brokers else ["no broker is registered"]

    async def collect(self, samples: Samples) -> None:
        writer, yielder = samples.labelled(node_type="nameserver"), Yielder()
        collect_server(writer, self.server.statistics(), ready=not self.why_not_ready())
        collect_limits(writer, self.table.reached)
        collect_tasks(writer, self.tree())
        writer.gauge(
            "dledger_route_topics",
            "The number of topics that have a route.",
            self.table.topic_count,
        )
        if self.tls and (expiry := self.tls.status().deadline):
            collect_expiry(writer, "clients", expiry.at.timestamp())
        certificate = self.tls.status() if self.tls else None
        collect_rejected_files(writer, certificate, self.key_file)
        registered = {group.broker_name: group for group in self.table.broker_groups()}
        lost_groups = {group.broker_name: group for group in self.table.lost_groups()}
        for name, group in (lost_groups | registered).items():
            ids = group.broker_addrs if name in registered else {}
            gauge = writer.labelled(cluster=group.cluster, node_id=name).gauge
            gauge(
                "dledger_route_members",
                "The number of registered members in the broker group.",
                len(ids),
            )
            gauge(
                "dledger_route_has_leader", "1 if sends are routed to the broker group.", 0 in ids
            )
            await yielder.step(2)
