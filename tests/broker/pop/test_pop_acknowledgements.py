"""Tests of the acknowledgement, redelivery and invisible time of popped messages."""

import pytest
from attrs import asdict, evolve, fields

from dledger_py.broker.pop.acknowledgements import BATCH_MAX
from dledger_py.broker.pop.batch import ACKS_MAX
from dledger_py.broker.state.codec import decode_command, encode_command
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.commands.pops import AcknowledgeMessages
from dledger_py.broker.state.names import DERIVED_TOPIC_LENGTH_MAX, GROUP_LENGTH_MAX
from dledger_py.broker.state.needs import pending_ranges
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.errors import Indefinite, NotLeader
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pop import (
    RENEWABLE,
    RETRY_V2_QID,
    AckMessages,
    BatchAck,
    BatchAcks,
    ChangeInvisibleTime,
    Handle,
    InvisibleTimeReply,
    Origin,
    ack_bits,
)
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.schema import decode
from tests.broker.pop.pop_harness import (
    GROUP,
    INVISIBLE_MS,
    RETRIES,
    PopHarness,
    PopResult,
    ack,
    pop,
    waiting,
)


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    return PopHarness(tmp_path).populate()


def in_flight(harness: PopHarness) -> int:
    return sum(queue.in_flight for _key, queue in harness.machine.pops.queues())


def progress(harness: PopHarness, topic: str = "orders") -> int | None:
    return harness.machine.offsets.get(GROUP, topic, 0)


def batch(*rows: BatchAck) -> bytes:
    return encode_body(BatchAcks(broker_name="broker-a", acks=rows))


def row(handles: list[Handle], **how) -> BatchAck:
    first = handles[0]
    defaults = {
        "group": GROUP,
        "topic": "orders",
        "origin": first.origin.value,
        "first_offset": first.first_offset,
        "queue_id": first.queue_id,
        "pop_ms": first.pop_ms,
        "bits": ack_bits(first.first_offset, [handle.offset for handle in handles]),
    }
    return BatchAck(**(defaults | how))


# --- acknowledging -------------------------------------------------------------------------------


def test_the_group_offset_is_at_the_first_unacknowledged_message(harness) -> None:
    harness.send(b"0", b"1", b"2")
    handles = harness.pop().handles
    steps = []
    for number in (1, 0, 2):
        assert 0 == harness.ack(handles[number])
        steps.append(progress(harness))

    assert [0, 2, 3] == steps
    assert 0 == in_flight(harness)
    assert 210 == harness.pop().code


def test_a_handle_from_apaches_proxy_acknowledges_its_message(harness) -> None:
    harness.send(b"0", b"1")
    first, second = harness.pop().handles
    position = " 4096"  # The proxy appends the message's log position.
    ends = harness.ack(first, extra_info=first.encode() + position)
    again = ChangeInvisibleTime(
        consumer_group=GROUP,
        topic="orders",
        queue_id=second.queue_id,
        extra_info=second.encode() + position,
        offset=second.offset,
        invisible_time=INVISIBLE_MS,
    )

    assert (0, 1) == (ends, progress(harness))
    assert 0 == harness.ask(again).code


