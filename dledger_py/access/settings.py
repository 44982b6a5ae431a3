"""The `[access]` table in the settings of a broker or name server."""

from pathlib import Path

import structlog
from attrs import frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.runtime.port_checks import is_loopback
from dledger_py.runtime.settings import SettingsError, setting

log = structlog.get_logger()


@frozen(kw_only=True)
class AccessSettings:
    """The settings that control whether this server authenticates and authorises requests."""

    mode: str = setting(
        "disabled",
        doc="disabled, permissive (serve all requests and log those that would be rejected) or "
        "enforcing (reject them)",
    )
    key_file: str = setting(
        "", doc="file with the key that all servers share; create it with `dledger access keygen`"
    )

    def __attrs_post_init__(self) -> None:
        if self.mode not in {"disabled", "permissive", "enforcing"}:
            raise ValueError(
                f"access.mode = {self.mode!r}: expected 'disabled', 'permissive' or 'enforcing'"
            )
        if self.mode != "disabled" and not self.key_file:
            raise ValueError(
                f"access.mode = {self.mode!r} requires access.key_file; run `dledger access "
                "keygen cluster.key`, and start every server with --set "
                "access.key_file=cluster.key"
            )

    @property
    def enforces(self) -> bool:
        return self.mode == "enforcing"

    def read_keys(self) -> ClusterKeys | None:
        """Read the key file, or return None if no key file is configured.

        **Blocks** on file I/O. **Raises** SettingsError if the file is unusable.
        """
        try:
            return ClusterKeys.read(Path(self.key_file)) if self.key_file else None
        except ValueError as error:
            raise SettingsError(f"access.key_file: {error}") from error

    def check_start(self, host: str, port: int) -> None:
        """Validate the key file, and warn if an unprotected server is reachable by other machines.

        **Blocks** on file I/O and DNS lookups. **Raises** SettingsError if the key file is
        unusable.
        """
        self.read_keys()
        if not self.enforces and not is_loopback(host):
            log.warning(
                "access.not_enforced",
                listen=f"{host}:{port}",
                reason="every client that reaches this port may read, write and delete everything;"
                " see docs/guide/operations/access-control.md",
            )
