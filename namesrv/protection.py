"""Reports how a name server is protected, for `dledger health`."""

from attrs import frozen
from msgspec.structs import replace

from dledger_py.access.key_requests import KeyFileHandler
from dledger_py.access.protection_report import describe_protection
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.client_tls import ClientTls


@frozen
class NameServerProtection:
    """Reads the settings, the certificate and the key file that are in use."""

    config: NamesrvConfig
    tls: ClientTls | None
    keys: KeyFileHandler

    def to_table(self) -> dict[str, str]:
        """Return the report as a part of the name server's settings."""
        config, now_s = self.config, self.keys.host.now_ns() / 1e9
        certificates = {"clients": self.tls.status()} if self.tls else {}
        report = describe_protection(
            config.access, config.tls, self.keys.status(), certificates, now_s
        )
        return replace(report, anonymous_routes=config.anonymous_routes).to_table()
