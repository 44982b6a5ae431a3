"""Finds the certificates that a member uses."""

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
