"""Tests that a half message ends at most once, whatever verdicts arrive."""

from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.commands.transactions import EndTransaction, Verdict
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.replies import Declined, Done
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.ledger.machine import AppliedPoint
from tests.broker.state.example_commands import Entry

AT = AppliedPoint(index=1, term=1, position=1)
TOPICS = tuple(TopicConfig(name=name) for name in (HALF_TOPIC, "orders"))

# Each step adds a half message, sends a verdict for one of the first five, or restores a snapshot.
_steps = st.lists(
    st.just("half") | st.just("snapshot") | st.tuples(st.integers(0, 4), st.sampled_from(Verdict)),
    max_size=40,
)


@given(_steps)
def test_only_the_first_verdict_takes_effect_and_stores_its_message(steps) -> None:
    machine, position = ReplicatedState(), 40
    machine.apply(Entry(0, encode_command(EnsureTopics(stamped_ms=1, topics=TOPICS))))
    half_positions: list[int] = []
    ended: dict[int, Verdict] = {}
    for step in steps:
        position += 1000
        if step == "half":
            payload = encode_put_messages(1, [(HALF_TOPIC, 0, 0, b"half")])
            machine.apply(Entry(position, payload))
            half_positions.append(position + len(payload) - len(b"half"))
        elif step == "snapshot":
            machine = restore_snapshot(encode_snapshot(machine, AT))[0]
        elif step[0] < len(half_positions):
            at, verdict = half_positions[step[0]], step[1]
            put = b""
            if verdict is not Verdict.ROLLED_BACK:
                put = encode_put_messages(1, [("orders", 0, 0, b"final")])
            command = EndTransaction(stamped_ms=1, half_position=at, verdict=verdict, put=put)
            reply = machine.apply(Entry(position, encode_command(command))).reply
            assert isinstance(reply, Declined if at in ended else Done)
            ended.setdefault(at, verdict)

    put = [verdict for verdict in ended.values() if verdict is not Verdict.ROLLED_BACK]
    waiting = [at for at in half_positions if at not in ended]
    assert len(put) == machine.queues.next_offset("orders", 0)
    assert waiting == [row[0] for row in machine.transactions.state()]
