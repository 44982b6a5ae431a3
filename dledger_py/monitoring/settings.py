"""The table `[metrics]` of a server, and the port that it describes."""

import socket
from collections.abc import Collection

import structlog
from attrs import frozen

from dledger_py.actors import FailStop
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, listen_at
from dledger_py.runtime.settings import setting

log = structlog.get_logger()


@frozen(kw_only=True)
class MetricsSettings:
    """The HTTP port for metrics and probes."""

    enabled: bool = setting(True, doc="serve /metrics, /livez and /readyz")
    listen: str = setting(
        "",
        doc="host:port for them; by default 5557 (a name server: 5558) at the host of listen, or"
        " at 127.0.0.1 under access control or enforced TLS",
    )

    def __attrs_post_init__(self) -> None:
        host, _, port = self.listen.rpartition(":")
        if self.listen and not (host and port.isdecimal() and int(port) <= 65535):
            raise ValueError(f"listen = {self.listen!r}: host:port is expected")

    def given_addresses(self) -> list[ListenAddress]:
        """The address in `listen`, if there is one and metrics are on."""
        if not (self.enabled and self.listen):
            return []
        host, _, port = self.listen.rpartition(":")
        return [ListenAddress(setting="metrics.listen", host=host.strip("[]"), port=int(port))]

    def open_port(
        self, host: str, port: int, *, protected: bool, own_ports: Collection[int]
    ) -> socket.socket | None:
        """Listen as the settings say, by default at `host` and `port`. None if metrics are off, or
        the default port is taken.

        Metrics name topics and groups, so a server that is `protected` defaults to
        loopback. `own_ports` are those that the server is about to open.

        **Blocks** for the resolver. **Raises** FailStop.
        """
        if not self.enabled:
            return None
        default = ListenAddress(
            setting="metrics.listen", host="127.0.0.1" if protected else host.strip("[]"), port=port
        )
        (wanted,) = self.given_addresses() or [default]
        try:
            if wanted.port and wanted.port in own_ports:
                raise CannotListen(wanted, "another setting of this server has that port")
            listener = listen_at(wanted)
        except CannotListen as error:
            if self.listen:
                raise FailStop(f"the server {error}") from error
            log.warning("metrics.not_started", reason=str(error))
            return None
        log.info("metrics.started", address=join_address(*listener.getsockname()[:2]))
        return listener
