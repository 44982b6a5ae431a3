"""Tests that `EndTransactions` has the same outcome as one `EndTransaction` for each verdict."""

from pathlib import Path

import pytest
from attrs import define, field
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.codec import decode_command, encode_command, first_record_at
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic, EnsureTopics, PutTopic
from dledger_py.broker.state.commands.transaction_batches import encode_end_transactions
from dledger_py.broker.state.commands.transactions import EndTransaction, Verdict
from dledger_py.broker.state.effects import DropQueues, IndexMessages
from dledger_py.broker.state.errors import MalformedCommand, UnknownCommand
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.replies import Declined
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.store.rebuild import rebuild_queues
from dledger_py.ledger.machine import AppliedPoint
from tests.broker.state.contents import queue_contents
from tests.broker.state.example_commands import Entry
from tests.broker.store.queue_builders import empty_queues

GOLDEN = Path(__file__).parents[2] / "golden" / "state" / "35-end-transactions.hex"
STEP_BYTES = 10_000
"""The log space for each step, so that half messages have the same positions in two logs."""

VERDICTS = [Verdict.COMMITTED, Verdict.ROLLED_BACK, Verdict.EXPIRED]
MESSAGES = [("orders", 3, 2598919, b"final record"), ("expired", 0, -1, b"copy")]
PAYLOAD = encode_end_transactions(1_700_000_000_000, [4711, 4811, 2**40], VERDICTS, MESSAGES)
VERDICTS_AT, PUT_AT = 28, 31

_topics = st.sampled_from(["a", "b"])
_sizes = st.integers(1, 3)
_verdicts = st.tuples(st.integers(0, 7), st.sampled_from(Verdict), _topics, st.integers(0, 2))
_steps = st.lists(
    st.just("halves")
    | st.builds(DeleteTopic, stamped_ms=st.just(5), name=_topics)
    | st.builds(
        PutTopic, stamped_ms=st.just(5), name=_topics, read_queues=_sizes, write_queues=_sizes
    )
    | st.lists(_verdicts, min_size=1, max_size=8),
    max_size=10,
)
ONE_DECLINED = [[(number, Verdict.COMMITTED, "a", 0) for number in (0, 0, 1)]]


@define
class Member:
    """A state machine with its log, and the consume queue units that it has produced."""

    state: ReplicatedState = field(factory=ReplicatedState)
    entries: list[Entry] = field(factory=list)
    data: bytearray = field(factory=bytearray)
    units: dict[tuple[str, int, int], bytes] = field(factory=dict)

    def apply(self, payload: bytes):
        self.entries.append(Entry(len(self.data), payload))
        self.data += payload + bytes(40)
        applied = self.state.apply(self.entries[-1])
        for effect in applied.effects:
            if isinstance(effect, DropQueues):
                self.units = {key: u for key, u in self.units.items() if key[0] != effect.topic}
            elif isinstance(effect, IndexMessages):
                for offset, unit in enumerate(UNIT.iter_unpack(effect.units), effect.first_offset):
                    self.units[effect.topic, effect.queue_id, offset] = UNIT.pack(*unit)
        return applied.reply

    def end_together(self, verdicts) -> dict[int, Declined]:
        positions, outcomes, messages = zip(*verdicts, strict=True)
        payload = encode_end_transactions(5, positions, outcomes, list(filter(None, messages)))
        return self.apply(payload).declined

    def end_separately(self, verdicts) -> dict[int, Declined]:
        replies = []
        for position, verdict, message in verdicts:
            put = encode_put_messages(5, [message]) if message else b""
            command = EndTransaction(stamped_ms=5, half_position=position, verdict=verdict, put=put)
            replies.append(self.apply(encode_command(command)))
        return {n: reply for n, reply in enumerate(replies) if isinstance(reply, Declined)}

    def run(self, steps, end) -> list[dict[int, Declined]]:
        """Apply the steps, and return the declined verdicts of each batch."""
        topics = tuple(
            TopicConfig(name=name, read_queues=2, write_queues=2) for name in (HALF_TOPIC, "a", "b")
        )
        self.apply(encode_command(EnsureTopics(stamped_ms=1, topics=topics)))
        self.apply(encode_command(RaiseFeatureLevel(stamped_ms=1, level=5)))
        halves, declined = [], []
        for step in ["halves", *steps]:
            self.data += bytes(-len(self.data) % STEP_BYTES)
            if step == "halves":
                replies = self.apply(encode_put_messages(2, [(HALF_TOPIC, 0, 0, b"half")] * 4))
                halves += [position for _offset, position in replies]
            elif isinstance(step, list):
                verdicts = []
                for n, (half, verdict, *queue) in enumerate(step):
                    message = (*queue, n, b"%d" % len(declined) + b"." * n)
                    is_rollback = verdict is Verdict.ROLLED_BACK
                    position = halves[-1 - half % len(halves)]
                    verdicts.append((position, verdict, None if is_rollback else message))
                declined.append(end(verdicts))
            else:
                self.apply(encode_command(step))
        return declined

    def messages(self) -> dict[tuple[str, int, int], tuple[bytes, int]]:
        """Return the record and the tags code at each offset of each queue."""
        units = {key: UNIT.unpack(unit) for key, unit in self.units.items()}
        return {key: (self.data[at : at + size], code) for key, (at, size, code) in units.items()}


