"""Tests of the names of response codes in error messages."""

import pytest

from dledger_py.admin.response_codes import with_code_names
from dledger_py.client.errors import ResponseError
from dledger_py.console.formats import reason


def test_a_known_code_is_named_once() -> None:
    named = with_code_names(str(ResponseError(17, "no topic")))

    assert named.endswith("with code 17 (TOPIC_NOT_EXIST): no topic")
    assert named == with_code_names(named)


@pytest.mark.parametrize("message", ["responded with code 98765: odd", "with exit code 1"])
def test_other_numbers_are_unchanged(message: str) -> None:
    assert message == with_code_names(message)


def test_the_console_names_a_code_that_has_no_remark() -> None:
    assert reason(ResponseError(2, None)).endswith("with code 2 (SYSTEM_BUSY).")
