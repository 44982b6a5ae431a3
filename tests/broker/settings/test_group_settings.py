"""Tests that a change of settings lasts, and that deletion follows the most cautious member."""

import json
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from attrs import evolve

from dledger_py.admin.health.settings_health import settings_findings
from dledger_py.admin.records import MemberState
from dledger_py.broker.leadership import settings_survey
from dledger_py.broker.retention import retention
from dledger_py.broker.state.feature_level import SETTINGS
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.monitoring.health import Severity
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import (
    ChangeGroupSettings,
    ChangeMembers,
    GetBrokerRuntime,
    UpdateBrokerConfig,
)
from dledger_py.remoting.commands.settings_text import decode_settings, encode_settings
from dledger_py.remoting.commands.statistics import KeyValueTable
from tests.broker.old_data import write_old_data
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial, send
from tests.polling import PATIENCE_S, wait_until

LOW, HIGH = 20_000, 1_000_000


@pytest.fixture(autouse=True)
def _frequent_surveys(monkeypatch):
    monkeypatch.setattr(settings_survey, "INTERVAL_S", 0.1)
    monkeypatch.setattr(settings_survey, "QUIET_INTERVAL_S", 1e9)  # No test may depend on it.
    monkeypatch.setattr(settings_survey, "RETRIES_MAX", 2)


@pytest.fixture
def _impatient(monkeypatch):
    """Keep no part of the log for a member that is down."""
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0)


@asynccontextmanager
async def small_log(folder: Path, size: int = 3):
    async with brokers(folder, size, retention_bytes=LOW, join_wait_ms=0) as group:
        group.ledger_settings |= {"segment_size_bytes": 5_000}
        yield group


async def start(group: BrokerGroup, *names: str, **settings) -> Member:
    """Start members, and wait until they have the highest feature level."""
    await group.start(*names, **settings)
    leader = await group.wait_upgraded()
    await group.wait_followers()
    return leader


async def restart(group: BrokerGroup) -> Member:
    for name in group.names:
        await group.stop(name)
    return await start(group)


async def lead(group: BrokerGroup, name: str) -> Member:
    await group.wait_followers()
    if (leader := await group.wait_leader()).node != name:
        await leader.broker.context.leadership.hand_over(name)
    await group.wait_until(lambda: group.members[name].leads)
    await group.wait_followers()
    return group.members[name]


async def change(member: Member, **settings: object) -> None:
    body = encode_settings({name: str(value) for name, value in settings.items()})
    async with dial(member) as client:
        await client.call(UpdateBrokerConfig(), body, timeout_s=PATIENCE_S)


async def shown(member: Member, name: str = "retentionBytes") -> str:
    async with dial(member) as client:
        return decode_settings((await client.call(GetBrokerConfig())).body)[name]


async def deleted_by(leader: Member) -> int:
    """Send twice as much as the low limit allows, and return how many messages are deleted."""
    async with dial(leader) as client:
        for _ in range(40):
            await send(client, "orders", b"x" * 1000)
    await leader.broker.parts.retention.current.check()
    return leader.broker.context.state.queues.min_offset("orders", 0)


async def findings(member: Member) -> dict[str, Severity]:
    async with dial(member) as client:
        table = decode_body(KeyValueTable, (await client.call(GetBrokerRuntime())).body).table
    state = MemberState(cluster="c", broker_name="b", broker_id=0, address="a", runtime=table)
    return {finding.text: finding.severity for finding in settings_findings([state])}


async def wait_finding(member: Member, text: str) -> Severity:
    async def find():
        return next((v for found, v in (await findings(member)).items() if text in found), None)

    return await wait_until(find, text, interval_s=0.05)


async def wait_no_findings(member: Member) -> None:
    async def has_none():
        return not await findings(member)

    await wait_until(has_none, interval_s=0.05)


def save(folder: Path, node: str, **settings: object) -> None:
    (folder / node).mkdir(exist_ok=True)
    texts = {name: str(value) for name, value in settings.items()}
    (folder / node / "settings.json").write_text(json.dumps(texts))


def flip_a_bit(folder: Path, node: str) -> None:
    path = folder / node / "settings.json"
    content = bytearray(path.read_bytes() if path.exists() else b"{}" * 20)
    content[20] ^= 1
    path.write_bytes(content)


