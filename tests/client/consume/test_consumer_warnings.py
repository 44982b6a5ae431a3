"""Tests that a consumer logs a single warning when it behaves in a way its user may not expect."""

import logging
from collections.abc import Callable

import anyio
import pytest

from dledger_py.client import ClientIdTaken, connect
from dledger_py.client.consume import advice
from dledger_py.client.consume.advice import FilterMonitor, LoopLag
from dledger_py.client.transport import heartbeats
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.client.consume.fake_locks import locking
from tests.client.fake_broker import BEAT, FakeBroker, connected, running_cluster
from tests.client.fake_servers import Peer, on_both_loops


def warnings(log: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [record.getMessage() for record in log.records if text in record.getMessage()]


def ends(scope: anyio.CancelScope) -> Callable[[logging.LogRecord], bool]:
    """Return a log filter that cancels *scope* when a record is logged."""

    def log(record: logging.LogRecord) -> bool:
        scope.cancel()
        return True

    return log


def test_a_consumer_that_acknowledges_nothing_logs_a_warning(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(advice, "STALL_WARNING_S", 0.01)

    async def main() -> None:
        async with connected() as (cluster, mq):
            for _ in range(4):
                cluster.store.append("t", 0, b"x")
            async with mq.consumer("g", "t", from_="first", concurrency=2) as messages:
                with anyio.fail_after(15), anyio.CancelScope() as scope:
                    monkeypatch.setattr(advice.logger, "filter", ends(scope))
                    async for _ in messages:
                        pass

    anyio.run(main)
    (warning,) = warnings(caplog, "is stalled")
    assert "has 2 messages" in warning
    assert "ack()" in warning
    assert "concurrency=" in warning


def test_an_ordered_consumer_that_waits_for_a_retry_is_not_stalled(caplog, monkeypatch):
    monkeypatch.setattr(advice, "STALL_WARNING_S", 0.01)

    async def fail_once():
        async with (
            locking() as (_locks, mq),
            mq.consumer("g", "t", from_="first", ordered=True) as messages,
        ):
            (await anext(messages)).nack(0.1)
            retry = await anext(messages)
            retry.ack()
        return retry

    assert 0 == anyio.run(fail_once).queue_offset
    assert [] == warnings(caplog, "is stalled")


def test_a_subscription_that_matches_nothing_logs_one_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    matches = FilterMonitor("g", "t", "payed")
    matches.record_skipped(advice.UNMATCHED_MAX - 1)
    assert not caplog.records
    matches.record_skipped(1)
    matches.record_skipped(5000)
    (warning,) = warnings(caplog, "'payed'")
    assert "none of 1000 messages in topic 't'" in warning


def test_a_subscription_that_matched_once_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    matches = FilterMonitor("g", "t", "paid")
    matches.record_match()
    matches.record_skipped(advice.UNMATCHED_MAX)
    assert not caplog.records


def test_a_handler_that_blocks_the_event_loop_is_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(advice, "LOOP_LAG_WARNING_S", 0.0)

    async def main() -> None:
        lag = LoopLag("g")
        await lag.sleep(0)
        await lag.sleep(0)

    anyio.run(main)
    (warning,) = warnings(caplog, "the event loop was blocked")
    assert "in a thread" in warning


def test_a_nonexistent_topic_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with (
            running_cluster() as cluster,
            connect(cluster.names.address) as mq,
            mq.consumer("g", "Orderz"),
        ):
            await cluster.names.wait_for(
                lambda: any(frame.fields["topic"] == "%RETRY%g" for frame in cluster.names.requests)
            )

    anyio.run(main)
    assert warnings(caplog, "g is waiting for topic 'Orderz'")


def share_id(broker: FakeBroker) -> None:
    """Make *broker* report that every client id is already in use."""
    accept = broker.handlers[BEAT]

    def refuse(peer: Peer, frame: Frame) -> bytes:
        accept(peer, frame)  # The consumer still joins the group.
        remark = "client id 'twin' is taken: in group 'g' another client has it, at 10.0.0.9:4711."
        return encode_response(frame, 1, remark=remark)

    broker.handlers[BEAT] = refuse


@on_both_loops
async def test_a_new_consumer_fails_when_its_client_id_is_in_use() -> None:
    async with running_cluster() as cluster:
        share_id(cluster.broker)
        async with (
            connect(cluster.names.address, client_id="twin") as mq,
            mq.consumer("g", "t") as messages,
        ):
            with pytest.raises(ClientIdTaken, match=r"at 10\.0\.0\.9:4711.*client_id="):
                await anext(messages)


def test_an_established_consumer_logs_a_duplicate_client_id_and_continues(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "NEW_CONSUMER_WINDOW_S", -1.0)

    async def main() -> None:
        async with running_cluster() as cluster:
            share_id(cluster.broker)
            cluster.store.append("t", 0, b"x")
            async with (
                connect(cluster.names.address, client_id="twin") as mq,
                mq.consumer("g", "t", from_="first") as messages,
            ):
                assert (await anext(messages)).body == b"x"

    anyio.run(main)
    assert len(warnings(caplog, "client id 'twin' is taken")) == 1


@on_both_loops
async def test_clients_in_one_process_have_distinct_ids() -> None:
    async with running_cluster() as cluster:
        address = cluster.names.address
        async with connect(address) as client, connect(address) as other:
            assert client.client_id != other.client_id
            assert client.client_id.partition("#")[0] == other.client_id.partition("#")[0]
