"""Tests the findings and the advice of the health check for disks."""

import re

from attrs import evolve

from dledger_py.admin.health.health import Severity, evaluate_health
from dledger_py.admin.requests.membership import identify_members
from dledger_py.monitoring.disk_space import Holder, Holdings
from dledger_py.remoting.commands.json_bodies import encode_body
from tests.admin.member_reports import member, name_server

MIB = 1 << 20
JOBS = Holder(
    kind="backlog", size_bytes=700 * MIB, log_bytes=700 * MIB, topic="Jobs", groups=("workers",)
)
HOLDINGS = Holdings(
    holders=(JOBS,),
    held_bytes=700 * MIB,
    log_bytes=720 * MIB,
    active_segment_bytes=20 * MIB,
    segment_bytes=64 * MIB,
)


def report(*, used, free, stored=720, holdings=HOLDINGS, **figures):
    """Evaluate three members with these sizes in MiB, and a floor of 100 MiB."""
    figures = {
        "diskUsedBytes": str(used * MIB),
        "diskFreeBytes": str(free * MIB),
        "diskFloorBytes": str(100 * MIB),
        "storedBytes": str(stored * MIB),
        "diskRefusesSends": str(free < 100).lower(),
        "diskHoldings": encode_body(holdings).decode(),
    } | figures
    members = identify_members([member(number, **figures) for number in range(3)])
    return evaluate_health((name_server(0, 1, 2),), members)


def advice(health):
    return "\n".join(item.text for item in health.findings if item.text.startswith("to make room"))


def commands(health):
    return re.findall("`dledger admin (.*?)`", advice(health))


def test_a_workstations_large_disk_is_only_worth_a_note():
    health = report(used=800_000, free=200_000)

    assert health.healthy
    assert "is 80% full" in health.findings[0].text
    assert report(used=800_000, free=200_000, stored=700_000).severity is Severity.DEGRADED


def test_members_on_one_disk_do_not_count_as_other_programs():
    health = report(used=2160, free=90, diskId="host:801")

    assert "other programs" not in advice(health)
    assert commands(health)[0] == "purgeQueue -g workers -t Jobs"
    assert "other programs" in advice(report(used=2160, free=90))


def test_no_work_is_dropped_if_finished_messages_free_enough():
    jobs = evolve(JOBS, size_bytes=200 * MIB, log_bytes=200 * MIB)
    holdings = evolve(HOLDINGS, holders=(jobs,), held_bytes=200 * MIB, spare_bytes=500 * MIB)

    assert commands(report(used=720, free=90, holdings=holdings)) == [
        "updateBrokerConfig -b broker-a -k retentionBytes -v 162MiB"
    ]


def test_no_work_is_dropped_while_released_chunks_are_being_deleted():
    health = report(used=720, free=90, holdings=evolve(HOLDINGS, released_bytes=400 * MIB))

    assert commands(health) == []
    assert "wait for" in advice(health)


def test_the_advice_says_if_a_limit_would_delete_unfinished_work():
    holdings = evolve(
        HOLDINGS, holders=(), held_bytes=0, spare_bytes=700 * MIB, keeps_unfinished=False
    )

    assert "even unfinished ones" in advice(report(used=720, free=90, holdings=holdings))


def test_a_floor_that_leaves_no_room_for_one_segment_is_lowered():
    holdings = Holdings(log_bytes=30 * MIB, active_segment_bytes=30 * MIB, segment_bytes=64 * MIB)

    assert commands(report(used=30, free=96, stored=30, holdings=holdings)) == [
        "updateBrokerConfig -b broker-a -k diskFloorBytes -v 24MiB"
    ]


def test_a_full_disk_is_reported_for_a_member_of_an_earlier_release():
    full = member(0, diskRefusesSends="true", diskFreeBytes="1048576", diskFloorBytes="2097152")
    members = identify_members([full, member(1), member(2)])

    health = evaluate_health((name_server(0, 1, 2),), members)

    assert not health.serves
    assert "1 MiB are free, and 2 MiB must stay free; sends are refused" in health.findings[0].text
