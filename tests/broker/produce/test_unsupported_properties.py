"""Tests that every send path rejects properties that request an unsupported feature."""

import pytest

from dledger_py.broker.produce.message_encoding import UNSUPPORTED_PROPERTIES
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.pop.pop_harness import PopHarness
from tests.broker.produce.send_requests import send
from tests.broker.transaction.transaction_requests import stored


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    return PopHarness(tmp_path).populate()


@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize("key", UNSUPPORTED_PROPERTIES)
def test_a_property_for_an_unsupported_feature_is_rejected(harness, key, in_batch) -> None:
    answer = send(harness, {key: "7"}, in_batch=in_batch)

    assert 13 == answer.code
    assert f"property {key} is '7', but this broker does not support" in answer.remark
    assert [] == stored(harness)


def test_a_message_that_an_earlier_release_stored_can_be_sent_again(harness) -> None:
    properties = {"INNER_MULTI_DISPATCH": "%LMQ%a", "RETRY_TOPIC": "orders"}

    assert 0 == send(harness, properties, topic="%RETRY%shop").code
    assert 13 == send(harness, properties, topic="orders").code


def test_the_delivery_time_of_alibabas_clients_delays_the_message(harness) -> None:
    later = {"__STARTDELIVERTIME": str(harness.now_ms + 5000)}
    assert (13, 0) == (send(harness, later, in_batch=True).code, send(harness, later).code)

    advance_clock(harness, 4999)
    assert [] == stored(harness)
    advance_clock(harness, 1)
    assert [b"body"] == [record.body for record in stored(harness)]