def test_an_acknowledgement_succeeds_once_it_is_applied(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    harness.put(ack(handle))
    harness.pop_batch.propose()
    assert 1 == len(harness.ledger.proposed)
    before = len(harness.client.answers)
    harness.ledger.complete()

    assert [0] == [answer.code for answer in harness.client.answers[before:]]


def test_acknowledgements_in_one_iteration_share_an_entry(harness) -> None:
    harness.send(*(b"%d" % number for number in range(20)))
    handles = harness.pop().handles
    before = harness.ledger.entries
    for handle in handles:
        harness.put(ack(handle))
    harness.end_iteration()

    assert 1 == harness.ledger.entries - before
    assert 20 == progress(harness)


def test_a_second_acknowledgement_succeeds_and_changes_nothing(harness) -> None:
    harness.send(b"0", b"1")
    handle, other = harness.pop().handles

    assert [0, 0] == [harness.ack(handle), harness.ack(handle)]
    assert 1 == in_flight(harness)
    assert 0 == harness.ack(evolve(other, pop_ms=other.pop_ms - 1))
    assert 1 == in_flight(harness)


@pytest.mark.parametrize(
    "how, code",
    [
        ({"topic": "nowhere"}, 17),
        ({"consumer_group": "not/legal"}, 26),
        ({"consumer_group": "g" * 121}, 26),
        ({"queue_id": 2}, 13),
        ({"queue_id": -1}, 13),
        ({"offset": 1}, 208),
        ({"offset": -1}, 208),
        ({"extra_info": "none of ours"}, 1),
        ({"extra_info": "0 0 0 0 9 broker-a 0 0"}, 1),
        ({"extra_info": "0 0 0 0 0 broker-a 0 -1"}, 1),
        ({"extra_info": f"{2**63} 0 0 0 0 broker-a 0 0"}, 1),
        ({"extra_info": f"0 {2**63} 0 0 0 broker-a 0 0"}, 1),
    ],
)
def test_an_acknowledgement_that_names_no_message_is_rejected(harness, how, code) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]

    assert code == harness.ask(ack(handle, **({"topic": "orders"} | how))).code
    assert 1 == in_flight(harness)


def test_an_acknowledgement_of_a_trimmed_message_is_rejected(harness) -> None:
    harness.send(b"0", b"1")
    handle = harness.pop().handles[0]
    trim = TrimLog(stamped_ms=harness.now_ms, index=0, position=0, queues=(("orders", 0, 1),))
    harness.context.proposer.propose(trim)
    harness.end_iteration()

    assert 208 == harness.ack(handle)


@pytest.mark.parametrize("error, code", [(NotLeader("n1"), 14), (Indefinite("lost"), 1)])
def test_an_acknowledgement_with_unknown_outcome_is_reported(harness, error, code) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    client = harness.connect()
    harness.put(ack(handle), by=client)
    harness.put(AckMessages(), batch(row([handle])), by=client)
    harness.pop_batch.propose()
    harness.ledger.refuse(error)

    assert [code, code] == [answer.code for answer in client.answers]
    assert 0 == harness.ack(handle)
    assert 0 == in_flight(harness)


def test_many_messages_can_be_acknowledged_in_one_batch(harness) -> None:
    harness.send(*(b"%d" % number for number in range(12)))
    harness.send(b"x", queue_id=1)
    handles = harness.pop().handles
    by_queue = {q: [h for h in handles if h.queue_id == q] for q in (0, 1)}
    rows = (
        row([by_queue[0][number] for number in (0, 3, 9)]),
        row(by_queue[1]),
        row(by_queue[1], topic="nowhere"),
        row(by_queue[1], origin="7"),
        row(by_queue[1], bits="no base 64"),
        row(by_queue[1], first_offset=2**63 - 1, bits=ack_bits(0, [0, 2])),
        row(by_queue[1], queue_id=7),
    )
    answer = harness.ask(AckMessages(), batch(*rows))

    assert 0 == answer.code
    assert 9 == in_flight(harness)
    assert 1 == progress(harness)
    assert 208 == harness.ask(AckMessages(), batch()).code
    assert 208 == harness.ask(AckMessages()).code


