"""Tests that the reader which follows the scenarios' topics keeps up during faults."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import trio

from chaos.checkers.history import Found
from chaos.recorder import Recorder
from chaos.workloads.topic_reader import TopicReader
from dledger_py.client import Unreachable

TOPIC = "Trimmed"
KEPT_MESSAGES = 5


class Client:
    """Broker group `a` stores a message every second and keeps few of them, and `b` is down."""

    def __init__(self, *, routed_at_s: float) -> None:
        self.routed_at_s = routed_at_s

    async def queues(self, topic):
        await self._look_up_route()
        return [SimpleNamespace(topic=topic, broker=broker, queue_id=0) for broker in "ab"]

    async def max_offset(self, topic, queue_id, *, broker):
        await self._look_up_route()
        if broker == "b":
            await trio.sleep(10)
            raise Unreachable("b", "it is down")
        return int(trio.current_time())

    async def min_offset(self, topic, queue_id, *, broker):
        return max(0, await self.max_offset(topic, queue_id, broker=broker) - KEPT_MESSAGES)

    async def pull(self, topic, queue_id, offset, *, broker):
        offset = max(offset, await self.min_offset(topic, queue_id, broker=broker))
        message = SimpleNamespace(
            queue=SimpleNamespace(topic=topic, broker=broker, queue_id=queue_id),
            queue_offset=offset,
            body=str(offset).encode(),
            stored_at=datetime.fromtimestamp(offset, UTC),
            reconsume_times=0,
        )
        return SimpleNamespace(messages=[message], next_offset=offset + 1)

    async def _look_up_route(self):
        await trio.lowlevel.checkpoint()
        if trio.current_time() < self.routed_at_s:
            raise Unreachable("the name server", "it is restarting")


@pytest.mark.parametrize("routed_at_s", [0, 2], ids=["broker group", "name server too"])
async def test_a_server_that_is_down_costs_no_message_of_another_broker_group(
    autojump_clock, routed_at_s
):
    recorder = Recorder()
    reader = TopicReader(client=Client(routed_at_s=routed_at_s), recorder=recorder, topics=[TOPIC])
    with trio.move_on_after(25.5):
        await reader.follow(["a", "b"], {})

    assert list(range(25)) == [found.offset for found in recorder.history().of(Found)]
