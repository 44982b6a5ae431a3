"""How the owner of a local cluster reaches its servers: with their own key and certificate."""

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from attrs import frozen

if TYPE_CHECKING:  # imported when they are used: `dledger cluster down` needs no client
    from dledger_py.admin import Admin


@frozen(kw_only=True)
class SecurityFiles:
    """The paths in a server's settings [access] and [tls]."""

    key_file: str | None = None
    tls: bool = False
    """Whether the server takes only TLS."""
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None

    @classmethod
    def of(cls, *servers: Mapping[str, str]) -> "SecurityFiles":
        """What suits all *servers*, given their `--set` settings and this environment."""
        from dledger_py.runtime.settings import variable_of

        def values(name: str) -> list[str]:
            return [each.get(name, os.environ.get(variable_of(name), "")) for each in servers]

        def path(name: str) -> str | None:
            return next((os.path.abspath(value) for value in values(name) if value), None)

        shows_certificate = "required" in values("tls.client_certificates")
        return cls(
            key_file=path("access.key_file"),
            tls="enforcing" in values("tls.mode"),
            ca=path("tls.ca"),
            certificate=path("tls.certificate") if shows_certificate else None,
            key=path("tls.key") if shows_certificate else None,
        )

    def admin(self, namesrv_address: str, timeout_s: float) -> "Admin":
        """An Admin that may do everything. **Raises** InvalidSetting."""
        from dledger_py.admin import Admin
        from dledger_py.client.transport.tls import make_context

        tls = self.tls and make_context(self.ca, self.certificate, self.key)
        if self.key_file is None:
            return Admin(namesrv_address, timeout_s, tls=tls)
        return Admin.with_cluster_key(namesrv_address, self.key_file, timeout_s=timeout_s, tls=tls)


def shared_settings(of_brokers: Mapping[str, str]) -> dict[str, str]:
    """The settings of brokers that their name server needs, too."""
    return {key: value for key, value in of_brokers.items() if key.startswith(("access.", "tls."))}
