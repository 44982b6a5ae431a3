"""Injects the fault that each alert reports, and then repairs it."""

import os
import random
import shutil
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import trio
import trustme
from attrs import define

from chaos.nemesis.disks import SmallDisk
from dledger_py.admin import groups
from dledger_py.admin.broker_groups import settings
from dledger_py.backup import backup_time
from dledger_py.client import Client, ClientError
from dledger_py.cluster.local import LocalCluster
from tests.monitoring.live.prometheus import (
    LOOK_S,
    PATIENCE_S,
    Prometheus,
    metrics_port,
    wait_status,
)
from tests.polling import wait_until

FLOOR_BYTES = 16 << 20
SEGMENT_BYTES = 4 << 20
CLOCK_AHEAD = "import time; now_ns = time.time_ns; time.time_ns = lambda: now_ns() + 3600 * 10**9"
MAIN, STANDBY = ("n0", "n1", "n2"), "n3"
AUTHORITY = trustme.CA()


def write_certificate(file: Path, *, days: int) -> None:
    issued = AUTHORITY.issue_cert("127.0.0.1", not_after=datetime.now(UTC) + timedelta(days=days))
    file.touch(0o600)
    file.write_bytes(issued.private_key_and_cert_chain_pem.bytes())


@define
class Faults:
    cluster: LocalCluster
    prometheus: Prometheus
    mq: Client
    disks: dict[str, SmallDisk]
    certificate: Path

    async def run(self) -> None:
        for fault in (
            # These two come first, because they reset the counters that the dashboard shows.
            self.brokers_killed,
            self.main_site_lost,
            self.consumer_stopped,
            self.certificate_expiring,
            self.certificate_damaged,
            self.backups_failing,
            self.disk_full,
            self.clock_wrong,
            self.leadership_handed_over,
            self.leader_killed,
            self.majority_paused,
            self.name_server_killed,
            self.transaction_left_open,
            self.message_rejected,
            self.room_running_out,
            self.messages_expired_unread,
            self.archive_failing,
            self.standby_lost_its_archive,
            self.chunks_damaged,
            self.archive_table_filling,
        ):
            await self.prometheus.wait_quiet()
            print(fault.__name__.replace("_", " "), flush=True)
            await fault()
        await self.prometheus.wait_quiet()

    async def brokers_killed(self) -> None:
        for node in (*MAIN, STANDBY):
            await self.cluster.kill(node)
        await self.prometheus.fires("ClusterDown", namespace="production")
        async with trio.open_nursery() as nursery:
            for node in (*MAIN, STANDBY):
                nursery.start_soon(self.cluster.start, node)

    async def main_site_lost(self) -> None:
        admin = self.cluster.admin()
        for node in MAIN:
            await self.cluster.kill(node)
        await self.prometheus.fires("StandbyOutOfContact", member=STANDBY)
        await self.prometheus.fires("StandbyBehind", member=STANDBY)
        await self.prometheus.fires("NoLeader")
        await admin.promote_site(*await admin.site_status(), "west", accept_data_loss=True)
        await self._wait_event("site.promoted", "west")
        async with trio.open_nursery() as nursery:
            for node in MAIN:
                nursery.start_soon(self.cluster.start, node)
        await self.prometheus.fires("SiteSuperseded", node_id="broker-a")
        await self.prometheus.wait(f"sum(dledger_site_superseded) == {len(MAIN)}")
        await self._wait_event("site.superseded", "main")
        await wait_status(metrics_port(self.cluster, "n0"), "/readyz", 503)
        await wait_status(metrics_port(self.cluster, "n0"), "/livez", 200)
        await admin.rejoin_site(*await admin.site_status(), "main")
        await self.prometheus.wait_quiet()
        await admin.switch_site(*await admin.site_status(), "main")
        await self._wait_event("site.switched", "main")

    async def consumer_stopped(self) -> None:
        await self.mq.send("Letters", b"x")
        await self._consume_dead_letters(1)
        for _ in range(11):
            await self.mq.send_batch("Letters", [b"x"] * 1000)
        await self.prometheus.fires("ConsumerLagging", consumer_group="post")
        await self.prometheus.fires("ConsumerStuck", consumer_group="post", topic="Letters")
        await self._wait_event("consumer.stuck", "post")
        await self._consume_dead_letters(11_000)
        await self._wait_event("consumer.resumed", "post")

    async def certificate_expiring(self) -> None:
        write_certificate(self.certificate, days=3)
        await self.prometheus.fires("CertificateExpiring", host="n0")
        await self._wait_event("tls.certificate_expiring", str(self.certificate))
        write_certificate(self.certificate, days=365)

    async def certificate_damaged(self) -> None:
        self.certificate.write_text("damaged")
        await self.prometheus.fires("FileRejected", host="n0")
        await self.prometheus.fires("FileRejected", host="namesrv")
        write_certificate(self.certificate, days=365)

    async def backups_failing(self) -> None:
        directory = self.cluster.layout.data_path("n0")
        backup_time.record_attempt(directory)
        await self.prometheus.fires("NeverBackedUp", node_id="broker-a")
        os.utime(directory / backup_time.FILE_NAME, (1, 1))
        await self.prometheus.fires("BackupsStopped", node_id="broker-a")
        backup_time.record_backup(directory)

    async def disk_full(self) -> None:
        leader = await self.cluster.wait_leader()
        self.disks[leader].fill_until(2 * FLOOR_BYTES)
        await self.prometheus.fires("DiskFilling", member=leader)
        self.disks[leader].fill_until(FLOOR_BYTES * 3 // 4)
        await self.prometheus.fires("DiskFull", member=leader)
        await self._wait_event("disk.ran_low", leader)
        self.disks[leader].remove_ballast()
        await self._wait_event("disk.recovered", leader)

    async def clock_wrong(self) -> None:
        member = min({*self.cluster.members} - {await self.cluster.wait_leader()})
        folder = self.certificate.parent / "wrong-clock"
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(CLOCK_AHEAD)
        await self.cluster.kill(member)
        with patch.dict(os.environ, PYTHONPATH=str(folder)):
            await self.cluster.start(member)
        await self.prometheus.fires("ClockWrong", member=member)
        await self._wait_event("clock.went_wrong", member)
        await self.cluster.kill(member)
        await self.cluster.start(member)

    async def leadership_handed_over(self) -> None:
        successor = min({*self.cluster.members} - {await self.cluster.wait_leader()})
        await self.cluster.admin().transfer_leader(successor)
        await self._wait_event("leader.handed_over", successor)
        await self.prometheus.wait(f'dledger_raft_is_leader{{member="{successor}"}} == 1')

    async def leader_killed(self) -> None:
        killed = await self.cluster.kill_leader()
        await self.prometheus.fires("LeaderLost")
        await self.prometheus.fires("ServerDown", instance=killed)
        await self.prometheus.fires("MemberDown", peer=killed)
        for _ in range(300):
            await self.mq.send("Orders", b"x")
        await self.prometheus.fires("ReplicationLag", peer=killed)
        await self._wait_event("leader.lost", killed)
        await self._wait_event("member.went_down", killed)
        await self.cluster.start(killed)
        await self._wait_event("member.came_back", killed)

    async def majority_paused(self) -> None:
        leader = await self.cluster.wait_leader()
        port, others = metrics_port(self.cluster, leader), {*self.cluster.members} - {leader}
        for node in others:
            self.cluster.pause(node)
        for name in ("NoLeader", "QuorumLost", "NoRoute"):
            await self.prometheus.fires(name, node_id="broker-a")
        await wait_status(port, "/readyz", 503)
        await wait_status(port, "/livez", 200)
        for node in others:
            self.cluster.resume(node)
        await self.prometheus.fires("LoopStalled", member=min(others))
        await wait_status(port, "/readyz", 200)

    async def name_server_killed(self) -> None:
        await self.cluster.kill("namesrv")
        await self.cluster.kill("namesrv-west")
        await self.prometheus.fires("NotRegistered")
        await wait_status(metrics_port(self.cluster, "n0"), "/readyz", 503)
        await self.cluster.start("namesrv")
        await self.cluster.start("namesrv-west")

    async def transaction_left_open(self) -> None:
        with suppress(ClientError):  # It is too late to commit.
            async with self.mq.transaction("Orders", b"x"):
                await self.prometheus.fires("TransactionsExpired")

    async def message_rejected(self) -> None:
        await self.mq.send("Orders", b"bad")
        await self.prometheus.fires("DeadLetters", consumer_group="billing", topic="Orders")

    async def room_running_out(self) -> None:
        admin, leader = self.cluster.admin(), await self.cluster.wait_leader()
        for _ in range(3):  # The dead letter holds room once the log has been trimmed.
            await self.mq.send("Filler", random.randbytes(SEGMENT_BYTES // 2))
        changes = {"retentionBytes": "1", "keepUnfinished": "true"}
        await settings.update(admin, changes, cluster="DefaultCluster")
        self.disks[leader].fill_until(2 * FLOOR_BYTES)
        await self.prometheus.fires("UnfinishedAtRisk", consumer_group="billing")
        await self._wait_event("retention.room_running_out", leader)
        self.disks[leader].remove_ballast()
        await self._wait_event("retention.room_recovered", leader)
        await settings.update(
            admin, dict.fromkeys(changes, ""), cluster="DefaultCluster", force=True
        )

    async def messages_expired_unread(self) -> None:
        admin = self.cluster.admin()
        for _ in range(3):
            await self.mq.send("Letters", random.randbytes(SEGMENT_BYTES // 2))
        changes = {"retentionBytes": "1", "keepUnfinished": "false"}
        await settings.update(admin, changes, cluster="DefaultCluster", force=True)
        await self.prometheus.fires("MessagesExpiredUnread", consumer_group="post", topic="Letters")
        await self._wait_event("retention.deleted_unread", "post")
        changes = {"retentionBytes": "0", "keepUnfinished": ""}
        await settings.update(admin, changes, cluster="DefaultCluster")
        await groups.delete(admin, "post", clean=True, cluster="DefaultCluster", force=True)

    async def archive_failing(self) -> None:
        admin, leader = self.cluster.admin(), await self.cluster.wait_leader()
        # A file in place of the archive folder prevents the followers from copying chunks.
        obstacles = [self._archive(node) for node in MAIN if node != leader]
        for path in obstacles:
            shutil.rmtree(path, ignore_errors=True)
            path.touch()
        await admin.update_topic("History", attributes="+reserve.mode=forever")
        for _ in range(5):
            await self.mq.send("History", random.randbytes(SEGMENT_BYTES // 2))
        await settings.update(admin, {"retentionBytes": "1"}, cluster="DefaultCluster", force=True)
        await self.prometheus.fires("ArchiveFailing", member=leader)
        await self.prometheus.fires("TrimmingDelayed", node_id="broker-a")
        await self._wait_event("archive.trimming_delayed", leader)
        for path in obstacles:
            path.unlink()
        await self._wait_event("archive.trimming_resumed", leader)
        await settings.update(admin, {"retentionBytes": "0"}, cluster="DefaultCluster")

    async def standby_lost_its_archive(self) -> None:
        await self.cluster.stop(STANDBY)
        await self.prometheus.fires("StandbyDown", peer=STANDBY)
        assert not await self.prometheus.query('ALERTS{alertname="DledgerMemberDown"}')
        shutil.rmtree(self._archive(STANDBY))
        self._archive(STANDBY).touch()
        await self.cluster.start(STANDBY)
        await self.prometheus.fires("StandbyChunksMissing", member=STANDBY)
        self._archive(STANDBY).unlink()

    async def chunks_damaged(self) -> None:
        for node in self.cluster.members:
            for path in self._archive(node).glob("*.chunk"):
                with path.open("r+b") as file:
                    file.write(b"damage")
        leader = await self.cluster.wait_leader()
        async with self.mq.consumer("historian", "History", from_="first"):
            await self.prometheus.fires("ChunksDamaged", member=leader)
            await self.prometheus.fires("ChunksMissing", member=leader)
        await self._wait_event("archive.damage_found", leader)
        admin = self.cluster.admin()
        await admin.delete_topic("History", force=True)
        await groups.delete(admin, "historian", clean=True, cluster="DefaultCluster", force=True)

    async def archive_table_filling(self) -> None:
        admin, forever = self.cluster.admin(), "+reserve.mode=forever"
        await admin.update_topic("Wide", read_queues=128, write_queues=128, attributes=forever)
        for queue in range(128):
            await self.mq.send("Wide", b"x", queue=queue)
        for _ in range(5):
            await self.mq.send("Wide", random.randbytes(SEGMENT_BYTES // 2))
        await settings.update(admin, {"retentionBytes": "1"}, cluster="DefaultCluster", force=True)
        await self.prometheus.fires("ArchiveTableFilling", node_id="broker-a")
        await settings.update(admin, {"retentionBytes": "0"}, cluster="DefaultCluster")
        await admin.delete_topic("Wide", force=True)

    def _archive(self, node: str) -> Path:
        return self.cluster.layout.data_path(node) / "archive"

    async def _consume_dead_letters(self, count: int) -> None:
        with trio.fail_after(PATIENCE_S):
            async with self.mq.consumer("post", "Letters", from_="first") as messages:
                for _ in range(count):
                    (await anext(messages)).ack()

    async def _wait_event(self, key: str, subject: str) -> None:
        async def matching() -> list[str]:
            events = await self.cluster.admin().events()
            return [event.text for event in events if (key, subject) == (event.key, event.subject)]

        texts = await wait_until(
            matching, f"the event {key} about {subject}", timeout_s=PATIENCE_S, interval_s=LOOK_S
        )
        print(f"  {key}: {texts[0]}", flush=True)
