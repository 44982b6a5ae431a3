"""The configuration of a name server; `dledger namesrv --print-config` shows it."""

from pathlib import Path
from typing import Final

from attrs import Factory, frozen

from dledger_py.access.settings import AccessSettings
from dledger_py.monitoring.settings import MetricsSettings
from dledger_py.namesrv.loopback import check_shown_as
from dledger_py.namesrv.records import RoutePolicy
from dledger_py.runtime.client_tls import TlsSettings
from dledger_py.runtime.logs import check_level
from dledger_py.runtime.settings import setting

EXPIRY_SCAN_MS_MAX: Final = 120_000
"""Brokers are removed after two minutes of silence; a longer period would keep them longer."""


@frozen(kw_only=True)
class NamesrvConfig:
    """One name server. Name servers do not replicate: brokers register with each of them."""

    listen: str = setting("127.0.0.1:9876", doc="host:port for brokers and clients")
    data_dir: Path = setting(
        Path("data/namesrv"), doc="folder of kvConfig.json and of settings changed while it runs"
    )
    expiry_scan_ms: int = setting(
        5000, doc="how often silent brokers are removed, in ms (Java: the same)"
    )
    anonymous_routes: bool = setting(
        False, doc="under access control, give routes to clients that do not sign the request"
    )
    loopback_brokers_as: str = setting(
        "", doc="host that clients from outside get for brokers at 127.0.0.1; auto: the one reached"
    )
    write_only_names: bool = setting(
        False, doc="let Apache's producers retry at a follower if a group has no stable_address"
    )
    log_level: str = setting("info", doc="debug, info, warning or error")
    policy: RoutePolicy = Factory(RoutePolicy)
    access: AccessSettings = Factory(AccessSettings)
    tls: TlsSettings = Factory(TlsSettings)
    metrics: MetricsSettings = Factory(MetricsSettings)

    def __attrs_post_init__(self) -> None:
        host, _, port = self.listen.rpartition(":")
        if not host or not port.isdecimal() or int(port) > 65535:
            raise ValueError(f"listen = {self.listen!r}: host:port is expected")
        if not 1 <= self.expiry_scan_ms <= EXPIRY_SCAN_MS_MAX:
            raise ValueError(
                f"expiry_scan_ms = {self.expiry_scan_ms}: 1 to {EXPIRY_SCAN_MS_MAX} are possible"
            )
        check_shown_as(self.loopback_brokers_as)
        check_level("log_level", self.log_level)

    @property
    def listen_address(self) -> tuple[str, int]:
        host, _, port = self.listen.rpartition(":")
        return host.strip("[]"), int(port)
