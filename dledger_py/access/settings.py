"""The table `[access]` of a broker's or name server's settings."""

from pathlib import Path

import structlog
from attrs import frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.runtime.port_checks import is_loopback
from dledger_py.runtime.settings import SettingsError, setting

log = structlog.get_logger()


@frozen(kw_only=True)
class AccessSettings:
    """Whether this server checks who sends a request, and what that user may do."""

    mode: str = setting(
        "disabled",
        doc="disabled; permissive: serve all, and log what would be refused; enforcing: refuse it",
    )
    key_file: str = setting(
        "", doc="the key that all servers of the cluster share, from `dledger access keygen`"
    )

    def __attrs_post_init__(self) -> None:
        if self.mode not in {"disabled", "permissive", "enforcing"}:
            raise ValueError(
                f"access.mode = {self.mode!r}: it is 'disabled', 'permissive' or 'enforcing'"
            )
        if self.mode != "disabled" and not self.key_file:
            raise ValueError(
                f"access.mode = {self.mode!r} needs access.key_file: run `dledger access keygen"
                " cluster.key`, and start every server with --set access.key_file=cluster.key"
            )

    @property
    def enforces(self) -> bool:
        return self.mode == "enforcing"

    def read_keys(self) -> ClusterKeys | None:
        """**Blocks** for the disk. **Raises** SettingsError."""
        try:
            return ClusterKeys.read(Path(self.key_file)) if self.key_file else None
        except ValueError as error:
            raise SettingsError(f"access.key_file: {error}") from error

    def check_start(self, host: str, port: int) -> None:
        """Try the key file, and warn if other machines reach an open server.

        **Blocks** for the disk and the resolver. **Raises** SettingsError.
        """
        self.read_keys()
        if not self.enforces and not is_loopback(host):
            log.warning(
                "access.not_enforced",
                listen=f"{host}:{port}",
                reason="every client that reaches this port may read, write and delete everything;"
                " see docs/operations/access-control.md",
            )
