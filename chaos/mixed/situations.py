"""The legal but awkward situations in which a run may start, and the proof that they were real."""

from enum import StrEnum
from random import Random
from typing import Final

import trio

from chaos.checkers.history import GapLeft, History, Stored
from chaos.load import RECOVERY_TIMEOUT_S
from chaos.recorder import Recorder
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.state.feature_level import GAPS
from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.gaps import OFFSET_GAP_MIN

PROBABILITY: Final = 0.5
PROBE_TOPIC: Final = "ChaosGap"
POLL_INTERVAL_S: Final = 0.2


class Situation(StrEnum):
    FOLLOWERS = "followers"
    TWO_GROUPS = "two-groups"
    INITIAL_GAP = "initial-gap"


def draw(seed: int) -> tuple[Situation, ...]:
    """Draw each situation independently of the others and of the faults."""
    random = Random(f"{seed}/situations")
    return tuple(situation for situation in Situation if random.random() < PROBABILITY)


async def leave_gaps(cluster: LocalCluster, recorder: Recorder) -> None:
    """Start a new cluster with asynchronous flush, kill and restart all members, and stop it."""
    flush, cluster.flush = cluster.flush, "async"
    async with cluster.running():
        await cluster.wait_leaders()
        await _wait_for_level(cluster, GAPS)
        for node in cluster.members:
            cluster.pause(node)  # No member may be elected between two kills.
        for node in cluster.members:
            await cluster.kill(node)
        async with trio.open_nursery() as nursery:
            for node in cluster.members:
                nursery.start_soon(cluster.start, node)
        await cluster.wait_leaders()
        await cluster.admin().update_topic(PROBE_TOPIC, read_queues=1, write_queues=1)
        first_offsets: dict[str, int] = {}
        async with connect(cluster.namesrv_address) as client:
            with trio.fail_after(RECOVERY_TIMEOUT_S):
                while len(first_offsets) < cluster.groups:
                    receipt = await client.send(PROBE_TOPIC, b"probe")
                    first_offsets.setdefault(receipt.broker, receipt.queue_offset)
    cluster.flush = flush
    for broker, offset in first_offsets.items():
        recorder.add(GapLeft(broker=broker, next_offset=offset))


async def _wait_for_level(cluster: LocalCluster, level: int) -> None:
    with trio.fail_after(RECOVERY_TIMEOUT_S):
        while min((await feature_levels(cluster)).values()) < level:  # noqa: ASYNC110 - the state of other processes
            await trio.sleep(POLL_INTERVAL_S)


async def feature_levels(cluster: LocalCluster) -> dict[str, int]:
    """Return the feature level of each member of each broker group."""
    admin = cluster.admin()
    return {
        f"{node} of {group}": (await ask(admin, address, GetFeatureLevel())).header.level
        for group in cluster.layout.broker_names
        for node, address in cluster.layout.group_addresses(group).items()
    }


async def count_forwarded(cluster: LocalCluster) -> int:
    """Return how many requests the members have forwarded since they started."""
    count = 0
    for member in cluster.layout.members:
        for address in member.addresses:
            (state,) = await cluster.admin().broker_status(broker_address=address)
            count += int(state.table["forwardedTimes"])
    return count


def observe(history: History, *, sends: int, forwarded: int) -> dict[Situation, str]:
    """Return the situations that occurred, with the evidence for each.

    `sends` and `forwarded` are the numbers of plain sends and forwarded requests before any fault.
    """
    stored = list(history.of(Stored))
    brokers = sorted({event.broker for event in stored})
    first_offset = min((event.offset for event in stored), default=0)
    evidence = {}
    if forwarded >= sends > 0:
        evidence[Situation.FOLLOWERS] = f"{forwarded} requests forwarded before the first fault"
    if len(brokers) > 1:
        counts = (f"{sum(e.broker == name for e in stored)} in {name}" for name in brokers)
        evidence[Situation.TWO_GROUPS] = f"plain messages stored: {', '.join(counts)}"
    if first_offset >= OFFSET_GAP_MIN:
        evidence[Situation.INITIAL_GAP] = f"the lowest offset is {first_offset}"
    return evidence
