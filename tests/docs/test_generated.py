"""Tests that the manual's generated tables are current and complete."""

import re

import click
import pytest

from dledger_py.cli.main import cli
from dledger_py.cli.suggestions import _walk
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import request_variants
from docs import generate
from tests.docs.pages import read


@pytest.mark.parametrize("page", generate.pages(), ids=lambda page: page.name)
def test_generated_tables_are_up_to_date(page) -> None:
    text = page.read_text()

    assert generate.regenerate(text) == text, "Run `python docs/generate.py`."


def test_every_table_appears_in_the_manual() -> None:
    text = "".join(page.read_text() for page in generate.pages())

    assert set(generate.TABLES) == set(re.findall(r"<!-- generated: (\w+)", text))


def test_every_request_has_a_server_and_a_description() -> None:
    _titles, *rows = generate.requests()

    assert [] == [name for _, name, servers, *_ in rows if not servers]
    assert [] == [variant.code for variant in request_variants() if not variant.request.__doc__]


def test_the_notes_and_lists_name_existing_requests_once() -> None:
    named = {name for names in generate.REQUESTS.values() for name in names}

    assert set() == named - RequestCode.__members__.keys()
    assert set() == {*generate.REQUESTS["leader"]} & {*generate.REQUESTS["member"]}


def test_every_command_is_listed() -> None:
    listed = set(read("docs/reference/commands.md").inline_code)
    commands = {path for path, command in _walk(cli) if not isinstance(command, click.Group)}

    assert set() == commands - listed
