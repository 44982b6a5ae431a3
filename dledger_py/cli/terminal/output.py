"""Formats command output as JSON, as plain columns for pipes, or in colour for terminals.

Table cells are text and are never truncated. Numeric columns are right-aligned.
"""

import os
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from attrs import frozen

from dledger_py.values.cluster_urls import hide_secrets
from dledger_py.values.json_output import json_text

GAP = "  "
"""The separator between two columns."""

INDENT = 4
"""The indentation of a row's continuation lines."""

STYLES = {"leader": "bold green", "running": "green", "down": "bold red", "paused": "yellow"}


def program() -> str:
    """Return the command that started this program, for use in suggested command lines.

    The result may be a path, because the user's virtual environment may not be activated.
    """
    invoked_path = Path(sys.argv[0])
    if invoked_path.name != "dledger":
        return "dledger"
    path_match = shutil.which("dledger")
    if path_match is not None and Path(path_match).resolve() == invoked_path.resolve():
        return "dledger"
    return short_path(invoked_path)


def short_path(path: Path) -> str:
    """Return the relative or the absolute form of a path, whichever is shorter."""
    return min(os.path.relpath(path), str(path.absolute()), key=len)


@frozen
class Field:
    """Describes one value in a record: its JSON key, its table column and how to compute it."""

    name: str
    column: str
    """The column heading (see `print_table`), or empty if the value appears only in JSON."""
    getter: str | Callable[[Any], object]
    """The name of the record's attribute, or a function that computes the value from the record."""
    format: Callable[[Any], object] = lambda value: value
    """Converts the JSON value to a table cell."""
    text: Callable[[Any], object] | None = None
    """Computes the table cell from the record, if the JSON value is not enough."""

    def value(self, record: object) -> object:
        """Return the value for JSON output."""
        return getattr(record, self.getter) if isinstance(self.getter, str) else self.getter(record)

    def cell(self, record: object) -> object:
        """Return the value for a table cell."""
        return self.format(self.value(record)) if self.text is None else self.text(record)


def as_document(record: object, fields: Sequence[Field]) -> dict[str, object]:
    """Return a record as a JSON document."""
    return {field.name: field.value(record) for field in fields}


def print_result(document: object, *lines: str, as_json: bool) -> None:
    """Print the result of a command, either as a JSON document or as lines of text."""
    if as_json:
        print_json(document)
        return
    for line in lines:
        say(line)


def print_records(records: Iterable[object], fields: Sequence[Field], *, as_json: bool) -> None:
    """Print records as JSON or as a table."""
    if as_json:
        print_json([as_document(record, fields) for record in records])
        return
    table_fields = [field for field in fields if field.column]
    rows = [[field.cell(record) for field in table_fields] for record in records]
    print_table([field.column for field in table_fields], rows)


def print_queues(queues: Sequence[Any], fields: Sequence[Field], *, as_json: bool) -> None:
    """Like `print_records`, but a table shows the priorities, and omits the empty levels."""
    if as_json or all(queue.priority is None for queue in queues):
        print_records(queues, fields, as_json=as_json)
        return
    listed = [queue for queue in queues if not queue.is_empty_level]
    print_records(listed, (*fields, Field("priority", ">Priority", "priority")), as_json=False)
    hint_at_empty_levels(len(queues) - len(listed))


def hint_at_empty_levels(count: int) -> None:
    if count:
        hint(f"empty priority levels that only --json lists: {count:,}")


def print_json(document: Any) -> None:
    print(json_text(document, indent=2))


def printable(text: str) -> str:
    """Replace control characters in untrusted text so that a terminal cannot interpret them."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "\ufffd" for character in text)


def shortened(text: str, length_max: int | None) -> str:
    """Cut text to *length_max* characters, the last of which is then an ellipsis."""
    return text if length_max is None or len(text) <= length_max else text[: length_max - 1] + "…"


def print_table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table, in colour on a terminal and otherwise in mqadmin's plain format.

    A column whose heading starts with `>` is right-aligned.
    """
    names = [heading.removeprefix(">") for heading in headings]
    is_right = [heading.startswith(">") for heading in headings]
    cells = [["" if cell is None else printable(str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        _print_rich(names, is_right, cells)
    else:
        _print_plain(names, is_right, cells)


def hint(text: str) -> None:
    """Print a note about the output, for example that it is incomplete.

    The note goes to standard error, so that programs can still parse standard output.
    """
    print(f"dledger: {printable(hide_secrets(text))}", file=sys.stderr, flush=True)


def say(text: str = "", *, style: str | None = None) -> None:
    """Print a line of text, using *style* if standard output is a terminal."""
    if style is not None and sys.stdout.isatty():
        from rich.console import Console

        Console(highlight=False).print(text, style=style, markup=False, soft_wrap=True)
    else:
        print(text, flush=True)


def _print_plain(names: list[str], is_right: list[bool], cells: list[list[str]]) -> None:
    header = [f"#{name}" for name in names]
    widths = [max(map(len, column_cells)) for column_cells in zip(header, *cells, strict=True)]
    for row in (header, *cells):
        padded_cells = [
            cell.rjust(width) if right else cell.ljust(width)
            for cell, width, right in zip(row, widths, is_right, strict=True)
        ]
        print("  ".join(padded_cells).rstrip())


def _print_rich(names: list[str], is_right: list[bool], cells: list[list[str]]) -> None:
    """Print aligned columns in colour.

    If the table is wider than the terminal, the header and each row continue on another line.
    """
    from rich.cells import cell_len
    from rich.console import Console
    from rich.text import Text

    console = Console(highlight=False)
    rows = [names, *cells]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    lines = _wrap_columns(widths, console.width)
    for number, row in enumerate(rows):
        for first, last in lines:
            line = Text(" " * INDENT if first else "")
            for column in range(first, last):
                text = row[column]
                padding = " " * (widths[column] - cell_len(text))
                style = STYLES.get(text, "") if number else "bold"
                right = is_right[column]
                line.append(padding if right else "").append(text, style=style)
                line.append("" if right else padding).append(GAP)
            line.rstrip()
            # Let the terminal wrap very long addresses, so that they can be copied in one piece.
            console.print(line, soft_wrap=True)


def _wrap_columns(widths: Sequence[int], width_max: int) -> list[tuple[int, int]]:
    """Return the range of columns on each terminal line, as (start, exclusive end) pairs."""
    lines = []
    first = used_width = 0
    for column, width in enumerate(widths):
        if column > first and used_width + width > width_max:
            lines.append((first, column))
            first, used_width = column, INDENT
        used_width += width + len(GAP)
    return [*lines, (first, len(widths))]