def test_an_oversized_acknowledgement_batch_is_rejected(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    bits = ack_bits(0, range(8_000))

    answer = harness.ask(AckMessages(), batch(*(row([handle], bits=bits) for _ in range(3))))
    assert 29 == answer.code
    assert 1 == in_flight(harness)


def test_the_largest_batch_fits_one_entry_with_earlier_acknowledgements() -> None:
    """An oversized payload is an internal error, which would close every connection."""
    most = 2**63 - 1
    named = ("g" * GROUP_LENGTH_MAX, "t" * DERIVED_TOPIC_LENGTH_MAX, most, most, most)
    command = AcknowledgeMessages(
        stamped_ms=most,
        acks=((*named, ((most, 1),)),) * (BATCH_MAX + ACKS_MAX),
        changes=((*named, most, most),) * ACKS_MAX,
    )

    assert len(encode_command(command)) <= fields(LedgerConfig).payload_max_bytes.default


def test_the_acknowledgements_of_one_pop_share_a_row_of_the_entry(harness) -> None:
    harness.send(*[b"0"] * 6)
    first, second = harness.pop(max_msg_nums=5).handles, harness.pop().handles
    for handle in (first[3], second[0], first[0], first[1]):
        harness.put(ack(handle))
    harness.pop_batch.propose()
    ((payload, _complete),) = harness.ledger.proposed

    assert [((0, 2), (3, 1)), ((5, 1),)] == [row.runs for row in decode_command(payload).acks]
    harness.end_iteration()
    assert (2, 2) == (in_flight(harness), progress(harness))


def test_repeated_acknowledgements_do_not_overfill_a_row(harness) -> None:
    harness.send(b"0", b"1")
    first, second = harness.pop().handles
    for handle in [first] * 100 + [second]:
        harness.put(ack(handle))

    harness.end_iteration()

    assert 0 == in_flight(harness)


def test_acknowledgements_for_missing_groups_are_dropped(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    harness.put(AckMessages(), batch(row([handle], group="g" * 9_000), row([handle])))
    harness.pop_batch.propose()
    (entry,) = harness.ledger.proposed

    assert 200 > len(entry[0])


def test_a_batch_encodes_offsets_as_a_java_bit_set() -> None:
    assert "CQI=" == ack_bits(100, [100, 103, 109])
    assert [100, 103, 109] == row([_handle(100)], bits="CQI=").offsets()


def test_a_follower_forwards_acknowledgements(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    harness.leadership.leads = False
    harness.put(ack(handle))
    harness.put(AckMessages(), batch(row([handle])))
    harness.put(_change(handle, 5))

    assert [200051, 200151, 200053] == [frame.code for frame in harness.leadership.relayed]


# --- expiry of the invisible time -----------------------------------------------------------------


def test_an_unacknowledged_message_is_redelivered_after_its_invisible_time(harness) -> None:
    harness.send(b"0", b"1", b"2", tag="red")
    first = harness.pop()
    harness.ack(first.handles[1])
    harness.advance(INVISIBLE_MS - 1)
    assert 210 == harness.pop().code
    harness.advance(1)
    again = harness.pop()

    assert [b"0", b"2"] == again.bodies
    assert [1, 1] == again.times
    assert 3 == progress(harness)
    assert 0 == progress(harness, RETRIES)
    record, handle = again.records[0], again.handles[0]
    assert ("orders", "red") == (record.topic, record.property(props.TAGS))
    assert str(first.reply.pop_time) == record.property(props.FIRST_POP_TIME)
    assert first.records[0].offset_message_id == record.property(props.ORIGIN_MESSAGE_ID)
    assert "orders" == record.property(props.RETRY_TOPIC)
    assert (Origin.RETRY_V2, RETRIES) == (handle.origin, handle.real_topic(GROUP, "orders"))
    assert [0, 0] == [harness.ack(handle) for handle in again.handles]
    harness.advance(10 * INVISIBLE_MS)
    assert 210 == harness.pop().code
    assert 2 == progress(harness, RETRIES)


def test_a_held_pop_gets_a_redelivered_message(harness) -> None:
    harness.send(b"0")
    harness.pop(invisible_time=1_000)
    poll = waiting(harness)
    harness.advance(1_000)

    assert [b"0"] == PopResult(poll()).bodies


def test_a_late_acknowledgement_takes_effect_until_the_message_is_moved(harness) -> None:
    harness.send(b"0", b"1")
    handles = harness.pop().handles
    harness.now_ms += INVISIBLE_MS + 5
    assert 0 == harness.ack(handles[0])
    harness.advance(0)
    assert 0 == harness.ack(handles[1])  # This is too late to have any effect.

    assert [b"1"] == harness.pop().bodies


def test_a_message_acknowledged_during_its_redelivery_is_not_redelivered(harness) -> None:
    """The acknowledgement is in the log before the redelivery that was proposed earlier."""
    harness.send(b"0", b"1")
    handles = harness.pop().handles
    harness.now_ms += INVISIBLE_MS
    harness.redelivery.start_due()
    move, harness.ledger.proposed = harness.ledger.proposed, []
    harness.ack(handles[0])
    harness.ledger.proposed = move
    harness.end_iteration()
    assert 210 == harness.pop().code
    harness.advance(200)

    assert [b"1"] == harness.pop().bodies
    assert 1 == len(harness.machine.declined_puts.state())


def test_a_failed_retry_stays_in_the_same_topic_until_it_becomes_a_dead_letter(harness) -> None:
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=GROUP, retry_max_times=2)))
    harness.send(b"0", tag="red")
    times = []
    for _ in range(3):
        got = harness.pop()
        times += got.times
        harness.advance(INVISIBLE_MS)

    assert [0, 1, 2] == times
    assert 210 == harness.pop().code
    assert 1 == harness.queues.next_offset("%DLQ%shop", 0)
    assert 2 == harness.queues.next_offset(RETRIES, 0)
    redelivery = harness.redelivery
    assert (2, 1, 0) == (redelivery.retried, redelivery.dead_lettered, len(redelivery.due))
    dead_letter = harness.pop(topic="%DLQ%shop", consumer_group="audit").records[0]
    assert (b"0", 3, "orders") == (
        dead_letter.body,
        dead_letter.reconsume_times,
        dead_letter.property(props.RETRY_TOPIC),
    )


