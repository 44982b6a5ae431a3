"""Rebuilding the lite index from a trimmed log."""

import pytest

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.lite import CleanUpLiteTopics
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic, PutTopic
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.store.lite_index import LiteIndex
from dledger_py.broker.store.rebuild import rebuild_queues
from tests.broker.state.example_commands import lite_message, log_of, put_lite
from tests.broker.store.queue_builders import empty_queues

CREATE = encode_command(
    PutTopic(stamped_ms=1, name="p", attribute_changes=(("message.type", "LITE"),))
)
DELETE = encode_command(DeleteTopic(stamped_ms=1, name="p"))
EXPIRE = encode_command(CleanUpLiteTopics(stamped_ms=1, topics=(("0$a", 0),)))
PUT = put_lite(1, [lite_message("p", "a")])


@pytest.mark.parametrize(
    "trimmed, kept, offsets",
    [
        ([PUT], [PUT, PUT], [1, 2]),
        ([PUT], [DELETE, CREATE, PUT, PUT], [0, 1]),
        ([PUT], [PUT, EXPIRE, PUT], [1, 2]),
        ([], [PUT, EXPIRE, PUT, PUT], [0, 1]),
    ],
    ids=["trimmed", "re-created parent", "outdated cleanup", "re-created lite topic"],
)
def test_the_rebuilt_index_finds_the_remaining_messages(tmp_path, trimmed, kept, offsets):
    state, level = ReplicatedState(), encode_command(RaiseFeatureLevel(stamped_ms=1, level=4))
    log = log_of([level, CREATE, *trimmed, *kept])
    replies = [state.apply(entry).reply for entry in log]
    positions = [reply[0][1] for reply in replies if isinstance(reply, list)]
    queues = empty_queues(tmp_path / "queues")

    rebuild_queues(queues, state, lambda: log[-len(kept) :])

    index = LiteIndex(state.lite_topics, queues)
    units = index.range("%LMQ%$p$a", state.lite_topics.get("p", "a").queue_id, offsets[0], 9).data
    assert [unit[0] for unit in UNIT.iter_unpack(units)] == positions[-len(offsets) :]
