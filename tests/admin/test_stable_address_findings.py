"""Tests of the findings that `dledger health` reports about a stable address."""

import pytest
from attrs import evolve

from dledger_py.admin.health.health import Severity, evaluate_health
from dledger_py.admin.health.stable_addresses import (
    addresses_of,
    describe_failure,
    describe_wrong_broker,
)
from dledger_py.admin.records import StableAddressState
from dledger_py.admin.requests.membership import identify_members, merge_cluster_info
from dledger_py.client.errors import TlsFailed
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from tests.admin.member_reports import down, member, name_server

VIP, OTHER = "vip:1", "other:1"
NOTE, DEGRADED, UNAVAILABLE = Severity


def members(*addresses):
    return identify_members(
        [
            member(number, stableAddress=address, memberAddress=f"h:{number}")
            for number, address in enumerate(addresses)
        ]
    )


def showing(stable_address, address="ns1"):
    shown = {"broker-a": stable_address} if stable_address else {}
    return evolve(name_server(0, 1, 2, address=address), stable_addresses=shown)


def works(address=VIP, **figures):
    runtime = member(1, **figures).runtime
    return StableAddressState(broker_name="broker-a", address=address, runtime=runtime)


def refuses(address=VIP):
    return StableAddressState(broker_name="broker-a", address=address, failure="refused")


AGREEING = members(VIP, VIP, VIP)
OUT_OF_REACH = [down(0), down(1), down(2)]
CASES = {
    "it works": ([showing(VIP)], AGREEING, [works()], []),
    "it does not work": (
        [showing(VIP)],
        AGREEING,
        [refuses()],
        [(UNAVAILABLE, "the stable address vip:1 of broker-a does not work: refused")],
    ),
    "a name server does not show it": (
        [showing(VIP), showing("", "ns2")],
        AGREEING,
        [works()],
        [(DEGRADED, "name server ns2 does not give clients the stable address vip:1")],
    ),
    "a name server shows another": (
        [showing(VIP), showing(OTHER, "ns2")],
        AGREEING,
        [works(), works(OTHER)],
        [(DEGRADED, "name server ns2 gives clients the stable address other:1")],
    ),
    "it is being introduced": (
        [showing("")],
        members(VIP, "", ""),
        [works()],
        [(NOTE, "different stable addresses (vip:1 on n0; none on n1, n2)")],
    ),
    "it is being introduced before the load balancer runs": (
        [showing("")],
        members(VIP, "", ""),
        [refuses()],
        [(DEGRADED, "vip:1 of broker-a does not work"), (NOTE, "different stable addresses")],
    ),
    "a follower has a misspelt one": (
        [showing(VIP)],
        members(VIP, VIP, OTHER),
        [works(), refuses(OTHER)],
        [(DEGRADED, "other:1 of broker-a does not work"), (NOTE, "other:1 on n2")],
    ),
    "only the stable address is in reach": (
        [showing(VIP)],
        OUT_OF_REACH,
        [works()],
        [(DEGRADED, "none of its members can be reached from this machine: h:0, h:1, h:2")],
    ),
    "only the stable address is in reach, and there is no leader": (
        [showing(VIP)],
        OUT_OF_REACH,
        [works(raftLeader="")],
        [(UNAVAILABLE, "has no leader"), (DEGRADED, "Their state is unknown")],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_each_situation_has_its_findings_and_severities(case):
    name_servers, group, stable, expected = CASES[case]

    findings = evaluate_health(name_servers, group, stable=stable).findings

    assert [severity for severity, _ in expected] == [finding.severity for finding in findings]
    for (_, text), finding in zip(expected, findings, strict=True):
        assert text in finding.text


def test_addresses_from_name_servers_and_members_are_each_tried_once():
    assert (VIP, OTHER) == addresses_of(members(OTHER, VIP, ""), [showing(""), showing(VIP)])


def test_a_broker_of_the_same_name_in_another_cluster_is_not_a_member():
    stranger = member(1, memberAddress="staging:1", brokerName="broker-a").runtime

    assert "n1 of broker-a at staging:1" in describe_wrong_broker(stranger, AGREEING)
    assert describe_wrong_broker(AGREEING[1].runtime, AGREEING) is None


def test_a_broker_that_reports_no_member_address_is_not_a_member():
    assert "not a member" in describe_wrong_broker({"brokerVersionDesc": "V5_3_1"}, AGREEING)


def test_a_certificate_without_the_stable_host_name_is_explained():
    error = TlsFailed("mq.test:10911", "its certificate is not accepted: Hostname mismatch")

    assert describe_failure("mq.test:10911", error).endswith("member must be valid for mq.test")


@pytest.mark.parametrize("order", [1, -1])
def test_a_stable_address_is_not_merged_with_the_members_of_an_older_name_server(order):
    older = BrokerData(broker_name="a", broker_addrs={0: "h:0", 2: "h:1"})
    newer = evolve(older, broker_addrs={0: VIP}, member_addrs=older.broker_addrs)

    found = merge_cluster_info(
        ClusterInfo(broker_addr_table={"a": group}) for group in [older, newer][::order]
    )

    assert newer == found.broker_addr_table["a"]