def test_a_message_with_the_highest_retry_count_is_a_dead_letter(harness) -> None:
    """The producer controls the count, and a failed redelivery would block all the others."""
    most = 2**31 - 1
    request = SendMessage(producer_group="p", topic="orders", queue_id=0, reconsume_times=most)
    harness.ask(request, b"0")
    harness.pop(invisible_time=1)
    harness.advance(1)
    dead_letters = harness.pop(topic="%DLQ%shop", consumer_group="audit")

    assert ([b"0"], [most]) == (dead_letters.bodies, dead_letters.times)


def test_some_pops_search_retries_first(harness) -> None:
    """One pop in five does so, however many new messages are waiting."""
    harness.send(b"old")
    harness.pop(invisible_time=1)
    harness.advance(1)
    harness.send(*(b"new" for _ in range(200)))
    for _ in range(200):
        if harness.pop(max_msg_nums=1).bodies == [b"old"]:
            break
    else:
        pytest.fail("the retry was never looked at")


def test_records_on_disk_are_read_by_a_thread(harness) -> None:
    harness.send(b"0")
    harness.pop()
    harness.ledger.cached = False
    harness.advance(INVISIBLE_MS)
    harness.cold_reads.run()
    harness.ledger.cached = True
    harness.end_iteration()

    assert [b"0"] == harness.pop().bodies


def test_a_retry_without_room_for_properties_keeps_its_own(harness) -> None:
    full = "k\x01" + "v" * 32_500 + "\x02"
    harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0, properties=full), b"0")
    harness.pop(invisible_time=1)
    harness.advance(1)
    frame = harness.ask(pop())

    # There is no room for the handle, so the client builds it from the offsets, as it does for any
    # other message.
    assert 0 == frame.code
    assert "2 0 0" == frame.fields["startOffsetInfo"]


