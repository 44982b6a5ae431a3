"""Builds the report of a broker or a name server on its own protection, for `dledger health`.

Invariant: Only a server that enforces access control reports its users and its key's fingerprint,
because every client can read the report of any other server.
"""

from collections.abc import Mapping

from dledger_py.access.settings import AccessSettings
from dledger_py.monitoring.protection import ServerProtection
from dledger_py.remoting.commands.key_files import KeyStatus
from dledger_py.runtime.certificates import DAY_S, WARNING_DAYS, CertificateStatus
from dledger_py.runtime.client_tls import TlsSettings


def describe_protection(
    access: AccessSettings,
    tls: TlsSettings,
    keys: KeyStatus,
    certificates: Mapping[str, CertificateStatus],
    now_s: float,
) -> ServerProtection:
    """Describe what both kinds of servers have. `certificates` is keyed by their purpose."""
    problems = {f"certificate for {name}": status.problem for name, status in certificates.items()}
    problems["key file"] = keys.problem
    disclosed_keys = keys if access.enforces else KeyStatus()
    return ServerProtection(
        access_mode=access.mode,
        tls_mode=tls.mode,
        plain_text_from=tuple(tls.plain_text_from) if tls.mode == "enforcing" else (),
        expires_in_s={
            purpose: expiry.at.timestamp() - now_s
            for purpose, status in certificates.items()
            if (expiry := status.deadline) and expiry.at.timestamp() - now_s < WARNING_DAYS * DAY_S
        },
        rejected_files={file: problem for file, problem in problems.items() if problem},
        key_fingerprint=disclosed_keys.fingerprint,
        is_rotating_key=disclosed_keys.is_rotating,
        locked_out_users=disclosed_keys.locked_out_users,
    )
