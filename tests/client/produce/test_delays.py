"""Tests of the properties of delayed messages."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from dledger_py.client import connect
from dledger_py.client.produce.message_properties import delay_properties
from dledger_py.remoting.wire.message import decode_record
from tests.client.fake_broker import running_cluster
from tests.client.fake_servers import on_both_loops
from tests.client.produce.fake_transactions import TransactionBroker
from tests.transactional import TRANSACTIONAL


@pytest.mark.parametrize(
    "delay, properties",
    [
        (timedelta(seconds=30), {"TIMER_DELAY_MS": "30000"}),
        (30, {"TIMER_DELAY_MS": "30000"}),
        (1.1, {"TIMER_DELAY_MS": "1100"}),
        (timedelta(0), {"TIMER_DELAY_MS": "0"}),
        (timedelta(microseconds=1), {"TIMER_DELAY_MS": "1"}),
        (timedelta(days=4000), {"TIMER_DELAY_MS": "345600000000"}),
        (datetime(2030, 1, 1, tzinfo=UTC), {"TIMER_DELIVER_MS": "1893456000000"}),
        (
            datetime(2030, 1, 1, 2, 0, 0, 1, tzinfo=timezone(timedelta(hours=2))),
            {"TIMER_DELIVER_MS": "1893456000001"},
        ),
    ],
)
def test_delays_and_delivery_times_are_never_rounded_down(delay, properties) -> None:
    assert properties == delay_properties(delay)


@pytest.mark.parametrize(
    "delay",
    [timedelta(seconds=-1), -1, float("nan"), float("inf"), datetime(2030, 1, 1)],  # noqa: DTZ001
)
def test_a_negative_delay_or_naive_datetime_is_rejected(delay) -> None:
    with pytest.raises(ValueError, match="delay"):
        delay_properties(delay)


def test_a_unix_time_is_not_taken_for_a_delay() -> None:
    with pytest.raises(ValueError, match="looks like a timestamp"):
        delay_properties(1_800_000_005.5)


@on_both_loops
async def test_a_delay_replaces_those_that_a_forwarded_message_has_inherited() -> None:
    inherited = dict.fromkeys(("DELAY", "TIMER_DELAY_SEC", "TIMER_DELIVER_MS"), "1")
    async with running_cluster() as cluster, connect(cluster.names.address, **TRANSACTIONAL) as mq:
        broker = TransactionBroker(cluster)
        async with mq.transaction("t", b"pay", properties=inherited, delay=60):
            (record,) = map(decode_record, broker.halves.values())

    assert "60000" == record.property("TIMER_DELAY_MS")
    assert not any(map(record.property, inherited))
