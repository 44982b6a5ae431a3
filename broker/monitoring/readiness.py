"""Judges a member's group by what that member knows, without asking any other server."""

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.registration.registrar import LEADER_ID
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.monitoring.health import Finding, MemberReport, Severity, judge_group


def why_not_ready(broker: BrokerContext, ledger: LedgerStatistics) -> list[str]:
    """The findings by which the group is unavailable, or why this member cannot serve it.

    A low disk is no reason: consumers must reach the member to catch up.
    """
    config = broker.config
    if config.node not in broker.ledger.members.names:
        return [f"{config.node} was not added to {config.broker_name} yet, or was removed"]
    reasons = [
        each.text for each in findings(broker, ledger) if each.severity is Severity.UNAVAILABLE
    ]
    if not reasons and not broker.has_caught_up():
        return [f"{config.node} of {config.broker_name} catches up with its group"]
    return reasons


def findings(broker: BrokerContext, ledger: LedgerStatistics) -> tuple[Finding, ...]:
    """What this member finds missing. It takes a name server that knows it to know the others."""
    members = _members(broker, ledger)
    ids = {LEADER_ID if each.leads else n: each.address for n, each in enumerate(members, 1)}
    known_by = broker.registrar.statistics().known_by
    if broker.config.stable_address and broker.registrar.has_registered:
        known_by = broker.config.namesrv  # clients keep their routes while name servers are down
    routes = {each: ids if each in known_by else {} for each in broker.config.namesrv}
    return judge_group(members, routes)


def followers_up(broker: BrokerContext, ledger: LedgerStatistics) -> dict[str, bool]:
    """Whether each follower is connected and was heard lately; empty unless this member leads."""
    config = broker.ledger.config
    connected = {link.peer for link in ledger.links if link.connected}
    return {
        each.peer: each.peer in connected
        and each.ticks_since_contact * config.tick_ms <= config.election_timeout_ms
        for each in ledger.raft.peers
    }


def _members(broker: BrokerContext, ledger: LedgerStatistics) -> list[MemberReport]:
    config, view = broker.config, broker.view()
    roles = {each.name: each.role for each in broker.ledger.members.views()}
    if view.role == "leader":
        up = followers_up(broker, ledger)
    elif view.leader is not None:  # a leader without a quorum would have stepped down
        up = dict.fromkeys(roles, True)
    else:
        up = {link.peer: link.connected and not broker.ledger.alone for link in ledger.links}
    own, *others = (
        MemberReport(
            broker_name=config.broker_name,
            node=name,
            address=broker.client_address_of(name) or name,
            membership=roles.get(name, ""),
            leads=name == view.leader,
            in_touch=up.get(name, False),
        )
        for name in dict.fromkeys((config.node, *roles))
    )
    return [evolve(own, in_touch=True, leads=own.leads and view.ready), *others]
