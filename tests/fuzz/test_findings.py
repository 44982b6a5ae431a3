"""Regression tests for failures that the fuzzers found, with minimised inputs."""

import sys

import pytest

from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.json_bodies import NESTING_MAX, MalformedBody, decode_body
from dledger_py.remoting.commands.statistics import Sum


def nested(depth: int) -> bytes:
    return depth * b"[" + depth * b"]"


def test_json_field_nested_close_to_the_recursion_limit_is_rejected_normally() -> None:
    limit = sys.getrecursionlimit()
    for depth in range(limit - 150, limit):
        with pytest.raises(MalformedBody):
            decode_body(GroupConfig, b'{"groupName":"g","retryMaxTimes":%b}' % nested(depth))


def test_retry_policy_too_deeply_nested_to_encode_is_rejected() -> None:
    body = b'{"groupName":"g","groupRetryPolicy":{"a":%b}}'

    assert "a" in decode_body(GroupConfig, body % nested(NESTING_MAX)).group_retry_policy
    with pytest.raises(MalformedBody, match=r"groupRetryPolicy\[a\] is nested more than 32 levels"):
        decode_body(GroupConfig, body % nested(NESTING_MAX + 1))


@pytest.mark.parametrize("value", [400 * b"9", b'"nan"', b'"1e999"'], ids=["huge", "nan", "inf"])
def test_non_finite_rate_is_rejected(value) -> None:
    with pytest.raises(MalformedBody, match=r"Sum\.tps: .* is not a number"):
        decode_body(Sum, b'{"avgpt":1.5,"sum":1,"tps":%b}' % value)
