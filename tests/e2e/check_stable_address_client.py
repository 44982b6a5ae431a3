"""Measures how long each kind of Python client call pauses when the leader fails.

The pauses are measured with the members' addresses and through a stable address.
`make suite NAME=stable-clients` runs this file, and needs HAProxy.
"""

from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from itertools import count, pairwise

import pytest
import trio

from dledger_py.client import ClientError, connect
from dledger_py.cluster.local import LocalCluster
from tests.e2e.round_robin import open_round_robin_cluster, wait_healthy
from tests.transactional import undecided

INTERVAL_S = 0.05
REQUEST_TIMEOUT_S = 1.0
"""The time that a requester loses when its reply is in flight through the failed member."""

CALLS = ("send", "transaction", "request")
CONSUMERS = ("pull", "ordered", "pop")
LIMITS_S = {"stop": 2.5, "kill": 2.5, "pause": 6.5}
"""The pause limits through a stable address. They allow for a busy machine, but are far below the
22 s timeout of a long poll and the 30 s heartbeat interval.
"""


class Load:
    """Runs one client for each kind of call, and records when the calls succeed."""

    def __init__(self, namesrv):
        self.namesrv = namesrv
        self.successes = defaultdict(list)
        self.failed_sends = []
        self.in_order = []

    async def run(self):
        async with trio.open_nursery() as nursery:
            for kind in CALLS:
                nursery.start_soon(self._call, kind)
            for kind in CONSUMERS:
                nursery.start_soon(self._consume, kind)
            nursery.start_soon(self._reply)

    async def wait_flowing(self, after_s):
        """Wait until every kind of call has succeeded a few times after `after_s`."""
        with trio.fail_after(90):
            while not all(  # noqa: ASYNC110
                sum(at_s > after_s for at_s in self.successes[kind]) >= 10
                for kind in (*CALLS, *CONSUMERS)
            ):
                await trio.sleep(INTERVAL_S)

    def longest_pause_s(self, kind, after_s):
        times = [after_s, *(at_s for at_s in self.successes[kind] if at_s > after_s)]
        return max(later - earlier for earlier, later in pairwise(times))

    async def _call(self, kind):
        async with connect(self.namesrv, producer_group=kind, check=undecided) as client:
            for number in count():
                try:
                    if kind == "send":
                        await client.send("Orders", b"%d" % number, group="key")
                    elif kind == "request":
                        await client.request("Requests", b"?", timeout_s=REQUEST_TIMEOUT_S)
                    else:
                        async with client.transaction("Payments", b"paid"):
                            pass
                    self.successes[kind].append(trio.current_time())
                except ClientError as error:
                    if kind == "send":
                        self.failed_sends.append(error)
                await trio.sleep(INTERVAL_S)

    async def _consume(self, kind):
        async with connect(self.namesrv) as client:
            if kind == "pop":
                opening = client.pop_consumer(kind, "Orders")
            else:
                opening = client.consumer(kind, "Orders", ordered=kind == "ordered")
            async with opening as messages:
                async for message in messages:
                    self.successes[kind].append(trio.current_time())
                    if kind == "ordered":
                        self.in_order.append(int(message.body))
                    message.ack()

    async def _reply(self):
        async with connect(self.namesrv) as client, client.consumer("reply", "Requests") as found:
            async for request in found:
                with suppress(ClientError):  # The requester may have stopped waiting.
                    await request.reply(b"!")
                request.ack()


@asynccontextmanager
async def open_cluster(route, folder):
    if route == "round-robin":
        async with open_round_robin_cluster(folder) as cluster:
            yield cluster
    else:
        async with LocalCluster(folder, stable_address=route == "stable").running() as cluster:
            await wait_healthy(cluster)
            yield cluster


async def fail_leader(cluster, fault):
    leader = await cluster.wait_leader()
    if fault == "pause":
        cluster.pause(leader)
    else:
        await (cluster.kill if fault == "kill" else cluster.stop)(leader)
    return leader


@pytest.mark.parametrize("route", ["members", "stable", "round-robin"])
async def test_every_kind_of_call_recovers_from_each_fault(route, tmp_path, capsys):
    pauses_s = {}
    async with open_cluster(route, tmp_path) as cluster, trio.open_nursery() as nursery:
        for topic in ("Orders", "Payments", "Requests"):
            await cluster.admin().update_topic(topic, read_queues=2, write_queues=2)
        load = Load(cluster.namesrv_address)
        nursery.start_soon(load.run)
        await load.wait_flowing(trio.current_time())
        for fault in LIMITS_S:
            began_s = trio.current_time()
            leader = await fail_leader(cluster, fault)
            await cluster.wait_leader(other_than=leader)
            await load.wait_flowing(trio.current_time())
            pauses_s[fault] = {
                kind: load.longest_pause_s(kind, began_s) for kind in (*CALLS, *CONSUMERS)
            }
            if fault == "pause":
                cluster.resume(leader)
            else:
                await cluster.start(leader)
            await wait_healthy(cluster)
        nursery.cancel_scope.cancel()

    with capsys.disabled():
        for fault, by_kind in pauses_s.items():
            row = "  ".join(f"{kind} {pause_s:.1f} s" for kind, pause_s in by_kind.items())
            print(f"\n{route:12}{fault:6}{row}", end="")
    assert [] == load.failed_sends
    first_deliveries = list(dict.fromkeys(load.in_order))
    assert list(range(len(first_deliveries))) == first_deliveries
    if route != "members":
        for fault, by_kind in pauses_s.items():
            assert max(by_kind.values()) <= LIMITS_S[fault], fault
