"""Handler tests of pulls and long polls with SQL92 filters."""

import pytest

from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.ledger.errors import Reopen
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import BatchItem, decode_records, encode_batch_body
from dledger_py.remoting.wire.properties import encode
from tests.broker.consume.pull_requests import GROUP, offset_fields, pull
from tests.broker.harness import BrokerHarness, header


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    request = CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=4, perm=6)
    assert harness.ask(request).code == 0
    return harness


def send_with(
    harness: BrokerHarness, *messages: str, queue_id: int = 0, body: bytes = b"x"
) -> None:
    """Send messages with properties written as `a=x,n=5`."""
    for text in messages:
        properties = dict(pair.split("=") for pair in text.split(",") if pair)
        request = SendMessage(
            producer_group="p", topic="orders", queue_id=queue_id, properties=encode(properties)
        )
        harness.put(request, body)
    harness.end_iteration()


def sql(expression: str | None, offset: int = 0, **fields) -> PullMessage:
    return pull(offset, expression, expression_type="SQL92", **fields)


def waiting_sql(expression: str, offset: int = 0, **fields) -> PullMessage:
    return sql(expression, offset, sys_flag=CARRIES_SUBSCRIPTION | MAY_SUSPEND, **fields)


def offsets(answer) -> list[int]:
    return [record.queue_offset for record in decode_records(answer.body)]


@pytest.mark.parametrize(
    "expression, found",
    [
        ("TRUE", [0, 1, 2, 3]),
        ("n > 1", [1, 2]),
        ("n > 1 AND region IN ('eu', 'us')", [2]),
        ("region IS NULL", [0, 1]),
        ("TAGS = 'TagB'", [3]),
        ("KEYS CONTAINS 'k'", [0]),
        ("UNIQ_KEY IS NOT NULL", [0, 1, 2, 3]),  # The broker added the key.
        ("missing = 'x'", []),
    ],
)
def test_an_expression_selects_messages_by_their_properties(harness, expression, found) -> None:
    send_with(harness, "n=1,KEYS=k1", "n=2", "n=3,region=eu", "n=x,region=us,TAGS=TagB")
    answer = harness.ask(sql(expression))

    assert (0 if found else 20) == answer.code
    assert found == offsets(answer)
    assert (4, 0, 4) == offset_fields(answer)


def test_messages_selected_by_an_expression_are_complete(harness) -> None:
    send_with(harness, "n=1", "n=2", "n=3")
    plain = decode_records(harness.ask(pull()).body)
    chosen = decode_records(harness.ask(sql("n <> 2")).body)

    assert [plain[0], plain[2]] == chosen


def test_a_filtered_pull_continues_after_the_last_match(harness) -> None:
    send_with(harness, *["n=1", "n=2"] * 10)
    answer = harness.ask(sql("n = 2", max_msg_nums=3))

    assert [1, 3, 5] == offsets(answer)
    assert 6 == header(PullMessage, answer).next_begin_offset


def test_a_filtered_pull_without_matches_advances_in_steps(harness) -> None:
    send_with(harness, *["n=1"] * 900)
    first = harness.ask(sql("n = 2"))
    second = harness.ask(sql("n = 2", 800))

    assert (20, 800) == (first.code, header(PullMessage, first).next_begin_offset)
    assert (20, 900) == (second.code, header(PullMessage, second).next_begin_offset)


def test_the_bytes_read_for_a_filtered_pull_are_bounded(harness) -> None:
    send_with(harness, *["n=1"] * 6, body=bytes(300_000))
    answer = harness.ask(sql("n = 2"))

    assert (20, 3) == (answer.code, header(PullMessage, answer).next_begin_offset)


def test_filtered_messages_stay_within_the_response_size_limit(harness) -> None:
    send_with(harness, *["n=2"] * 6, body=bytes(100_000))
    answer = harness.ask(sql("n = 2"))

    assert [0, 1] == offsets(answer)
    assert 2 == header(PullMessage, answer).next_begin_offset
    send_with(harness, "n=3", body=bytes(300_000))
    assert [6] == offsets(harness.ask(sql("n = 3")))  # A larger message is returned alone.


def test_filtering_stops_when_its_event_loop_time_budget_is_used_up(harness, monkeypatch) -> None:
    send_with(harness, *["n=1"] * 100)
    matches = SqlFilter.matches

    def slow(self, properties):
        harness.ticks_ms += 1
        return matches(self, properties)

    monkeypatch.setattr(SqlFilter, "matches", slow)
    answer = harness.ask(sql("n = 2"))

    assert (20, 5) == (answer.code, header(PullMessage, answer).next_begin_offset)


def test_a_corrupt_message_is_an_error_even_if_it_would_not_match(harness) -> None:
    send_with(harness, "n=1", body=b"as it was stored")
    harness.ledger.data[harness.ledger.data.index(b"as it was")] = 0

    with pytest.raises(Reopen):
        harness.ask(sql("n = 2"))


def test_a_filtered_pull_reads_the_disk_in_a_thread(harness) -> None:
    send_with(harness, "n=1", "n=2")
    harness.ledger.cached = False

    assert harness.ask(sql("n = 2")) is None
    assert harness.ask(sql("n = 3"), by=(other := harness.connect())) is None
    harness.cold_reads.run()
    assert [1] == offsets(harness.client.answers[-1])
    assert (20, (2, 0, 2)) == (other.answers[-1].code, offset_fields(other.answers[-1]))


