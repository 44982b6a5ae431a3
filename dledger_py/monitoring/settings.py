"""A server's `[metrics]` settings, and the code that opens the metrics port."""

import socket
from collections.abc import Collection
from typing import Final

import structlog
from attrs import frozen

from dledger_py.actors import FailStop
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, listen_at
from dledger_py.runtime.settings import setting

log = structlog.get_logger()

NAMESRV_METRICS_PORT: Final = 5558  # The broker's default is 5557, so both can run on one machine.


@frozen(kw_only=True)
class MetricsSettings:
    """The settings of the HTTP port for metrics and probes."""

    enabled: bool = setting(True, doc="serve /metrics, /livez and /readyz")
    listen: str = setting(
        "",
        doc="host:port for metrics and probes; the default port is 5557 (5558 for a name "
        "server, none for a proxy), and the default host is the server's listen host, or "
        "127.0.0.1 if access control or TLS is enforced",
    )

    def __attrs_post_init__(self) -> None:
        host, _, port = self.listen.rpartition(":")
        if self.listen and not (host and port.isdecimal() and int(port) <= 65535):
            raise ValueError(f"listen = {self.listen!r}: expected host:port")

    def configured_addresses(self) -> list[ListenAddress]:
        """Return the `listen` address in a list, or [] if it is unset or metrics are disabled."""
        if not (self.enabled and self.listen):
            return []
        host, _, port = self.listen.rpartition(":")
        return [ListenAddress(setting="metrics.listen", host=host.strip("[]"), port=int(port))]

    def open_port(
        self, host: str, port: int, *, protected: bool, own_ports: Collection[int]
    ) -> socket.socket | None:
        """Listen on the configured address, or on `host` and `port` by default.

        Return None if metrics are disabled or the default port is in use. Metrics reveal the names
        of topics and groups, so a `protected` server defaults to the loopback address. `own_ports`
        are the other ports that the server is about to open.

        This method blocks while it resolves the host name.

        **Raises** FailStop if an explicitly configured address is unavailable.
        """
        if not self.enabled:
            return None
        default = ListenAddress(
            setting="metrics.listen", host="127.0.0.1" if protected else host.strip("[]"), port=port
        )
        (address,) = self.configured_addresses() or [default]
        try:
            if address.port and address.port in own_ports:
                raise CannotListen(address, "another setting of this server already uses this port")
            listener = listen_at(address)
        except CannotListen as error:
            if self.listen:
                raise FailStop(f"the server {error}") from error
            log.warning("metrics.not_started", reason=str(error))
            return None
        log.info("metrics.started", address=join_address(*listener.getsockname()[:2]))
        return listener
