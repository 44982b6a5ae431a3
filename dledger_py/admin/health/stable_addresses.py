"""Checks that the servers agree on a group's stable address, and that the address works.

This module does no I/O. An operator adds, changes or removes the setting on one member at a time,
and waits for `dledger health` to succeed after each restart. A disagreement between members is
therefore reported only as a note, provided that all advertised addresses are reachable.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from attrs import evolve

from dledger_py.admin.records import (
    MembersOutOfReach,
    MemberState,
    NameServerState,
    StableAddressState,
)
from dledger_py.admin.requests.membership import at_active_site
from dledger_py.client.errors import ClientError, TlsFailed, Unreachable
from dledger_py.monitoring.health import Finding, Severity

FINDING_SUBJECT: Final = "stable address"


def addresses_of(
    members: Sequence[MemberState], name_servers: Sequence[NameServerState]
) -> tuple[str, ...]:
    """Return the stable addresses of one broker group.

    The addresses that name servers advertise come first, followed by any others in the members'
    settings. There is at most one address unless the servers disagree.
    """
    advertised = _advertised_addresses(members[0].broker_name, name_servers).values()
    configured = (member.stable_address for member in members)
    return tuple(filter(None, dict.fromkeys((*advertised, *configured))))


def standby_addresses(
    members: Sequence[MemberState], name_servers: Sequence[NameServerState]
) -> dict[str, MemberState]:
    """Return the stable addresses that only a group's standby site has, each with a member."""
    active = addresses_of(at_active_site(members), name_servers)
    return {
        member.stable_address: member
        for member in members
        if member.site_state == "standby" and member.stable_address not in ("", *active)
    }


def evaluate_standby_addresses(
    members: Sequence[MemberState],
    name_servers: Sequence[NameServerState],
    states: Sequence[StableAddressState],
) -> list[Finding]:
    """Return the problems with the stable address that clients would use after a failover."""
    own = standby_addresses(members, name_servers)
    findings = [  # With a member's name, a finding does not count against the active site.
        evolve(
            finding := _failure_finding(state, {}),
            text=f"at the standby site, {finding.text}",
            node=own[state.address].node,
        )
        for state in states
        if state.failure is not None and state.address in own
    ]
    return findings + [
        Finding(
            severity=Severity.NOTE,
            about=FINDING_SUBJECT,
            text=f"{member.node} of {member.broker_name}, a standby member, has the active site's "
            f"stable address {member.stable_address}, which must survive the loss of that site",
            broker_name=member.broker_name,
            node=member.node,
        )
        for member in members
        if member.site_state == "standby" and member.stable_address not in ("", *own)
    ]


def describe_wrong_broker(runtime: Mapping[str, str], members: Sequence[MemberState]) -> str | None:
    """Check that the *runtime* statistics came from one of *members*.

    Return a description of the problem, or None if there is no problem.
    """
    address = runtime.get("memberAddress")
    if address is None:  # Apache's brokers do not report it.
        return "it leads to a broker that is not a member of this group"
    for member in members:
        if address in (member.address, member.runtime.get("memberAddress")):
            return None
    return (
        f"it leads to {runtime.get('raftNode')} of {runtime.get('brokerName')} at {address}, which"
        " is not a member of this group"
    )


def evaluate_stable_address(
    members: Sequence[MemberState],
    name_servers: Sequence[NameServerState],
    states: Sequence[StableAddressState],
) -> list[Finding]:
    """Return the problems with one broker group's stable address.

    *states* contains the results for the addresses that were tried.
    """
    name = members[0].broker_name
    advertised = _advertised_addresses(name, name_servers)
    findings = [
        _failure_finding(state, advertised) for state in states if state.failure is not None
    ]
    nodes_by_address: dict[str, list[str]] = {}
    for member in members:
        if member.failure is None:
            nodes_by_address.setdefault(member.stable_address, []).append(member.node)
    if len(nodes_by_address) > 1:
        return [*findings, _disagreement_finding(name, nodes_by_address)]
    for configured_address in nodes_by_address:
        findings += [
            _mismatch_finding(name, name_server, configured_address, address)
            for name_server, address in advertised.items()
            if address != configured_address
        ]
    return findings


def members_unreachable_error(
    broker_name: str, address: str, members: Iterable[str]
) -> MembersOutOfReach:
    """Return the error for a group that is reachable only at its stable address."""
    return MembersOutOfReach(
        address,
        f"{broker_name} responds at its stable address {address}, but none of its members can be"
        f" reached from this machine: {', '.join(filter(None, members))}",
    )


def describe_failure(address: str, error: ClientError) -> str:
    """Explain why a request to a stable address failed, and what the operator should check."""
    if isinstance(error, TlsFailed):
        host = address.rpartition(":")[0]
        reason = error.reason.rstrip(".")
        return f"{reason}. The certificate of every member must be valid for {host}"
    reason = error.reason if isinstance(error, Unreachable) else error.args[0]
    return f"{reason}. Check the load balancer"


def _advertised_addresses(
    broker_name: str, name_servers: Sequence[NameServerState]
) -> dict[str, str]:
    """Return the stable address that each name server advertises for the group.

    The value is empty if a name server advertises none. Name servers that do not list the group are
    omitted.
    """
    return {
        name_server.address: name_server.stable_addresses.get(broker_name, "")
        for name_server in name_servers
        if name_server.info is not None and broker_name in name_server.info.broker_addr_table
    }


def _failure_finding(state: StableAddressState, advertised: Mapping[str, str]) -> Finding:
    clients_get_only_this = set(advertised.values()) == {state.address}
    return Finding(
        severity=Severity.UNAVAILABLE if clients_get_only_this else Severity.DEGRADED,
        about=FINDING_SUBJECT,
        text=f"the stable address {state.address} of {state.broker_name} does not work:"
        f" {state.failure}",
        broker_name=state.broker_name,
        address=state.address,
    )


def _disagreement_finding(
    broker_name: str, nodes_by_address: Mapping[str, Sequence[str]]
) -> Finding:
    settings = "; ".join(
        f"{address or 'none'} on {', '.join(nodes)}" for address, nodes in nodes_by_address.items()
    )
    return Finding(
        severity=Severity.NOTE,
        about=FINDING_SUBJECT,
        text=f"the members of {broker_name} have different stable addresses ({settings}): set the"
        " same stable_address on all of them",
        broker_name=broker_name,
    )


def _mismatch_finding(
    broker_name: str, name_server: str, configured: str, advertised: str
) -> Finding:
    if advertised:
        text = (
            f"gives clients the stable address {advertised} for {broker_name}, but the members "
            f"that responded are configured with {configured or 'none'}"
        )
    else:
        text = (
            f"does not give clients the stable address {configured} of {broker_name}, so they are"
            " slow to find a new leader. The name server must run dledger-py"
        )
    return Finding(
        severity=Severity.DEGRADED,
        about=FINDING_SUBJECT,
        text=f"name server {name_server} {text}",
        broker_name=broker_name,
        address=name_server,
    )
