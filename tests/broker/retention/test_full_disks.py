"""Tests that `health` shows how to free a full disk, and that a minority's disks stop no client."""

import time

import pytest

from dledger_py.client import ResponseError
from dledger_py.console.cluster_status import Disk
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire import properties as props
from tests.broker.retention.sessions import Session
from tests.broker.retention.small_disks import BODY, SEGMENT_BYTES, open_site
from tests.broker.running_brokers import dial, pull, send
from tests.monitoring.scraping import scrape
from tests.polling import wait_until

LIMIT = "retentionBytes"
FLOOR = "diskFloorBytes"


def tomorrow():
    return {"properties": f"TIMER_DELIVER_MS\x01{int(time.time() + 86_400) * 1000}\x02"}


async def send_job(site, count=1, **fields):
    async with site.session() as session:
        for _ in range(count):
            await send(session.client, "Jobs", BODY, **fields)


async def fill_with(site, holder):
    """Fill the disks with one kind of message."""
    topic = {"dead letters": "%DLQ%workers", "unread": "Typo", "rule": "Events"}.get(holder, "Jobs")
    async with site.session() as session:
        await session.put_topic(topic, "+reserve.mode=forever" if holder == "rule" else "")
        count = await site.fill(topic, **(tomorrow() if holder == "scheduled" else {}))
        if holder == "finished":
            await session.commit("workers", topic, count)


@pytest.mark.parametrize("holder", ["backlog", "another program"])
async def test_health_the_metric_and_the_console_warn_from_the_same_share(
    tmp_path, monkeypatch, holder
):
    async with open_site(tmp_path, monkeypatch) as site:
        broker = (await site.group.wait_leader()).broker
        for percent, code in ((66, 0), (71, 1)):
            while broker.context.disk.highest_share() < percent / 100:
                if holder == "backlog":
                    await send_job(site)
                else:
                    site.disks["n0"].foreign_bytes += len(BODY)
                broker.context.disk.check()
            report = await site.health()
            assert report.exit_code == code, report.output

        (metric,) = (await scrape(broker.monitor)).values("dledger_disk_used_ratio")
        (member,) = await site.admin.cluster_list()
        assert Disk.of(member).used_share == pytest.approx(metric, abs=0.005)
        assert f"the disk of n0 of broker-a is {metric:.0%} full" in report.output
        assert ("purgeQueue" in report.output) == (holder == "backlog")
        assert ("other programs' files" in report.output) == (holder != "backlog")
        if holder == "backlog":
            assert await site.follow_advice() == ["purgeQueue", LIMIT]


@pytest.mark.parametrize(
    ("holder", "commands"),
    [
        ("backlog", ["purgeQueue", LIMIT]),
        ("finished", [LIMIT]),
        ("dead letters", ["discardDeadLetters", LIMIT]),
        ("scheduled", ["purgeQueue", LIMIT]),
        ("rule", ["updateTopic", LIMIT]),
        ("unread", ["deleteTopic", LIMIT]),
    ],
)
async def test_the_advice_ends_a_refusal_whatever_fills_the_log(
    tmp_path, monkeypatch, holder, commands
):
    async with open_site(tmp_path, monkeypatch) as site:
        await fill_with(site, holder)
        assert (await site.health()).output.startswith("unavailable")

        assert await site.follow_advice() == commands
        await send_job(site)


@pytest.mark.parametrize("holder", ["backlog", "scheduled"])
async def test_the_advice_frees_the_archive(tmp_path, monkeypatch, holder):
    async with open_site(tmp_path, monkeypatch, retention_bytes=SEGMENT_BYTES) as site:
        for _ in range(6):
            await send_job(site, 20, **(tomorrow() if holder == "scheduled" else {}))
            await site.settle()
        await fill_with(site, holder)

        assert await site.follow_advice() == ["purgeQueue"]
        await send_job(site)


@pytest.mark.parametrize(
    ("floor_share", "commands"),
    [
        (0.6, ["purgeQueue", LIMIT]),
        (0.54, [FLOOR, "purgeQueue", LIMIT, FLOOR]),
        (0.2, [FLOOR, "purgeQueue", LIMIT, FLOOR]),
    ],
    ids=["no copies", "no pops", "no leader"],
)
async def test_the_advice_works_at_the_later_stages(tmp_path, monkeypatch, floor_share, commands):
    async with open_site(tmp_path, monkeypatch, 3) as site:
        await fill_with(site, "backlog")
        await site.group.wait_all_applied()
        for disk in site.disks.values():
            disk.fill_until(floor_share)

        assert await site.follow_advice() == commands
        await send_job(site)


async def test_the_advice_spares_a_group_that_keeps_up(tmp_path, monkeypatch):
    async with open_site(tmp_path, monkeypatch) as site, site.session() as session:
        await session.commit("audit", "Jobs", await site.fill("Jobs") - 10)

        output = (await site.health()).output

        assert "-g workers" in output
        assert "audit" not in output