def test_redelivery_waits_until_the_retry_topic_has_a_queue(harness) -> None:
    harness.send(b"0")
    harness.ask(CreateTopic(topic=RETRIES, read_queue_nums=0, write_queue_nums=0, perm=6))
    harness.pop(invisible_time=1)
    before = harness.ledger.entries
    harness.advance(1)
    harness.advance(4_999)
    assert harness.ledger.entries == before
    harness.ask(CreateTopic(topic=RETRIES, read_queue_nums=1, write_queue_nums=1, perm=6))
    harness.advance(1)

    assert [b"0"] == harness.pop().bodies


def test_an_ordered_pop_waits_for_messages_from_unordered_pops(harness) -> None:
    harness.send(b"0")
    harness.pop(invisible_time=1)
    harness.now_ms += 1
    poll = waiting(harness, order=True)
    assert poll() is None
    harness.advance(200)

    assert [b"0"] == PopResult(poll()).bodies


def test_an_ordered_pop_waits_only_for_the_unacknowledged_messages(harness) -> None:
    harness.send(b"0", b"1", b"2")
    first, _second, third = harness.pop(order=True).handles
    harness.change(third, 10 * INVISIBLE_MS)
    harness.advance(INVISIBLE_MS - 1_000)
    poll, wakeups = waiting(harness, order=True), harness.held_pops.unblocks

    harness.ack(first)
    assert wakeups == harness.held_pops.unblocks
    harness.ack(third)
    assert poll() is None
    harness.advance(1_000)

    assert [b"1"] == PopResult(poll()).bodies


@pytest.mark.parametrize("mark", [{"revive_qid": RETRY_V2_QID}, {"origin": Origin.RETRY_V2}])
def test_the_handle_of_a_retry_never_acknowledges_an_original_message(harness, mark) -> None:
    harness.send(b"0")
    (handle,) = harness.pop().handles

    harness.ack(evolve(handle, **mark), topic="orders")

    assert 1 == in_flight(harness)


def test_the_batch_counts_the_requests_that_wait_for_a_round(harness) -> None:
    harness.send(b"0", b"1", b"2", b"3")
    first, second, third = harness.pop(max_msg_nums=3).handles
    harness.put(pop())
    harness.put(_change(second, 1_000, retry=False))
    harness.put(_change(third, 1_000, suspend=True))
    harness.put(AckMessages(), batch(row([first])))
    assert 4 == harness.pop_batch.waiting

    for _ in range(ACKS_MAX - 2):  # This fills the entry for acknowledgements and changes.
        harness.put(ack(first))
    assert 2 == harness.pop_batch.waiting
    harness.pop_batch.propose()

    assert 0 == harness.pop_batch.waiting


def test_a_new_leader_redelivers_messages_in_flight(harness) -> None:
    harness.send(b"0")
    harness.leadership.leads = True
    harness.pop()
    harness.leadership.leads = False
    harness.redelivery.role_changed()
    harness.advance(INVISIBLE_MS)
    assert 1 == in_flight(harness)
    harness.leadership.leads = True
    harness.redelivery.role_changed()
    harness.advance(0)

    assert [b"0"] == harness.pop().bodies


def test_a_lost_redelivery_is_proposed_again(harness) -> None:
    harness.send(b"0")
    harness.pop()
    harness.now_ms += INVISIBLE_MS
    harness.redelivery.start_due()
    harness.ledger.refuse(NotLeader("n1"))
    harness.advance(100)

    assert [b"0"] == harness.pop().bodies


def retained(harness):
    return pending_ranges(harness.machine, "orders", 0, (0, 10), harness.now_ms)


def test_popped_messages_are_retained_while_they_are_in_flight(harness) -> None:
    harness.send(b"0", b"1")
    assert [] == retained(harness)
    handles = harness.pop().handles
    assert [(0, 2)] == retained(harness)
    harness.ack(handles[0])
    assert [(1, 2)] == retained(harness)
    harness.ack(handles[1])

    assert [] == retained(harness)


