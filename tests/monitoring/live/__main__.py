"""Checks the alert rules and dashboards against a live cluster that Prometheus scrapes.

Each alert is triggered and then resolved, and the dashboard queries are run.
"""

import argparse
import json
import logging
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import trio

from chaos.nemesis.disks import CannotMount, SmallDisk, small_disks
from dledger_py.client import Client, ClientError, connect
from dledger_py.cluster.local import LocalCluster
from tests.monitoring.live.dashboards import empty_queries, queries
from tests.monitoring.live.faults import (
    AUTHORITY,
    FLOOR_BYTES,
    SEGMENT_BYTES,
    Faults,
    write_certificate,
)
from tests.monitoring.live.prometheus import ROOT, RULES, open_prometheus
from tests.monitoring.live.twins import check_twins
from tests.transactional import TRANSACTIONAL

OURS = ROOT / "deploy/grafana/dledger.json"


def main() -> None:
    parser = argparse.ArgumentParser(prog="make monitoring", description=__doc__)
    parser.add_argument("--dashboard", type=Path, nargs="+", default=[], help="further ones")
    dashboards = {}
    for path in (OURS, *parser.parse_args().dashboard):
        try:
            dashboards[path] = json.loads(path.read_text())
        except (OSError, ValueError) as error:
            parser.error(f"{path}: {error}")
        if not isinstance(dashboards[path], dict) or not any(queries(dashboards[path])):
            parser.error(f"{path}: a Grafana dashboard with Prometheus queries is expected")
    if not (shutil.which("prometheus") and shutil.which("promtool")):
        sys.exit("prometheus and promtool are needed: apt-get install prometheus")
    config = ROOT / "deploy/prometheus/prometheus.yml"
    subprocess.run(["promtool", "check", "config", config], check=True)
    logging.getLogger("dledger_py.client").setLevel(logging.ERROR)
    with TemporaryDirectory() as name:
        check_twins(dashboards[OURS], Path(name))
        places = [Path(name, "cluster", node) for node in ("n0", "n1", "n2")]
        try:
            with small_disks(*places, size_bytes=256 << 20) as disks:
                trio.run(
                    check, Path(name), {place.name: disks[place] for place in places}, dashboards
                )
        except CannotMount:
            sys.exit("it mounts small disks: run it as root, or by unshare --map-root-user --mount")


async def check(folder: Path, disks: dict[str, SmallDisk], dashboards: dict[Path, Any]) -> None:
    certificate = folder / "server.pem"
    write_certificate(certificate, days=365)
    AUTHORITY.cert_pem.write_to_path(folder / "ca.pem")
    settings = {
        "tls.mode": "permissive",
        "tls.certificate": str(certificate),
        "tls.key": str(certificate),
        "tls.ca": str(folder / "ca.pem"),
        "metrics.consumer_stuck_s": "10",
        "disk_floor_bytes": str(FLOOR_BYTES),
        "ledger.segment_size_bytes": str(SEGMENT_BYTES),
        "transaction_timeout_ms": "2000",
        "transaction_check_interval_ms": "1000",
        "transaction_check_max": "1",
    }
    cluster = LocalCluster(folder / "cluster", standby=1, settings=settings, metrics=True)
    async with (
        cluster.running(),
        open_prometheus(cluster, folder) as prometheus,
        connect(cluster.namesrv_address, timeout_s=60, **TRANSACTIONAL) as mq,
        trio.open_nursery() as load,
    ):
        await prometheus.wait_quiet()
        await mq.send("Orders", b"x")
        load.start_soon(produce, mq)
        load.start_soon(consume, mq)
        await Faults(cluster, prometheus, mq, disks, certificate).run()
        needs_a_bug = "DledgerChoreFailing"  # Only `check_twins` makes this one fire.
        assert set(re.findall(r"alert: (\w+)", RULES)) - {needs_a_bug} == prometheus.fired
        print(f"all {len(prometheus.fired)} alerts other than {needs_a_bug} fired and ended")
        async with mq.transaction("Orders", b"x"):
            pass
        async with mq.transaction("Orders", b"x") as transaction:
            transaction.roll_back()
        await prometheus.wait("rate(rocketmq_rollback_messages_total[1m])")
        await leave_work_waiting(cluster, mq)
        await prometheus.wait("dledger_consumer_failing_message_groups == 1")
        for path, dashboard in dashboards.items():
            empty = await empty_queries(prometheus, dashboard)
            count = len([*queries(dashboard)])
            print(f"{path}: {count} queries, {len(empty)} without data", *empty, sep="\n  ")
            assert path != OURS or not empty
        for server in ("namesrv", *cluster.members):
            assert "metrics.failed" not in cluster.layout.log_path(server).read_text()
        load.cancel_scope.cancel()


async def leave_work_waiting(cluster: LocalCluster, mq: Client) -> None:
    """Leave a backlog in a topic with priorities, and a message group whose first message fails."""
    await cluster.admin().update_topic("Jobs", attributes="+message.type=PRIORITY")
    for number in range(2):
        await mq.send("Jobs", b"x", priority=number)
        await mq.send("Payments", b"x", group="account-1")
    async with mq.pop_consumer("workers", "Jobs") as jobs:
        (await anext(jobs)).ack()
    keyed = mq.pop_consumer("booking", "Payments", ordered=True, order_by="message_group")
    async with keyed as payments:
        (await anext(payments)).nack(retry_after=1)
        (await anext(payments)).nack(retry_after=3600)


async def produce(mq: Client) -> None:
    while True:
        with suppress(ClientError):
            await mq.send("Orders", b"x" * 100)
        await trio.sleep(0.1)


async def consume(mq: Client) -> None:
    async with mq.consumer("billing", "Orders", from_="first") as messages:
        async for message in messages:
            if message.body == b"bad":
                message.reject()
            else:
                message.ack()


if __name__ == "__main__":
    main()
