"""Tests of the Kombu transport's limits on time and memory."""

import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from kombu import Connection, Exchange
from kombu.exceptions import KombuError

from dledger_py.client import ClientError
from dledger_py.integrations.kombu import temporary_queues
from dledger_py.integrations.kombu.process_state import process_state
from tests.client.conftest import servers  # noqa: F401
from tests.client.fake_broker import PULL, SEND


def test_publishers_do_not_take_turns_to_wait_for_the_bindings(servers):  # noqa: F811
    names, broker = servers.cluster.names, servers.cluster.broker

    def publish(channel):
        started_at = time.monotonic()
        with pytest.raises((ClientError, KombuError)):
            channel.basic_publish(channel.prepare_message("task"), "work", "key")
        return time.monotonic() - started_at

    with Connection(f"dledger://{servers.address}?timeout_s=1") as connection:
        state = process_state(connection.transport.settings)
        names.route(state.bindings._topic, broker)
        names.route("TBW102", broker)
        broker.handlers |= dict.fromkeys((PULL, SEND), lambda _peer, _frame: None)
        Exchange("work")(connection).declare()
        with ThreadPoolExecutor(6) as threads:
            waits = list(threads.map(publish, [connection.channel() for _ in range(6)]))
        state.client.close()

    assert max(waits) < 2.5


def test_a_temporary_queue_stops_reading_at_its_byte_limit(monkeypatch):
    monkeypatch.setattr(temporary_queues, "BUFFERED_BYTES_MAX", 250)
    queue = temporary_queues.TemporaryQueue(client=Mock(), expires_s=60, timeout_s=1)
    queue._positions["binding", "broker-a"] = Mock()
    monkeypatch.setattr(type(queue), "_pull", lambda *_, wait_s: not queue.add({"body": "x" * 100}))

    assert 3 == queue.fetch()
