"""Inputs on which a fuzz target failed, reduced to their cause."""

import sys

import pytest

from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.json_bodies import NESTING_MAX, MalformedBody, decode_body
from dledger_py.remoting.commands.statistics import Sum


def nested(depth: int) -> bytes:
    return depth * b"[" + depth * b"]"


def test_a_member_that_barely_fits_on_the_stack_is_refused_like_any_other() -> None:
    limit = sys.getrecursionlimit()
    for depth in range(limit - 150, limit):
        with pytest.raises(MalformedBody):
            decode_body(GroupConfig, b'{"groupName":"g","retryMaxTimes":%b}' % nested(depth))


def test_a_retry_policy_that_would_be_too_deep_to_write_is_refused() -> None:
    body = b'{"groupName":"g","groupRetryPolicy":{"a":%b}}'

    assert "a" in decode_body(GroupConfig, body % nested(NESTING_MAX)).group_retry_policy
    with pytest.raises(MalformedBody, match=r"groupRetryPolicy\[a\] is nested more than 32 levels"):
        decode_body(GroupConfig, body % nested(NESTING_MAX + 1))


@pytest.mark.parametrize("value", [400 * b"9", b'"nan"', b'"1e999"'], ids=["huge", "nan", "inf"])
def test_a_rate_that_is_not_a_finite_number_is_refused(value) -> None:
    with pytest.raises(MalformedBody, match=r"Sum\.tps: .* is not a number"):
        decode_body(Sum, b'{"avgpt":1.5,"sum":1,"tps":%b}' % value)
