"""A connection that carries only throttled requests is read in batches."""

import pytest
import trio.testing

from dledger_py.remoting import rests
from dledger_py.remoting.commands.offsets import GetEarliestTime
from dledger_py.remoting.router import Response, handles
from dledger_py.remoting.wire.frame import encode_request
from tests.polling import wait_until
from tests.remoting.echo_server import serving


class Throttle:
    """A handler that reports the requests for the topic `limited` as throttled."""

    served = 0

    @handles(GetEarliestTime)
    def handle(self, request: GetEarliestTime, context):
        self.served += 1
        if request.topic == "limited":
            context.connection.mark_throttled(1)
        return Response()


async def paused_after_each(topics) -> list[int]:
    throttle, paused = Throttle(), []
    async with serving(None, (("127.0.0.1", 0),), throttle) as served:
        client = await served.connect()
        for count, topic in enumerate(topics, 1):
            await client.send(
                encode_request(GetEarliestTime.code, 1, {"topic": topic, "queueId": "0"})
            )
            await wait_until(lambda count=count: throttle.served == count, interval_s=0)
            await trio.testing.wait_all_tasks_blocked()
            paused.append(served.server.statistics().paused)
    return paused


@pytest.mark.parametrize(
    ("throttled_ns", "expected"),
    [(0, [0, 1, 1, 0, 0, 1]), (10**12, [0] * 6)],
    ids=["long", "brief"],
)
async def test_only_a_long_run_of_throttled_requests_pauses_reading(
    monkeypatch, throttled_ns, expected
):
    monkeypatch.setattr(rests, "THROTTLED_NS", throttled_ns)
    assert expected == await paused_after_each([*["limited"] * 3, "free", *["limited"] * 2])
