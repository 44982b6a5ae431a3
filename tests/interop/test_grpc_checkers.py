"""Tests that the checkers of the gRPC runs detect the failures that they are meant to detect."""

import pytest

from tests.interop.grpc_clients.comparison import Intended, compare
from tests.interop.grpc_clients.deliveries import Deliveries


def message(key, **changes):
    defaults = {"body": "b", "tag": "t", "note": "n", "group": "g", "due_s": 5, "at_s": 5}
    return {"key": key, "message_id": key, **defaults, **changes}


A, B = message("a"), message("b")


@pytest.mark.parametrize(
    "consumed, killed, problems",
    [
        ([A, B], False, []),
        ([A, B, A], True, []),
        ([A, B, A], False, ["consumed more than once: ['a']"]),
        ([A], True, ["1 acknowledged and not consumed: ['b']"]),
        ([B, A, B], True, ["message group g: b was consumed before a"]),
        ([A, B, message("c")], True, ["c must not be delivered"]),
        ([A, message("b", body="x")], True, ["b: body is 'x', not 'b'"]),
        ([A, message("b", at_s=4)], True, ["b came 1.000 s early"]),
    ],
)
def test_deliveries_are_compared_with_the_acknowledged_sends(consumed, killed, problems):
    assert problems == list(Deliveries({"a": A, "b": B}, consumed).problems(killed=killed))


def test_lite_topics_are_ordered_and_compared():
    a, b = (message(key, group="", lite_topic="x") for key in "ab")
    deliveries = Deliveries({"a": a, "b": b}, [b, a | {"lite_topic": "y"}])
    assert list(deliveries.problems(killed=False)) == [
        "a: lite_topic is 'y', not 'x'",
        "lite topic x: b was consumed before a",
    ]


@pytest.mark.parametrize(
    "ours, problems",
    [
        ({"offset": 2, "receipt_handle": "y"}, []),
        ({"offset": 2}, ["case: .0.receipt_handle: Apache's 'present', ours 'absent'"]),
        (
            {"offset": 3, "receipt_handle": "x"},
            ["case: .0.offset: Apache's '1', ours '3'", "intended, but not found: case: .0.offset"],
        ),
    ],
)
def test_proxies_may_differ_only_as_intended(ours, problems):
    apache = {"case": [{"offset": 1, "receipt_handle": "x"}]}
    assert problems == compare(apache, {"case": [ours]}, [Intended("case", ".0.offset", "2", "")])