def test_abandoned_ordered_pops_are_not_retained(harness) -> None:
    harness.send(b"0")
    harness.pop(order=True)
    assert [(0, 1)] == retained(harness)
    harness.advance(INVISIBLE_MS)

    assert [] == retained(harness)


# --- changing the invisible time ------------------------------------------------------------------


def test_a_consumer_can_extend_the_invisible_time(harness) -> None:
    harness.send(b"0", b"1")
    handle, other = harness.pop().handles
    harness.advance(1_000)
    frame = harness.change(handle, 2 * INVISIBLE_MS)
    reply = decode(InvisibleTimeReply, frame.fields)
    assert (0, harness.now_ms, 2 * INVISIBLE_MS, 0) == (
        frame.code,
        reply.pop_time,
        reply.invisible_time,
        reply.revive_qid,
    )
    harness.advance(INVISIBLE_MS)
    assert [b"1"] == harness.pop().bodies  # The other message's invisible time has expired.
    harness.ack(other)
    new = evolve(handle, first_offset=handle.offset, pop_ms=reply.pop_time)
    harness.ack(handle)
    assert (0, 2) == (progress(harness), in_flight(harness))
    harness.ack(new)

    assert 2 == progress(harness)


def test_an_invisible_time_of_0_makes_a_message_available(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    harness.change(handle, 10_000)
    harness.advance(9_999)
    assert 210 == harness.pop().code
    harness.advance(1)
    again = harness.pop()
    assert [1] == again.times
    harness.change(again.handles[0], 0)
    harness.advance(0)

    assert [2] == harness.pop().times


def test_an_outdated_handle_cannot_change_the_invisible_time(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    assert 0 == harness.change(handle, 10_000).code
    assert 208 == harness.change(handle, 10_000).code
    harness.advance(10_000)

    assert 208 == harness.change(handle, 10_000).code
    assert [b"0"] == harness.pop().bodies


@pytest.mark.parametrize(
    "how, code",
    [
        ({"invisible_time": -1}, 29),
        ({"invisible_time": 13 * 3_600_000}, 29),
        ({"topic": "nowhere"}, 17),
        ({"offset": 1}, 208),
        ({"extra_info": ""}, 1),
    ],
)
def test_an_invalid_invisible_time_is_rejected(harness, how, code) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]

    assert code == harness.ask(_change(handle, 5, **how)).code


def test_a_change_with_unknown_outcome_is_reported(harness) -> None:
    harness.send(b"0")
    handle = harness.pop().handles[0]
    harness.put(_change(handle, 5))
    harness.pop_batch.propose()
    harness.ledger.refuse(Indefinite("lost"))

    assert 1 == harness.client.answers[-1].code


def test_a_full_table_rejects_new_invisible_times(harness, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.broker.state.pops.CHECKPOINTS_MAX", 1)
    harness.send(b"0", b"1")
    handle = harness.pop().handles[0]

    assert 1 == harness.change(handle, 5).code
    assert 0 == harness.ack(handle)


# --- ordered pops ---------------------------------------------------------------------------------


def test_an_ordered_queue_has_one_consumer_at_a_time(harness) -> None:
    harness.send(b"0", b"1", b"2")
    got = harness.pop(order=True, max_msg_nums=2)
    poll = waiting(harness, order=True)
    assert [b"0", b"1"] == got.bodies
    assert 999 == got.reply.revive_qid
    assert "0 0 0" == got.reply.order_count_info
    harness.ack(got.handles[1])
    assert poll() is None
    harness.ack(got.handles[0])

    assert [b"2"] == PopResult(poll()).bodies
    assert 2 == progress(harness)


def test_ordered_pops_block_only_their_own_queue(harness) -> None:
    harness.send(b"0")
    harness.send(b"1", queue_id=1)
    got = [harness.pop(order=True, max_msg_nums=1) for _ in range(3)]

    assert [[b"0"], [b"1"]] == sorted(response.bodies for response in got if response.bodies)
    assert 210 == got[2].code


def test_an_ordered_message_is_redelivered_in_its_queue_and_counted(harness) -> None:
    harness.send(b"0", b"1", b"2")
    got = harness.pop(order=True)
    harness.ack(got.handles[1])
    poll = waiting(harness, order=True, poll_time=100_000)
    harness.advance(INVISIBLE_MS - 1)
    assert poll() is None
    harness.advance(1)
    again = PopResult(poll())

    assert [b"0", b"2"] == again.bodies
    assert [1, 0] == again.counts
    assert "0 qo0%0 1;0 0 0" == again.reply.order_count_info
    harness.ack(got.handles[0])  # This handle is outdated.
    assert 2 == in_flight(harness)
    assert [0, 0] == [harness.ack(handle) for handle in again.handles]
    assert 3 == progress(harness)
    assert 0 == harness.queues.next_offset(RETRIES, 0)


def test_a_repeated_attempt_id_gets_the_same_messages(harness) -> None:
    harness.send(b"0", b"1")
    first = harness.pop(order=True, max_msg_nums=1, attempt_id="a1")
    other = harness.pop(order=True, attempt_id="b1")
    again = harness.pop(order=True, max_msg_nums=1, attempt_id="a1")

    assert ([b"0"], 210, [b"0"]) == (first.bodies, other.code, again.bodies)
    assert [0] == again.counts
    assert 0 == harness.ack(again.handles[0])
    assert [b"1"] == harness.pop(order=True).bodies


def test_an_invisible_time_of_0_unblocks_an_ordered_queue(harness) -> None:
    harness.send(b"0")
    handle = harness.pop(order=True).handles[0]
    poll = waiting(harness, order=True)
    reply = decode(InvisibleTimeReply, harness.change(handle, 500).fields)
    assert (handle.pop_ms, 999) == (reply.pop_time, reply.revive_qid)
    assert poll() is None
    harness.advance(500)

    assert [1] == PopResult(poll()).counts


def test_ordered_and_unordered_pops_of_a_group_do_not_mix(harness) -> None:
    harness.send(b"0", b"1", b"2")
    unordered = harness.pop(max_msg_nums=1)
    assert 210 == harness.pop(order=True).code
    harness.ack(unordered.handles[0])
    in_order = harness.pop(order=True, max_msg_nums=1)
    assert [b"1"] == in_order.bodies
    assert 210 == harness.pop().code
    harness.advance(INVISIBLE_MS)

    assert [b"1"] == harness.pop(max_msg_nums=1).bodies
    assert 210 == harness.pop(order=True).code


def test_ordered_pops_are_filtered(harness) -> None:
    for tag in "abab":
        harness.send(tag.encode(), tag=tag)
    got = harness.pop(order=True, exp="b")

    assert [b"b", b"b"] == got.bodies
    assert [0, 0] == [harness.ack(handle) for handle in got.handles]
    assert 4 == progress(harness)


# --- operators -----------------------------------------------------------------------------------


def test_a_reset_cancels_pops_in_flight(harness) -> None:
    harness.send(b"0", b"1", b"2")
    handles = harness.pop().handles
    harness.ask(ResetOffsets(group=GROUP, topic="orders", timestamp=0))
    assert 0 == harness.ack(handles[2])
    again = harness.pop()

    assert [b"0", b"1", b"2"] == again.bodies
    assert harness.machine.resets.get(GROUP, "orders", 0) is None
    assert [0, 0, 0] == [harness.ack(handle) for handle in again.handles]
    assert 3 == progress(harness)


def test_an_offset_commit_is_ignored_while_messages_are_in_flight(harness) -> None:
    harness.send(b"0", b"1")
    handles = harness.pop().handles
    commit = UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=2)
    harness.ask(commit)
    assert 0 == progress(harness)
    for handle in handles:
        harness.ack(handle)

    assert 2 == progress(harness)


def test_deleting_a_topic_keeps_retries_of_groups_with_a_similar_name(harness) -> None:
    harness.beat("shop_orders", "orders")
    retries = "%RETRY%shop_orders"
    harness.ask(SendMessage(producer_group="p", topic=retries, queue_id=0), b"of group shop_orders")
    harness.ask(DeleteTopic(topic="orders"))

    assert 1 == harness.queues.next_offset(retries, 0)


def test_deleting_a_topic_keeps_retries_of_other_topics(harness) -> None:
    """%RETRY%shop_old_orders can mean topic `orders` of group `shop_old`, or topic `old_orders`."""
    harness.ask(CreateTopic(topic="old_orders", read_queue_nums=1, write_queue_nums=1, perm=6))
    harness.ask(SendMessage(producer_group="p", topic="old_orders", queue_id=0), b"0")
    harness.beat("shop_old", "orders")
    harness.pop(topic="old_orders", invisible_time=1)
    harness.advance(1)
    harness.ask(DeleteTopic(topic="orders"))

    assert [b"0"] == harness.pop(topic="old_orders").bodies


def test_deleting_a_topic_deletes_its_retries(harness) -> None:
    harness.send(b"0", b"1")
    harness.pop(max_msg_nums=1, invisible_time=1)
    harness.advance(1)
    harness.pop(max_msg_nums=1)
    assert RETRIES in harness.machine.topics
    harness.ask(DeleteTopic(topic="orders"))

    assert RETRIES not in harness.machine.topics
    assert 0 == harness.machine.pops.count
    harness.ask(CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6))
    harness.send(b"new")
    assert [b"new"] == harness.pop().bodies
    harness.advance(INVISIBLE_MS)
    assert [1] == harness.pop().times


