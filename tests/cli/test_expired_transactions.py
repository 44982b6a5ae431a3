"""Tests that an expired transaction is kept, named, and resumed or discarded, on a real broker."""

import json

import pytest
import trio

from dledger_py.client import TransactionState
from dledger_py.client.sync import connect
from dledger_py.client.transport.connection import open_connection
from dledger_py.embedded import Options, ThreadedCluster
from tests.broker.transaction.transaction_requests import half_send
from tests.polling import block_until


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


def abandon_transactions(run, count):
    """Send half messages from a producer that never ends them."""
    route = json.loads(run("admin topicRoute -t orders --json").out)
    host, port = route["brokerDatas"][0]["brokerAddrs"]["0"].split(":")

    async def send():
        async with open_connection(host, int(port)) as connection:
            for number in range(count):
                await connection.call(half_send("orders", 0, UNIQ_KEY=f"U{number}"), b"%d" % number)

    trio.run(send)


def listed(run):
    return json.loads(run("admin expiredTransactions --json").out)


@pytest.mark.not_awkward("gap", "groups", reason="it names a queue and its offsets")
def test_an_expired_transaction_is_kept_until_it_is_resumed_or_discarded(run, cluster):
    assert "no expired transactions" in run("admin expiredTransactions").out
    run("admin updateTopic -t orders -r 1 -w 1")
    abandon_transactions(run, 4)
    for _ in range(3):
        cluster.clock.advance(days=30)

    first, second, *_others = transactions = listed(run)
    assert [("orders", f"U{number}") for number in range(4)] == sorted(
        (transaction["topic"], transaction["messageId"]) for transaction in transactions
    )
    assert "keeps 4 expired transactions" in run("health").out

    discard = f"admin discardTransactions -i {first['id']}"
    assert "--force" in run(discard, 1).err
    assert "would discard 4 " in run("admin discardTransactions --all --dry-run").out
    assert "discarded 1 expired transaction\n" in run(f"{discard} --force").out
    assert "already been resumed or" in run(f"admin resumeTransaction -i {first['id']}", 1).err
    assert "not in the list" in run(f"{discard} --force", 1).err

    run(f"admin resumeTransaction -i {second['id']}")
    assert "resumed 2 " in run("admin resumeTransaction --all").out
    assert [] == listed(run)
    assert "expired" not in run("health").out

    def commit(_message):
        return TransactionState.COMMIT

    with connect(cluster.address, producer_group=first["producerGroup"], check=commit) as client:
        client.send("orders", b"ordinary")

        def are_delivered():
            cluster.clock.advance(seconds=30)
            return client.max_offset("orders", 0) == 4

        block_until(are_delivered)

    for _ in range(2):
        cluster.clock.advance(days=30)
    assert [] == json.loads(run("admin printMsg -t TRANS_CHECK_MAX_TIME_TOPIC --json").out)


@pytest.mark.parametrize(
    "command", ["consume Tagged --stored --tag", "admin printMsg -t Tagged -s"]
)
def test_a_command_refuses_a_suspicious_tag_filter_unless_it_is_literal(run, command):
    run("send Tagged body --tag paid,shipped")

    assert "Write 'paid || shipped'" in run(f"{command} paid,shipped", 2).err
    assert "body" in run(f"{command} 'paid,shipped ||'").out
