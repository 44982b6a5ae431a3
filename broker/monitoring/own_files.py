"""Reads the state of a member's certificates and backups, for its metrics and its report."""

from dledger_py.backup.backup_time import last_backup_s
from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.runtime.certificates import CertificateStatus


def certificates_of(
    broker: BrokerContext, shared_credentials: PeerCredentials | None
) -> dict[str, CertificateStatus]:
    """Return the state of each certificate, by its purpose. The ledger must be running.

    `shared_credentials` belong to a peer listener that several broker groups share.
    """
    members = shared_credentials or broker.ledger.parts.links.credentials
    sources = (("clients", broker.tls), ("members", members))
    return {purpose: source.status() for purpose, source in sources if source is not None}


def backup_time_of(broker: BrokerContext) -> float | None:
    """Return the time of the last backup, 0 if all attempts failed, or None if there were none."""
    return last_backup_s(broker.config.data_dir)
