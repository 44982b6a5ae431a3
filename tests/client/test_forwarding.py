"""Tests of messages that carry the properties of an earlier delivery."""

import pytest
from attrs import fields_dict

from dledger_py.client.messages import as_message
from dledger_py.client.queues import Queue
from dledger_py.remoting.wire.message import Record


@pytest.mark.parametrize(
    ("stored_in", "reported"),
    [
        ("shipping", "shipping"),
        ("%RETRY%g", "orders"),
        ("%DLQ%g", "orders"),
        ("SCHEDULE_TOPIC_XXXX", "orders"),
        ("rmq_sys_wheel_timer", "orders"),
    ],
)
def test_only_retries_and_dead_letters_report_their_original_topic(stored_in, reported):
    values = dict.fromkeys(fields_dict(Record), 0)
    values |= dict.fromkeys(("born_host", "store_host", "body"), bytes(8))
    record = Record(**values | {"topic": stored_in, "properties": "RETRY_TOPIC\x01orders\x02"})
    assert reported == as_message(record, Queue(stored_in, "broker-a", 0)).topic