def test_a_recreated_group_continues_with_messages_in_flight(harness) -> None:
    harness.send(b"0", b"1")
    handles = harness.pop().handles
    harness.ack(handles[0])
    harness.ask(DeleteGroup(group_name=GROUP))
    harness.advance(INVISIBLE_MS)

    assert [b"1"] == harness.pop().bodies


def _handle(offset: int) -> Handle:
    return Handle(
        first_offset=offset,
        pop_ms=1,
        invisible_ms=1,
        revive_qid=0,
        origin=Origin.TOPIC,
        broker_name="broker-a",
        queue_id=0,
        offset=offset,
    )


def _change(handle: Handle, ms: int, **how) -> ChangeInvisibleTime:
    defaults = {
        "consumer_group": GROUP,
        "topic": "orders",
        "queue_id": handle.queue_id,
        "extra_info": handle.encode(),
        "offset": handle.offset,
        "invisible_time": ms,
    }
    return ChangeInvisibleTime(**(defaults | how))


def test_a_renewable_handle_survives_changes_to_the_invisible_time(harness) -> None:
    harness.send(b"0", b"1")
    _other, handle = harness.pop().handles
    renewable = evolve(handle, revive_qid=RENEWABLE)

    codes = [
        harness.change(candidate, 5_000).code
        for candidate in (handle, handle, renewable, renewable)
    ]
    harness.ack(renewable)

    assert [0, 208, 0, 0] == codes
    assert (1, 0) == (in_flight(harness), progress(harness))
    assert 208 == harness.change(renewable, 5_000).code


@pytest.mark.parametrize("acknowledges", [True, False])
def test_a_renewable_handle_survives_a_change_that_is_in_flight(harness, acknowledges) -> None:
    harness.send(b"0")
    (handle,) = harness.pop().handles
    harness.put(ChangeInvisibleTime(**asdict(ack(handle)), invisible_time=INVISIBLE_MS))
    harness.pop_batch.propose()

    renewable = evolve(handle, revive_qid=RENEWABLE)
    assert 0 == (harness.ack(renewable) if acknowledges else harness.change(renewable, 0).code)

    harness.advance(1)
    assert 0 == in_flight(harness)
