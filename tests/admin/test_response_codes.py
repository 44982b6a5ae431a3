"""Error messages give the names of response codes."""

from dledger_py.client import ResponseError
from dledger_py.console.formats import reason


def test_a_known_code_is_followed_by_its_name() -> None:
    assert str(ResponseError(17, "no topic")).endswith("with code 17 (TOPIC_NOT_EXIST): no topic")


def test_an_unknown_code_is_shown_as_a_number() -> None:
    assert str(ResponseError(98765, "odd")).endswith("with code 98765: odd")


def test_the_console_names_a_code_that_has_no_remark() -> None:
    assert reason(ResponseError(2, None)).endswith("with code 2 (SYSTEM_BUSY).")
