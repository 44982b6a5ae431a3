"""Tests that every command and option shown in the manual exists."""

import ast
import re
import shlex
from importlib.util import find_spec
from itertools import takewhile

import click
import pytest

from dledger_py.cli.main import cli
from tests.docs.pages import PAGES, ROOT, Page

SEPARATORS = {"|", "||", "&&", ";"}
MAKEFILE = (ROOT / "Makefile").read_text()


def commands_of(page: Page) -> list[list[str]]:
    """Return the words of each command in the page's console blocks and inline code."""
    lines = [
        line[2:]
        for block in page.blocks("console")
        for line in re.sub(r"\\\n", " ", block).splitlines()
        if line.startswith(("$ ", "# "))
    ]
    starts = re.compile(r"(.* \| )?(dledger|make|python) ")
    commands = []
    for line in [*lines, *filter(starts.match, page.inline_code)]:
        lexer = shlex.shlex(line, posix=True, punctuation_chars="|;&<>")
        lexer.whitespace_split = True
        command: list[str] = []
        for word in [*lexer, ";"]:
            if word in SEPARATORS:
                commands.append(command)
                command = []
            else:
                command.append(word)
    return [command for command in commands if command]


def wrong_with_dledger(words: list[str]) -> str | None:
    """Return the reason why this `dledger` command cannot run, ignoring files and servers."""
    words = list(takewhile(lambda word: word not in ("<", ">"), words))
    command: click.Command = cli
    context = click.Context(cli, info_name="dledger")
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(context, words[0])
        if found is None:
            return f"no command {words[0]}"
        command, words = found, words[1:]
        context = click.Context(command, context, info_name=command.name)
    try:
        given, left, _ = command.make_parser(context).parse_args(words)
        for parameter in command.get_params(context):
            value = given.get(parameter.name or "")
            is_given = isinstance(value, str | int | list | tuple)
            if is_given and not isinstance(parameter.type, click.Path | click.File):
                parameter.type_cast_value(context, value)
    except click.ClickException as error:
        return error.format_message()
    return f"unexpected {left}" if left else None


def wrong_with_make(words: list[str]) -> str | None:
    """Return a complaint if the Makefile does not have the target or variable."""
    for word in words:
        name, is_variable, _ = word.partition("=")
        if is_variable:
            if f"$({name})" not in MAKEFILE and f"$(if $({name})" not in MAKEFILE:
                return f"no variable {name}"
        elif not re.search(rf"^{re.escape(name)}:", MAKEFILE, re.MULTILINE):
            return f"no target {name}"
    return None


def wrong_with_python(words: list[str]) -> str | None:
    """Return a complaint if the module or program does not exist. **Raises** SyntaxError."""
    if words[0] == "-c":
        ast.parse(words[1])
        return None
    if words[0] == "-m":
        return None if find_spec(words[1]) else f"no module {words[1]}"
    return None if (ROOT / words[0]).is_file() else f"no file {words[0]}"


CHECKS = {"dledger": wrong_with_dledger, "make": wrong_with_make, "python": wrong_with_python}


def wrong_commands(page: Page) -> list[str]:
    wrong = []
    for command in commands_of(page):
        check = CHECKS.get(command[0].rpartition("/")[2])
        if check is not None and len(command) > 1 and (why := check(command[1:])):
            wrong.append(f"{' '.join(command)}: {why}")
    return wrong


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_commands_and_options_in_the_manual_exist(page: Page) -> None:
    assert [] == wrong_commands(page)


def test_nonexistent_commands_and_options_are_detected() -> None:
    text = (
        "`dledger helth` `dledger health --fast` `cat x | dledger send Orders --lines`\n"
        "```console\n$ make clutter\n$ make cluster NODES_=3\n"
        "$ .venv/bin/python examples/no.py\n```\n"
    )

    assert [
        "make clutter: no target clutter",
        "make cluster NODES_=3: no variable NODES_",
        ".venv/bin/python examples/no.py: no file examples/no.py",
        "dledger helth: no command helth",
    ] == [wrong for wrong in wrong_commands(Page("x.md", text)) if "--fast" not in wrong]
    assert 5 == len(wrong_commands(Page("x.md", text)))