async def test_a_leader_whose_file_has_a_flipped_bit_keeps_the_raised_retention(tmp_path):
    async with small_log(tmp_path) as group:
        await change(await start(group), retentionBytes=HIGH)
        await lead(group, "n0")
        await group.stop("n2")
        flip_a_bit(tmp_path, "n2")
        await group.start("n2")

        assert 0 == await deleted_by(await lead(group, "n2"))


async def test_a_majority_suffices_and_a_member_that_was_down_learns_the_change(tmp_path):
    async with small_log(tmp_path) as group:
        await start(group)
        await lead(group, "n0")
        await group.stop("n2")
        await change(group.members["n1"], retentionBytes=HIGH, maxMessageSize=7777)
        await group.start("n2")
        leader = await lead(group, "n2")

        assert (0, "7777") == (await deleted_by(leader), await shown(leader, "maxMessageSize"))
        await change(leader, retentionBytes="")
        assert 0 < await deleted_by(leader)


async def test_a_new_member_obtains_the_change_from_a_snapshot(tmp_path):
    async with small_log(tmp_path, 2) as group:
        leader = await start(group, "n0", **group.settings_of("n0"))
        await change(leader, maxMessageSize=7777)
        changed_at = leader.broker.context.ledger.applied_index
        await deleted_by(leader)
        await wait_until(lambda: leader.broker.context.ledger.log.start.index > changed_at)
        joining = evolve(group.config("n1").ledger, join=True)
        await group.start("n1", ledger=joining)
        async with dial(leader) as client:
            await client.call(ChangeMembers(change="add", node="n1", address=group.peer("n1")))
        await group.members["n1"].ended.wait()  # It reopens its ledger to install the copy.
        await group.start("n1", ledger=joining)

        assert "7777" == await shown(group.members["n1"], "maxMessageSize")


async def test_the_disk_floor_can_be_changed_without_a_leader(tmp_path):
    async with small_log(tmp_path, 1) as group:
        group.ledger_settings |= {"election_timeout_ms": 200}
        member = await start(group)
        await change(member, diskFloorBytes=10**15, maxMessageSize=7777)
        await group.wait_until(lambda: not member.leads)
        async with dial(member) as client:
            with pytest.raises(ResponseError, match="disk is nearly full"):
                await send(client, "orders")
        await change(member, diskFloorBytes="")
        await group.wait_leader()

        assert "7777" == await shown(member, "maxMessageSize")
        async with dial(member) as client:
            with pytest.raises(ResponseError, match="not kept in the log"):
                await client.call(ChangeGroupSettings(), b"diskFloorBytes=1")


async def test_a_change_without_a_majority_is_refused(tmp_path):
    async with small_log(tmp_path) as group:
        await group.start("n0", forward_wait_ms=0)
        with pytest.raises(ResponseError) as caught:
            await change(group.members["n0"], retentionBytes=HIGH)

        assert (14, str(LOW)) == (caught.value.code, await shown(group.members["n0"]))


@pytest.mark.usefixtures("_impatient")
@pytest.mark.parametrize("end", ["removed", "reconfigured", "overridden"])
async def test_the_most_cautious_configuration_applies_while_its_member_is_down(tmp_path, end):
    cautious = {"retention_bytes": 0, "retention_hours": 500, "transaction_check_max": 99}
    async with small_log(tmp_path) as group:
        await group.start("n2", **cautious)
        await start(group, "n0", "n1")
        leader = await lead(group, "n0")
        await wait_until(lambda: "n2" in leader.broker.context.state.settings.members)
        await group.stop("n2")
        await group.stop("n1")
        await group.start("n1")
        leader = await lead(group, "n1")

        assert 0 == await deleted_by(leader)
        assert ("0", "500") == (await shown(leader), await shown(leader, "fileReservedTime"))
        assert 99 == leader.broker.parts.check_back.current.times.checks_max
        text = "retention_hours (n0: 72, n1: 72, n2: 500), so the most cautious value, 500, applies"
        assert Severity.NOTE is await wait_finding(leader, text)
        if end == "removed":
            async with dial(leader) as client:
                await client.call(ChangeMembers(change="remove", node="n2"))
        elif end == "reconfigured":
            await group.start("n2")
        else:
            await change(leader, retentionBytes=LOW, fileReservedTime=72, transactionCheckMax=15)
        await wait_no_findings(leader)
        assert 0 < await deleted_by(leader)


