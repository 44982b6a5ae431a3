"""Tests the share of keys that a change of a queue list moves, and the words of the warning."""

import random

import pytest

from dledger_py.admin.queues.key_moves import Backlog, KeyMove, MovedShare, moved_share
from dledger_py.client.produce.queue_choice import by_key
from dledger_py.proxy.produce.send_handler import _queue_number

KEYS = [random.Random(number).randbytes(8).hex() for number in range(2000)]


def queues(text):
    return {part[0]: int(part[1:]) for part in text.split()}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("a8", "a12"),
        ("a8", "a4"),
        ("a4", "a4 b4"),
        ("b4", "a4 b4"),
        ("b6", "a2 b6"),
        ("a4 b4", "a6 b6"),
        ("a4 b4 c4", "a4 c4"),
        ("a2 b2", "a1 b3"),
        ("a3", "b3"),
    ],
)
def test_the_shares_match_what_the_client_and_the_proxy_do(before, after):
    def measured(choose):
        old, new = (
            [(name, number) for name, count in queues(text).items() for number in range(count)]
            for text in (before, after)
        )
        return sum(choose(old, key) != choose(new, key) for key in KEYS) / len(KEYS)

    share = moved_share(queues(before), queues(after))

    assert share.remoting == pytest.approx(measured(by_key), abs=0.035)
    assert share.grpc == pytest.approx(
        measured(lambda listed, key: listed[_queue_number(key, len(listed))]), abs=0.035
    )


@pytest.mark.parametrize(("before", "after"), [("a4 b4", "a4 b4"), ("", "a4"), ("a4", "")])
def test_no_key_moves_between_equal_lists_or_to_an_empty_one(before, after):
    assert MovedShare(remoting=0, grpc=0) == moved_share(queues(before), queues(after))


def test_the_warning_gives_the_shares_and_the_backlogs():
    move = KeyMove(
        topic="Orders",
        before=queues("a8"),
        after=queues("a12"),
        reason="it is compacted",
        is_compacted=True,
        backlogs=(
            Backlog(group="billing", messages=1200),
            Backlog(group="audit", messages=3, is_certain=False),
        ),
    )

    assert str(move) == (
        "Changing the queues of Orders from a:8 to a:12 moves 67% of its keys to other queues (33% "
        "for gRPC producers). Order matters because it is compacted. A moved key's new messages "
        "may be consumed before its older ones. Its last value also stays in the old queue, so "
        "compaction keeps two values. Ordered consumer groups with a backlog: billing (1,200). "
        "Consumer groups with a backlog that are stopped or may be ordered: audit (3)."
    )
