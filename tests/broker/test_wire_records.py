"""Tests of the wire format in which clients and tools read the replicated tables."""

import json
from typing import Any

from attrs import evolve

from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.broker.wire_records import topic_on_wire, topic_table_on_wire
from dledger_py.remoting.commands.json_bodies import encode_body


def table(topics: Topics) -> Any:
    return json.loads(encode_body(topic_table_on_wire(topics, term=7)))["topicConfigTable"]


def test_the_table_has_the_current_settings_of_each_topic() -> None:
    """A topic's encoded text is cached until the topic changes."""
    topics = Topics()
    orders = TopicConfig(name="orders", attributes=(("message.type", "FIFO"),))
    bills = TopicConfig(name='"bills"\\')
    topics.put([orders, bills], 1)
    assert list(table(topics)) == ["orders", '"bills"\\']
    topics.put([evolve(orders, read_queues=3, perm=4)], 2)

    for name, config in table(topics).items():
        assert config == json.loads(encode_body(topic_on_wire(topics.get(name))))
    assert table(topics)["orders"]["readQueueNums"] == 3