async def test_the_upgrade_carries_the_files_over_although_a_member_lost_its_own(tmp_path):
    async with small_log(tmp_path) as group:
        await write_old_data(group, SETTINGS - 1)
        for name in group.names:
            save(tmp_path, name, retentionBytes=HIGH, autoCreateSubscriptionGroup="false")
        (tmp_path / "n2" / "settings.json").write_text('{"retentionBytes":"1000000"|')
        leader = await start(group)
        await wait_until(lambda: leader.broker.context.state.settings.changes)
        for name in ("n0", "n1"):
            (tmp_path / name / "settings.json").unlink()
        await restart(group)
        leader = await lead(group, "n2")

        assert 0 == await deleted_by(leader)
        assert "false" == await shown(leader, "autoCreateSubscriptionGroup")
        assert [Severity.NOTE] == list((await findings(leader)).values())


async def test_a_stale_file_does_not_undo_a_later_change(tmp_path):
    save(tmp_path, "n0", retentionBytes=HIGH, maxMessageSize=7777)
    async with small_log(tmp_path, 1) as group:
        await change(await start(group), retentionBytes="", maxMessageSize=8888)
        leader = await restart(group)

        assert (str(LOW), "8888") == (await shown(leader), await shown(leader, "maxMessageSize"))


async def test_files_that_contradict_each_other_are_reported_and_not_carried_over(tmp_path):
    for node, limit in (("n0", LOW // 2), ("n1", LOW // 2), ("n2", HIGH)):
        save(tmp_path, node, retentionBytes=limit)
    async with small_log(tmp_path) as group:
        await group.start("n0", "n1")
        leader = await group.wait_leader()
        await wait_until(lambda: leader.broker.context.state.settings.members)
        await group.start("n2")
        await wait_until(lambda: "n2" in leader.broker.context.state.settings.members)

        assert 0 == await deleted_by(leader)
        assert await wait_finding(leader, f"the most cautious value, {HIGH}, applies")
        assert {} == leader.broker.context.state.settings.changes


async def test_a_sole_member_with_an_unreadable_file_deletes_nothing_until_the_limits_are_set(
    tmp_path,
):
    (tmp_path / "n0").mkdir()
    (tmp_path / "n0" / "settings.json").write_text('{"retentionBytes":"1000000"|')
    async with small_log(tmp_path, 1) as group:
        leader = await start(group)
        await wait_until(lambda: leader.broker.context.state.settings.members)
        await change(leader, diskFloorBytes=0)  # This replaces the file.

        assert 0 == await deleted_by(leader)
        assert 10**6 < leader.broker.parts.check_back.current.times.checks_max
        text = "does not enforce fileReservedTime, retentionBytes, transactionCheckMax"
        assert Severity.DEGRADED is await wait_finding(leader, text)
        await change(leader, fileReservedTime="", retentionBytes="", transactionCheckMax="")
        assert 0 < await deleted_by(leader)
        assert {} == await findings(leader)


@pytest.mark.usefixtures("_impatient")
async def test_a_leader_of_old_data_deletes_nothing_until_every_member_has_reported(tmp_path):
    async with small_log(tmp_path) as group:
        await write_old_data(group, SETTINGS - 1)
        await group.start("n0", "n1")
        leader = await group.wait_leader()

        assert 0 == await deleted_by(leader)
        assert Severity.DEGRADED is await wait_finding(leader, "until n2 has reported")


async def test_a_new_group_does_not_wait_for_a_member_whose_files_never_applied(
    tmp_path, monkeypatch
):
    stopped = Mock(side_effect=ClientError("it stopped before the first survey"))
    monkeypatch.setattr(settings_survey, "GetMemberFiles", stopped)
    async with small_log(tmp_path) as group:
        leader = await start(group)
        await group.wait_initialised()

        assert await deleted_by(leader) > 0


async def test_a_change_of_the_disk_floor_is_saved_on_every_member_that_responds(tmp_path):
    async with small_log(tmp_path) as group:
        await start(group)
        await lead(group, "n0")
        await group.stop("n2")
        with pytest.raises(ResponseError, match="of broker-a: n2 did not respond"):
            await change(group.members["n1"], diskFloorBytes=77)

        for node in ("n0", "n1"):
            assert '"diskFloorBytes":"77"' in (tmp_path / node / "settings.json").read_text()


async def test_a_flag_about_which_the_members_disagree_is_shown_as_a_flag(tmp_path):
    async with small_log(tmp_path, 2) as group:
        await group.start("n1", auto_create_topics=False)
        leader = await start(group, "n0")

        assert await wait_finding(leader, "auto_create_topics (n0: true, n1: false)")