async def test_one_scheduled_message_does_not_block_a_trim_that_frees_far_more(
    tmp_path, monkeypatch
):
    async with open_site(tmp_path, monkeypatch) as site, site.session() as session:
        await send_job(site, **tomorrow())
        await fill_with(site, "finished")
        site.disks["n0"].fill_until(0.6)

        assert await site.follow_advice() == [LIMIT]
        assert session.state.archive.topics() == {"rmq_sys_wheel_timer"}
        await send_job(site)


async def test_finished_segments_are_trimmed_although_a_later_backlog_cannot_be_copied(
    tmp_path, monkeypatch
):
    async with open_site(tmp_path, monkeypatch, retention_bytes=1) as site:
        await send_job(site, 6)
        async with site.session() as session:
            await session.commit("workers", "Jobs", 6)
            count = await site.fill("Jobs")
            site.disks["n0"].fill_until(0.6)
            await site.settle()

            await wait_until(lambda: session.leader.broker.context.ledger.first_position)
            assert 0 < session.state.first_readable_offset("Jobs", 0) <= 6
            assert session.state.queues.next_offset("Jobs", 0) == 6 + count


async def test_only_purged_scheduled_messages_are_released_early(tmp_path, monkeypatch):
    async with open_site(tmp_path, monkeypatch) as site, site.session() as session:
        await session.put_topic("Other")
        for topic in ("Jobs", "Jobs", "Other", "Jobs", "Other"):
            await send(session.client, topic, BODY * 3, properties="DELAY\x0118\x02")
        await site.run("dledger admin purgeQueue -g workers -t Jobs --scheduled --force")
        await send_job(site, properties="DELAY\x0118\x02")

        await site.measure()

        assert session.state.moves.waiting("SCHEDULE_TOPIC_XXXX", 17, (0, 6)) == [(2, 3), (4, 6)]


async def test_only_a_majority_of_full_disks_stops_producers_and_consumers(tmp_path, monkeypatch):
    async with open_site(tmp_path, monkeypatch, 3, retention_bytes=SEGMENT_BYTES) as site:
        await send_job(site, 30)
        await site.settle()  # The backlog is in the archive.
        first, second = (member.node for member in await site.group.wait_followers())
        site.disks[first].fill_until(0.3)

        output = (await site.health()).output
        assert output.startswith("degraded")
        assert f"enlarge the disk of {first}" in output
        assert "purgeQueue" not in output
        async with site.session() as session:
            await send_job(site)
            assert await session.pop("Jobs")

            site.disks[second].fill_until(0.9)
            assert (await site.health()).output.startswith("unavailable")
            with pytest.raises(ResponseError, match="nearly full"):
                await session.send("Jobs", [0])


async def test_a_follower_without_room_for_chunks_still_serves_their_messages(
    tmp_path, monkeypatch
):
    async with open_site(tmp_path, monkeypatch, 3, retention_bytes=1) as site:
        await send_job(site, 10)
        follower = (await site.group.wait_followers())[0]
        site.disks[follower.node].fill_until(0.2)
        await site.measure()
        await (await site.group.wait_leader()).broker.parts.retention.current.check()
        await wait_until(lambda: follower.broker.context.archive.health.missing)

        async with dial(follower) as client:
            assert (await pull(client, "Jobs")).body
            assert await Session(follower, client).pop("Jobs")


async def test_a_leader_with_a_full_disk_hands_over_without_refusing(tmp_path, monkeypatch):
    async with open_site(tmp_path, monkeypatch, 3, preferred_leader="n0") as site:
        await site.group.wait_until(lambda: site.group.members["n0"].leads)
        await site.measure()
        site.disks["n0"].fill_until(0.9)

        async with site.session() as session:
            await site.measure()
            await session.send("Jobs", [0])
            await site.group.wait_until(lambda: not session.leader.leads)
            await session.send("Jobs", [1])

        await site.measure()
        handover = (await site.group.wait_leader()).broker.parts.preferred_leader.current
        assert not handover._can_take_over("n0")


async def test_a_stopped_member_does_not_fill_the_others_disks(tmp_path, monkeypatch):
    async with open_site(tmp_path, monkeypatch, 3, retention_bytes=SEGMENT_BYTES) as site:
        node = (await site.group.wait_followers())[0].node
        site.disks[node].fill_until(0.1)
        await site.measure()
        await site.group.stop(node)
        await fill_with(site, "finished")

        await site.measure()
        assert (
            f"{node} of broker-a stopped with a full" in (await site.run("dledger health")).output
        )
        assert await (await site.group.wait_leader()).broker.parts.retention.current.check()


async def test_the_advice_frees_a_lite_backlog(tmp_path, monkeypatch):
    async with open_site(tmp_path, monkeypatch) as site, site.session() as session:
        await session.put_topic("Chat", "+message.type=LITE")
        group = GroupConfig(group_name="sessions", attributes={"+lite.bind.topic": "Chat"})
        await session.client.call(CreateGroup(), encode_body(group))
        await site.fill("Chat", properties=props.encode({props.LITE_TOPIC: "a"}))

        assert await site.follow_advice() == ["purgeQueue", LIMIT]
        await send_job(site)
