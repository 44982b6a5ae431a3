"""Tests of how the leader batches verdicts, and finds their half messages."""

import pytest

from dledger_py.broker.produce.put_batch import BYTES_MAX
from dledger_py.broker.state.commands.transaction_batches import BATCH_TAG
from dledger_py.broker.store.message_lookup import candidate_at, confirm_record
from dledger_py.broker.transaction import half_messages
from dledger_py.broker.transaction.half_messages import RecentEntries
from dledger_py.ledger.errors import NotLeader, Reopen
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.commands.transactions import ROLLBACK
from tests.broker.harness import BrokerHarness
from tests.broker.transaction.transaction_requests import (
    half_send,
    position_of,
    prepared,
    stored,
    topic,
    verdict,
)


def proposed_tags(harness: BrokerHarness) -> list[int]:
    harness.context.end_iteration()
    return [payload[0] for payload, _complete in harness.ledger.proposed]


def last_codes(harness: BrokerHarness, count: int) -> list[int]:
    """Return the codes of the newest responses, in the order of their requests."""
    answers = sorted(harness.client.answers[-count:], key=lambda answer: answer.opaque)
    return [answer.code for answer in answers]


def test_verdicts_share_an_entry(harness) -> None:
    first, rolled_back, *others = [prepared(harness, body) for body in (b"a", b"b", b"c", b"dd")]
    for request in (verdict(first), verdict(rolled_back, ROLLBACK), *map(verdict, others)):
        harness.put(request)

    assert [BATCH_TAG] == proposed_tags(harness)
    harness.ledger.complete()
    assert [0, 0, 0, 0] == last_codes(harness, 4)
    assert [b"a", b"c", b"dd"] == [record.body for record in stored(harness)]
    rates = harness.rates
    assert (3, 1) == (rates.transactions_committed.total, rates.transactions_rolled_back.total)
    tallies = (rates.committed_by_topic, rates.rolled_back_by_topic, rates.put_bytes_by_topic)
    assert [3, 1, 4] == [tally.of("orders").total for tally in tallies]


def test_a_declined_verdict_does_not_affect_the_others(harness) -> None:
    replies = [prepared(harness, b"a"), prepared(harness, b"b", "doomed"), prepared(harness, b"c")]
    harness.put(DeleteTopic(topic="doomed"))
    for reply in replies:
        harness.put(verdict(reply))
    harness.end_iteration()

    assert [0, 1, 0] == last_codes(harness, 3)
    assert [b"a", b"c"] == [record.body for record in stored(harness)]
    assert position_of(replies[1]) == min(
        dict(harness.machine.transactions.newest_first()), default=None
    )
    assert 2 == harness.rates.transactions_committed.total
    assert 0 == harness.ask(verdict(replies[1], ROLLBACK)).code


def test_the_message_of_a_declined_verdict_is_not_found_by_its_id(harness) -> None:
    replies = [prepared(harness, b"a"), prepared(harness, b"b", "doomed")]
    harness.put(DeleteTopic(topic="doomed"))
    for reply in replies:
        harness.put(verdict(reply))
    harness.end_iteration()
    harness.ask(topic("doomed"))
    (committed,) = stored(harness)
    (position,) = harness.machine.declined_puts.state()

    assert committed.physical_offset + committed.size == position
    assert None is confirm_record(harness.queues, position, candidate_at(harness.ledger, position))


def test_every_verdict_of_a_failed_entry_fails(harness) -> None:
    for reply in [prepared(harness), prepared(harness)]:
        harness.put(verdict(reply))
    harness.halves.propose()
    harness.ledger.refuse(NotLeader(None))

    assert [14, 14] == last_codes(harness, 2)


@pytest.mark.parametrize("body, verdicts_max", [(b"small", 2), (bytes(BYTES_MAX // 3), 9)])
def test_a_full_batch_is_proposed_immediately(harness, monkeypatch, body, verdicts_max) -> None:
    monkeypatch.setattr(half_messages, "MESSAGES_MAX", verdicts_max)
    for reply in [prepared(harness, body) for _ in range(3)]:
        harness.put(verdict(reply))

    assert (1, 1) == (len(harness.ledger.proposed), harness.halves.waiting)


def test_a_later_send_does_not_overtake_a_commit(harness) -> None:
    harness.put(verdict(prepared(harness, b"committed")), one_way=True)
    plain = half_send(TRAN_MSG="", UNIQ_KEY="U2")
    plain.sys_flag = 0
    harness.put(plain, b"sent")
    harness.context.end_iteration()
    harness.ledger.complete()

    assert [b"committed", b"sent"] == [record.body for record in stored(harness)]


def test_a_later_deletion_does_not_overtake_a_commit(harness) -> None:
    harness.put(verdict(prepared(harness)))
    harness.put(DeleteTopic(topic="orders"))
    harness.end_iteration()

    assert [0, 0] == last_codes(harness, 2)


def test_a_recent_half_message_is_not_read_from_the_log(harness) -> None:
    reply = prepared(harness)
    harness.ledger.cached = False

    assert 0 == harness.ask(verdict(reply)).code


def test_a_corrupt_half_message_is_not_committed(harness) -> None:
    reply = prepared(harness, b"the body")
    harness.halves.recent_entries = RecentEntries()
    harness.ledger.data[harness.ledger.data.rindex(b"the body")] ^= 1

    with pytest.raises(Reopen, match="corrupt message body"):
        harness.put(verdict(reply))


def test_only_bytes_within_one_recent_entry_are_read() -> None:
    entries = RecentEntries()
    entries.add(10, b"abcd")
    entries.add(20, memoryview(b"efgh"))
    ranges = [(9, 2), (10, 4), (13, 2), (16, 1), (21, 2), (24, 1)]

    assert [None, b"abcd", None, None, b"fg", None] == [entries.read(*span) for span in ranges]


@pytest.mark.parametrize("limit, value", [("RECENT_BYTES_MAX", 5), ("RECENT_ENTRIES_MAX", 2)])
def test_the_oldest_recent_entries_are_dropped(monkeypatch, limit, value) -> None:
    monkeypatch.setattr(half_messages, limit, value)
    entries = RecentEntries()
    for position in (10, 20, 30):
        entries.add(position, b"ab")

    assert [None, b"ab", b"ab"] == [entries.read(position, 2) for position in (10, 20, 30)]
