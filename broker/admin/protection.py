"""Reports how a member is protected, and when it was backed up, for `dledger health`."""

from attrs import frozen
from msgspec.structs import replace

from dledger_py.access.protection_report import describe_protection
from dledger_py.broker.admin.key_files import BrokerKeyFileHandler
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring.own_files import backup_time_of, certificates_of
from dledger_py.ledger.peers.credentials import PeerCredentials


@frozen
class MemberProtection:
    """Reads the settings, the certificates and the key file that are in use."""

    broker: BrokerContext
    shared_credentials: PeerCredentials | None

    def to_table(self) -> dict[str, str]:
        """Return a part of the runtime statistics. RocketMQ does not have these keys."""
        broker, config, ledger = self.broker, self.broker.config, self.broker.ledger
        if ledger.statistics() is None:
            return {}
        now_s = broker.environment.host.now_ns() / 1e9
        keys = BrokerKeyFileHandler(broker).status()
        certificates = certificates_of(broker, self.shared_credentials)
        report = describe_protection(config.access, config.tls, keys, certificates, now_s)
        if len(ledger.members.names) > 1:
            has_tls = "members" in certificates
            report = replace(
                report,
                has_plain_text_members=not has_tls,
                admits_unproven_members=not (has_tls or ledger.requires_proof),
            )
        table = report.to_table()
        if (backup_s := backup_time_of(broker)) is not None:
            table["backupAgeSeconds"] = str(max(0, round(now_s - backup_s))) if backup_s else ""
        return table
