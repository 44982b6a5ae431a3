"""A process uses the C extension unless it is disabled, and its first log line reports this."""

import json

import pytest

from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime.interpreter import describe_interpreter


@pytest.mark.e2e
@pytest.mark.parametrize("pure, logged", [("0", "compiled"), ("1", "Python (DLEDGER_PURE is set)")])
async def test_group_stores_and_delivers_with_and_without_the_extension(
    tmp_path, monkeypatch, pure, logged
) -> None:
    monkeypatch.setenv("DLEDGER_PURE", pure)
    async with LocalCluster(tmp_path).running() as cluster:
        await cluster.wait_leader()
        async with connect(cluster.namesrv_address) as mq:
            await mq.send_batch("Orders", [b"1", b"2"], queue=0)
            await mq.send("Orders", b"3", queue=0)
            async with mq.consumer("billing", "Orders", from_="first") as messages:
                received = [await anext(messages) for _ in range(3)]
                for message in received:
                    message.ack()

    first = json.loads((tmp_path / "logs" / "n0.log").read_text().splitlines()[0])
    assert [b"1", b"2", b"3"] == [message.body for message in received]
    assert (logged, describe_interpreter()) == (first["hot_path"], first["python"])
