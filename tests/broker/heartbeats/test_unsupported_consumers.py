"""Tests of heartbeats from consumers that need a feature the broker does not support."""

import pytest

from dledger_py.remoting.commands.heartbeats import Heartbeat
from dledger_py.remoting.commands.pull import PullMessage
from tests.broker.harness import BrokerHarness

HEARTBEAT = (
    b'{"clientID":"c1","consumerDataSet":['
    b'{"groupName":"plain","subscriptionDataSet":[{"topic":"TBW102"}]},'
    b'{"groupName":"odd","messageModel":"%b",'
    b'"subscriptionDataSet":[{"topic":"TBW102","classFilterMode":%b}]}]}'
)


@pytest.mark.parametrize(
    ("model", "class_filter", "named"),
    [(b"CLUSTERING", b"true", "filter classes")],
)
def test_an_unsupported_consumer_is_rejected_without_affecting_other_groups(
    tmp_path, model, class_filter, named
) -> None:
    harness = BrokerHarness(tmp_path)

    answer = harness.ask(Heartbeat(), HEARTBEAT % (model, class_filter))

    assert 3 == answer.code
    assert answer.remark.startswith(f"group 'odd': {named} are not supported; ")
    for group, code in (("plain", 19), ("odd", 24)):
        pull = PullMessage(
            consumer_group=group, topic="TBW102", queue_id=0, queue_offset=0, max_msg_nums=1
        )
        assert code == harness.ask(pull).code
