"""Reports a name server's metrics and readiness."""

from attrs import frozen

from dledger_py.monitoring.endpoint import collect_expiry, collect_server
from dledger_py.monitoring.limit_reports import collect_limits
from dledger_py.monitoring.samples import Samples, Yielder
from dledger_py.namesrv.routes import RouteTable
from dledger_py.remoting.server import Server
from dledger_py.runtime.client_tls import ClientTls


@frozen
class NameServerMonitor:
    """Reads the route table and the server's statistics."""

    table: RouteTable
    server: Server
    tls: ClientTls | None

    def why_not_ready(self) -> list[str]:
        # Standby members count, because a promotion finds them through this server.
        has_brokers = self.table.member_count or self.table.sites.has_standbys
        return [] if has_brokers else ["no broker is registered"]

    async def collect(self, samples: Samples) -> None:
        writer, yielder = samples.labelled(node_type="nameserver"), Yielder()
        collect_server(writer, self.server.statistics(), ready=not self.why_not_ready())
        collect_limits(writer, self.table.reached)
        writer.gauge(
            "dledger_route_topics",
            "The number of topics that have a route.",
            self.table.topic_count,
        )
        if self.tls and (expiry := self.tls.status().deadline):
            collect_expiry(writer, "clients", expiry.at.timestamp())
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
