"""The settings of the gRPC port, for a broker's `[grpc]` table and for `dledger proxy`."""

from pathlib import Path
from typing import Final

from attrs import Factory, frozen

from dledger_py.access.settings import AccessSettings
from dledger_py.client.local_addresses import LocalBroker
from dledger_py.monitoring.settings import MetricsSettings
from dledger_py.remoting import proxy_protocol
from dledger_py.runtime.client_tls import TlsSettings
from dledger_py.runtime.logs import check_level
from dledger_py.runtime.settings import derived, setting

DEFAULT_PORT: Final = 8081  # the same as in Apache's proxy
MEMORY_MIN_BYTES: Final = 16 << 20  # enough for a few messages of 4 MiB

_MEMORY_DOC: Final = (
    "memory for the calls and messages of gRPC clients, in bytes; 0 selects a quarter of the "
    "memory available to the process, between 64 MiB and 1 GiB"
)


@frozen(kw_only=True)
class GrpcSettings:
    """The settings of the proxy that runs inside a broker's process."""

    enabled: bool = setting(True, doc="serve RocketMQ 5's gRPC clients in this process")
    listen: str = setting(
        "",
        doc=f"host:port for gRPC clients; by default, port {DEFAULT_PORT} (if free) on the "
        "broker's listen host",
    )
    memory_bytes: int = setting(0, doc=_MEMORY_DOC)

    def __attrs_post_init__(self) -> None:
        if self.listen:
            _split("listen", self.listen)
        if self.memory_bytes > 0:  # The broker checks the range of all its numeric settings.
            _check_memory(self.memory_bytes)


@frozen(kw_only=True)
class ProxyConfig:
    """The settings of a standalone proxy. Proxies are stateless, so a cluster can have many."""

    listen: str = setting(f"127.0.0.1:{DEFAULT_PORT}", doc="host:port for gRPC clients")
    namesrv: tuple[str, ...] = setting(
        ("127.0.0.1:9876",), doc="addresses of the cluster's name servers"
    )
    data_dir: Path = setting(Path("data/proxy"), doc="directory for the self-signed certificate")
    memory_bytes: int = setting(0, doc=_MEMORY_DOC)
    proxy_protocol_from: tuple[str, ...] = setting((), doc=proxy_protocol.SETTING_DOC)
    log_level: str = setting("info", doc="debug, info, warning or error")
    access: AccessSettings = Factory(AccessSettings)
    tls: TlsSettings = Factory(TlsSettings)
    metrics: MetricsSettings = Factory(MetricsSettings)
    local_brokers: tuple[LocalBroker, ...] = derived(())
    """For a built-in proxy, the brokers on its machine."""

    def __attrs_post_init__(self) -> None:
        _split("listen", self.listen)
        if not self.namesrv:
            raise ValueError("namesrv is empty; a proxy needs a name server to find the brokers")
        for address in self.namesrv:
            _split("namesrv", address)
        _check_memory(self.memory_bytes)
        proxy_protocol.TrustedBalancers(self.proxy_protocol_from)  # This validates the entries.
        check_level("log_level", self.log_level)
        # The record is frozen, but it is still being initialised.
        object.__setattr__(self, "tls", self.tls.for_server(self.access, [self.listen]))

    @property
    def listen_address(self) -> tuple[str, int]:
        return _split("listen", self.listen)


def _split(name: str, address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"{name} = {address!r}: expected host:port")
    return host.strip("[]"), int(port)


def _check_memory(size_bytes: int) -> None:
    if size_bytes and size_bytes < MEMORY_MIN_BYTES:
        raise ValueError(f"memory_bytes = {size_bytes}: must be 0 or at least {MEMORY_MIN_BYTES}")
