"""The manual's list of requests matches the request declarations."""

from pathlib import Path

from dledger_py.remoting.protocol_table import protocol_page

PAGE = Path(__file__).parents[2] / "docs/internals/protocol/requests.md"


def test_protocol_page_is_up_to_date() -> None:
    """To update the page, replace it with the output of this command:

    `python -m dledger_py.remoting.protocol_table`
    """
    assert PAGE.read_text() == protocol_page()


def test_every_request_has_a_description() -> None:
    rows = [line.split(" | ") for line in protocol_page().splitlines() if line.startswith("| ")]

    assert [row[1] for row in rows if len(row) == 6 and not row[5].strip(" |")] == []
