"""The `--json` options, and the helpers with which commands declare options and their types."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import click

Decorator = Callable[[Callable[..., None]], Callable[..., None]]


def json_option(help_text: str) -> Decorator:
    return click.option("--json", "as_json", is_flag=True, help=help_text)


JSON: Final = json_option("Print the result as JSON.")
JSON_LINES: Final = json_option("Print one JSON object per line.")
JSON_WITHOUT_PROGRESS: Final = json_option("Print the result as JSON, and do not show progress.")


def combined(*decorators: Decorator) -> Decorator:
    """Return one decorator that has the effect of these, written one below the other."""

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


class Parsed(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """The type of an option whose text *parse* converts, or rejects with a ValueError."""

    def __init__(self, name: str, parse: Callable[[str], object]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)


@contextmanager
def usage_errors(option: str | None = None) -> Iterator[None]:
    """Report a ValueError in the block as a mistake in the command line, or in this option."""
    try:
        yield
    except ValueError as error:
        if option is None:
            raise click.UsageError(str(error)) from error
        raise click.BadParameter(str(error), param_hint=option) from error
