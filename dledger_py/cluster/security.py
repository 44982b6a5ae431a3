"""Locates the cluster key and certificates that are needed to connect to a local cluster."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from attrs import frozen

# These are imported lazily, because `dledger cluster down` does not need a client.
if TYPE_CHECKING:
    import ssl

    from dledger_py.admin import Admin


@frozen(kw_only=True)
class SecurityFiles:
    """The file paths from a server's [access] and [tls] settings."""

    key_file: str | None = None
    tls: bool = False
    """Whether the server accepts only TLS connections."""
    ca: str | None = None
    certificate: str | None = None
    key: str | None = None
    issue: bool = False
    """Whether the servers issue certificates with the authority in the key file."""

    @classmethod
    def of(cls, *servers: Mapping[str, str]) -> SecurityFiles:
        """Return the security files for connecting to all *servers*.

        Each argument contains one server's settings. Missing settings are read from the
        environment.
        """
        from dledger_py.runtime.settings import environment_variable

        def values(name: str) -> list[str]:
            return [
                settings.get(name, os.environ.get(environment_variable(name), ""))
                for settings in servers
            ]

        def path(name: str) -> str | None:
            return next((os.path.abspath(value) for value in values(name) if value), None)

        needs_certificate = "required" in values("tls.client_certificates")
        return cls(
            key_file=path("access.key_file"),
            tls="enforcing" in values("tls.mode"),
            ca=path("tls.ca"),
            certificate=path("tls.certificate") if needs_certificate else None,
            key=path("tls.key") if needs_certificate else None,
            issue="true" in map(str.lower, values("tls.issue")),
        )

    def tls_context(self, *, with_certificate: bool = True) -> ssl.SSLContext | bool:
        """Return the `tls` argument for a client of these servers.

        **Raises** InvalidSetting if a key or certificate file is invalid.
        """
        from dledger_py.access.settings import AccessSettings
        from dledger_py.client.errors import InvalidSetting
        from dledger_py.client.transport.tls import make_context
        from dledger_py.runtime.client_tls import TlsSettings

        if not (self.tls and self.issue):
            files = (self.certificate, self.key) if with_certificate else (None, None)
            return self.tls and make_context(self.ca, *files)
        try:
            settings = TlsSettings(
                mode="enforcing",
                issue=True,
                ca=self.ca or "",
                certificate=self.certificate or "",
                key=self.key or "",
            ).for_server(AccessSettings(key_file=self.key_file or ""))
            return settings.command_context(with_certificate=with_certificate) or False
        except ValueError as error:
            raise InvalidSetting(str(error)) from error

    def admin(self, namesrv_address: str, timeout_s: float) -> Admin:
        """Return an `Admin` with all permissions.

        **Raises** InvalidSetting if a key or certificate file is invalid.
        """
        from dledger_py.admin import Admin

        tls = self.tls_context()
        if self.key_file is None:
            return Admin(namesrv_address, timeout_s, tls=tls)
        return Admin.with_cluster_key(namesrv_address, self.key_file, timeout_s=timeout_s, tls=tls)


def shared_settings(broker_settings: Mapping[str, str]) -> dict[str, str]:
    """Return the broker settings that the name server also needs."""
    return {
        key: value for key, value in broker_settings.items() if key.startswith(("access.", "tls."))
    }