@settings(deadline=None)
@given(_steps)
@example(ONE_DECLINED)
def test_a_batch_has_the_same_outcome_as_separate_verdicts(steps) -> None:
    batched, separate = Member(), Member()

    assert separate.run(steps, separate.end_separately) == batched.run(steps, batched.end_together)
    assert separate.messages() == batched.messages()
    assert queue_contents(separate.state.queues) == queue_contents(batched.state.queues)
    assert separate.state.transactions.state() == batched.state.transactions.state()
    assert len(separate.state.declined_puts.state()) == len(batched.state.declined_puts.state())


@settings(deadline=None)
@given(steps=_steps, trimmed=st.integers(0, 10))
@example(steps=ONE_DECLINED, trimmed=3)
def test_a_rebuild_skips_exactly_the_declined_messages(tmp_path_factory, steps, trimmed) -> None:
    member = Member()
    member.run(steps, member.end_together)
    snapshot = encode_snapshot(member.state, AppliedPoint(index=1, term=1, position=1))
    queues = empty_queues(tmp_path_factory.mktemp("queues"))
    kept = member.entries[trimmed:]
    rebuild_queues(queues, restore_snapshot(snapshot)[0], lambda: kept)
    start = kept[0].position if kept else len(member.data)
    rebuilt = {
        (*queue, offset): queues.range(*queue, offset, 1).data
        for queue in member.state.queues.all()
        for offset in range(queues.min_offset(*queue), queues.next_offset(*queue))
    }
    queues.close()

    assert {key: u for key, u in member.units.items() if UNIT.unpack(u)[0] >= start} == rebuilt


def test_a_batch_matches_its_golden_bytes() -> None:
    command = decode_command(bytes.fromhex(GOLDEN.read_text()))

    assert bytes.fromhex(GOLDEN.read_text()) == PAYLOAD
    assert ((4711, 4811, 2**40), b"\1\2\3") == (command.half_positions, command.verdicts)
    assert 1_700_000_000_000 == command.stamped_ms
    assert b"final recordcopy" == PAYLOAD[first_record_at(PAYLOAD) :]


def test_a_batch_of_rollbacks_has_no_records() -> None:
    assert None is first_record_at(encode_end_transactions(5, [9], [Verdict.ROLLED_BACK], []))


def replaced(offset: int, byte: int) -> bytes:
    return PAYLOAD[:offset] + bytes([byte]) + PAYLOAD[offset + 1 :]


MALFORMED = {
    "no verdicts": PAYLOAD[:2] + bytes(2) + encode_put_messages(5, []),
    "too many verdicts": replaced(2, 1),
    "an unknown verdict": replaced(VERDICTS_AT, 4),
    "a rollback with a message": replaced(VERDICTS_AT, Verdict.ROLLED_BACK),
    "a commit without a message": replaced(VERDICTS_AT + 1, Verdict.COMMITTED),
    "another embedded command": replaced(PUT_AT, 2),
    "lite messages": replaced(PUT_AT + 1, 2),
    "a message without a queue": replaced(first_record_at(PAYLOAD) - 13, 2),
    "trailing bytes": PAYLOAD + b"x",
}


@pytest.mark.parametrize("name", MALFORMED)
def test_a_malformed_batch_is_rejected_before_it_is_applied(name) -> None:
    with pytest.raises(MalformedCommand):
        decode_command(MALFORMED[name])


def test_a_truncated_batch_is_rejected() -> None:
    for size in range(len(PAYLOAD)):
        with pytest.raises(MalformedCommand):
            decode_command(PAYLOAD[:size])


def test_a_later_version_of_a_batch_is_unknown() -> None:
    with pytest.raises(UnknownCommand):
        decode_command(replaced(1, 2))
