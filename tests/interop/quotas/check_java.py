"""Checks how Apache's Java clients react to quotas. Run it with `make suite NAME=quotas`.

Only lower bounds on durations are asserted, because a slow machine cannot violate them.
"""

from pathlib import Path

import trio

from bench.peers.maven import fetch_jars
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin, groups
from dledger_py.admin.requests.requester import tell_masters
from dledger_py.client import connect
from dledger_py.embedded import Options, open_cluster
from dledger_py.remoting.commands.assignments import RequestMode, SetRequestMode
from dledger_py.remoting.commands.json_bodies import encode_body
from toolchain.java import JAVA

HERE = Path(__file__).parent
CACHE = Path.home() / ".cache" / "dledger-bench"
PATIENCE_S = 240
COUNT = 6


async def run_java(library, version, program, home, *arguments):
    """Run a program, and return the milliseconds and the detail of each step."""
    jars = CACHE / f"{library}-{version}"
    await fetch_jars([f"org.apache.rocketmq:{library}:{version}"], jars, system=library)
    options = [f"-Duser.home={home}", "-cp", f"{jars}/*"]
    with trio.fail_after(PATIENCE_S):
        command = [*JAVA, *options, str(HERE / program), *arguments]
        output = (await trio.run_process(command, capture_stdout=True)).stdout.decode()
    print(output)
    rows = [line.split(maxsplit=3) for line in output.splitlines() if line.startswith("> ")]
    return {step: (int(ms), detail) for _mark, step, ms, detail in rows}


async def test_remoting_clients_are_slowed_down_and_miss_nothing(tmp_path):
    async with open_cluster() as cluster:
        admin = Admin(cluster.address, 30)
        for topic, attribute in (
            ("Blocked", "bytes.per.second=1"),
            ("Paced", "messages.per.second=2"),
        ):
            await admin.update_topic(
                topic, read_queues=1, write_queues=1, attributes=f"+quota.{attribute}"
            )
        for group in ("push", "pop", "pull"):  # Each message takes 1.5 s, so reads are rejected.
            await groups.update(admin, group, {})
            await admin.set_quota("group", group, bytes_per_second=1500)
        mode = RequestMode(topic="Paced", consumer_group="pop", mode="POP")
        await tell_masters(admin, SetRequestMode(), None, None, encode_body(mode))
        steps = await run_java(
            "rocketmq-client", "5.5.0", "RemotingQuotas.java", tmp_path, cluster.address, str(COUNT)
        )
        counts = {row.name: row.throttled_requests for row in await admin.quotas()}
    assert 3 == counts["Blocked"], "the producer makes three attempts"
    assert steps["rejected"][0] >= 1400
    assert "CODE: 2 " in steps["rejected"][1]
    assert "quota exceeded" in steps["rejected"][1]
    assert steps["send"][0] >= 1900
    for group in ("push", "pop", "pull"):
        assert steps[group][0] >= 4000
        assert 0 < counts[group] <= 4 * COUNT, "the consumer must not spin"


async def test_grpc_clients_get_too_many_requests_for_their_own_user(tmp_path):
    ClusterKeys.create(key_file := tmp_path / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(key_file)}
    async with open_cluster(Options(settings=settings)) as cluster:
        admin = Admin.with_cluster_key(cluster.address, key_file, timeout_s=30)
        await admin.update_topic("Orders", read_queues=1, write_queues=1)
        await groups.update(admin, "billing", {})
        await admin.create_user("shop", "secret")
        await admin.allow("shop", ["Topic:Orders", "Group:billing"], ["Pub", "Sub"])
        async with connect(cluster.address, access_key="shop", secret_key="secret") as mq:
            await mq.send("Orders", bytes(1000))
        for direction in ("send", "receive"):
            await admin.set_quota("user", "shop", direction, bytes_per_second=1)
        arguments = (cluster.grpc_address, "shop", "secret")
        steps = await run_java(
            "rocketmq-client-java", "5.2.2", "GrpcQuotas.java", tmp_path, *arguments
        )
        counts = {row.direction: row.throttled_requests for row in await admin.quotas()}
    assert {"send": 3, "receive": 1} == counts
    for step in ("send", "receive"):
        assert "TooManyRequestsException" in steps[step][1]
        assert f"user 'shop' may {step}" in steps[step][1]
