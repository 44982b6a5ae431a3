"""Evaluates the health of a broker group using only this member's local state.

A probe that queried other servers would fail whenever they did, and would need credentials.
"""

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.registration.registrar import LEADER_ID
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.monitoring.health import (
    Finding,
    MemberReport,
    Severity,
    describe_outdated,
    evaluate_group,
)


def why_not_ready(broker: BrokerContext, ledger: LedgerStatistics) -> list[str]:
    """Return the reasons why the broker group is unavailable or this member cannot serve clients.

    Low disk space does not count, because consumers must still be able to read from the member.
    A standby member that follows the leader is ready, because it forwards writes.
    """
    config, sites = broker.config, broker.ledger.sites
    if broker.watch.is_waiting:
        return _why_not_ready_while_waiting(broker)
    if sites.state in ("fenced", "superseded"):
        return [f"{config.node} of {config.broker_name} {describe_outdated(sites.state)}"]
    if conflict := broker.registrar.reservation.conflict:
        return [conflict]
    if config.node not in broker.ledger.members.names:
        return [f"{config.node} is joining or leaving {config.broker_name}"]
    reasons = [
        finding.text
        for finding in findings(broker, ledger)
        if finding.severity is Severity.UNAVAILABLE
    ]
    if not reasons and not broker.has_caught_up():
        return [f"{config.node} of {config.broker_name} is catching up with its group"]
    return reasons


def _why_not_ready_while_waiting(broker: BrokerContext) -> list[str]:
    """A waiting process is ready, unless its group misses it or that would attract clients."""
    config = broker.config
    if broker.watch.is_listed:
        return [f"{config.broker_name} has a member {config.node}, but this process lacks its data"]
    if config.stable_address and not config.machine_groups:
        return [f"{config.node} has not been added to {config.broker_name} yet, or was removed"]
    return []


def findings(broker: BrokerContext, ledger: LedgerStatistics) -> tuple[Finding, ...]:
    """Return the problems that this member can detect in its broker group.

    If a name server knows this member, it is assumed to know the other members too.
    """
    members = _members(broker, ledger)
    ids = {LEADER_ID if member.leads else n: member.address for n, member in enumerate(members, 1)}
    known_by = broker.registrar.statistics().known_by
    if broker.config.stable_address and broker.registrar.has_registered:
        known_by = broker.config.namesrv  # Clients keep their routes while name servers are down.
    routes = {
        name_server: ids if name_server in known_by else {} for name_server in broker.config.namesrv
    }
    return evaluate_group(members, routes)


def followers_up(broker: BrokerContext, ledger: LedgerStatistics) -> dict[str, bool]:
    """Report whether each follower is connected and has responded recently.

    The result is empty unless this member is the leader.
    """
    config = broker.ledger.config
    connected = {link.peer for link in ledger.links if link.connected}
    return {
        follower.peer: follower.peer in connected
        and follower.ticks_since_contact * config.tick_ms <= config.election_timeout_ms
        for follower in ledger.raft.peers
    }


def _members(broker: BrokerContext, ledger: LedgerStatistics) -> list[MemberReport]:
    config, view = broker.config, broker.view()
    roles = {member.name: member.role for member in broker.ledger.members.views()}
    if view.role == "leader":
        up = followers_up(broker, ledger)
    elif view.leader is not None:  # A leader without a quorum would have stepped down.
        up = dict.fromkeys(roles, True)
    else:
        up = {link.peer: link.connected and not broker.ledger.alone for link in ledger.links}
    own_report, *others = (
        MemberReport(
            broker_name=config.broker_name,
            node=name,
            address=broker.client_address_of(name) or name,
            membership=roles.get(name, ""),
            leads=name == view.leader,
            is_active=up.get(name, False),
        )
        for name in dict.fromkeys((config.node, *roles))
    )
    return [evolve(own_report, is_active=True, leads=own_report.leads and view.ready), *others]