@pytest.mark.parametrize("expression", ["a =", "", None, "a > 'x'", "5", "("])
def test_a_malformed_expression_is_rejected_with_line_and_column(harness, expression) -> None:
    answer = harness.ask(sql(expression))

    assert 23 == answer.code
    assert "line 1, column " in answer.remark


def test_heartbeats_register_expressions(harness) -> None:
    send_with(harness, "n=1", "n=2")
    harness.beat(GROUP, "orders", "n = 2", expression_type="SQL92", version=5)

    # Go clients always send the type TAG when they pull with such a subscription.
    assert [1] == offsets(
        harness.ask(pull(0, "", sys_flag=0, expression_type="TAG", sub_version=0))
    )
    # This version is newer than the heartbeat's.
    assert 25 == harness.ask(pull(sys_flag=0, sub_version=6)).code
    harness.beat(GROUP, "orders", "n = 1", expression_type="SQL92", version=6)
    assert [0] == offsets(harness.ask(pull(sys_flag=0, sub_version=6)))


def test_a_malformed_expression_in_a_heartbeat_is_reported_to_pulls(harness) -> None:
    assert 0 == harness.beat(GROUP, "orders", "n = ", expression_type="SQL92").code
    answer = harness.ask(pull(sys_flag=0))

    assert 27 == answer.code
    assert "line 1, column 5" in answer.remark


def test_a_follower_filters_as_well(harness) -> None:
    send_with(harness, "n=1", "n=2")
    harness.leadership.leads = False

    assert [1] == offsets(harness.ask(sql("n = 2")))
    assert harness.ask(waiting_sql("n = 2", 2)) is None


def test_a_held_pull_waits_for_a_message_that_matches(harness) -> None:
    consumer = harness.connect()
    harness.ask(waiting_sql("n = 2"), by=consumer)
    send_with(harness, "n=1", "n=1")
    send_with(harness, "n=1")
    before = harness.polls.held_count, harness.polls.woken_count
    send_with(harness, "n=3", "n=2", "n=2")
    (answer,) = consumer.answers

    assert (1, 0) == before
    assert (0, [4, 5]) == (answer.code, offsets(answer))
    assert (6, 0, 6) == offset_fields(answer)
    assert 0 == harness.polls.held_count


def test_a_held_pull_filters_each_message_once(harness, monkeypatch) -> None:
    harness.ask(waiting_sql("n = 2"), by=harness.connect())
    evaluated = []
    matches = SqlFilter.matches

    def noting(self, properties):
        evaluated.append(properties["n"])
        return matches(self, properties)

    monkeypatch.setattr(SqlFilter, "matches", noting)
    for n in range(10, 20):
        send_with(harness, f"n={n}")

    assert [str(n) for n in range(10, 20)] == evaluated


def test_a_held_pull_that_times_out_returns_the_offset_it_has_reached(harness) -> None:
    consumer, idle = harness.connect(), harness.connect()
    harness.ask(waiting_sql("n = 2"), by=consumer)
    harness.ask(waiting_sql("n = 2", queue_id=1), by=idle)
    send_with(harness, "n=1", "n=1")
    harness.polls.expire(15_000)

    assert (20, (2, 0, 2)) == (consumer.answers[-1].code, offset_fields(consumer.answers[-1]))
    assert (19, (0, 0, 0)) == (idle.answers[-1].code, offset_fields(idle.answers[-1]))


def test_a_held_pull_returns_when_more_arrives_than_it_can_filter_in_one_step(harness) -> None:
    consumer = harness.connect()
    harness.ask(waiting_sql("n = 2"), by=consumer)
    items = [BatchItem(0, b"x", encode({"n": n}).encode()) for n in "1" * 800 + "2"]
    request = SendMessage(producer_group="p", topic="orders", queue_id=0, batch=True)
    harness.ask(request, encode_batch_body(items))

    assert [800] == offsets(consumer.answers[-1])


def test_a_held_pull_ends_when_it_would_have_to_read_the_disk(harness) -> None:
    consumer = harness.connect()
    harness.ask(waiting_sql("n = 2"), by=consumer)
    harness.ledger.cached = False
    send_with(harness, "n=2")
    before = len(consumer.answers)
    harness.cold_reads.run()

    assert 0 == before
    assert [0] == offsets(consumer.answers[-1])


def test_a_changed_expression_filters_all_messages_again(harness) -> None:
    consumer = harness.connect()
    harness.beat(GROUP, "orders", "n = 2", expression_type="SQL92", version=1)
    harness.ask(pull(sys_flag=MAY_SUSPEND), by=consumer)
    send_with(harness, "n=1")
    harness.beat(GROUP, "orders", "n = 1", expression_type="SQL92", version=2)
    harness.polls.expire(15_000)

    assert [0] == offsets(consumer.answers[-1])


def test_a_role_change_completes_held_filtered_pulls(harness) -> None:
    consumer = harness.connect()
    harness.ask(waiting_sql("n = 2"), by=consumer)
    send_with(harness, "n=1")
    harness.polls.wake_all()

    assert (20, 1) == (
        consumer.answers[-1].code,
        header(PullMessage, consumer.answers[-1]).next_begin_offset,
    )
    assert 0 == harness.polls.held_count
