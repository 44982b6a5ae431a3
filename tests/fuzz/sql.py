"""Fuzz target for SQL92 filters.

The input is an expression followed by property values, separated by NULs. Compiling raises only
`FilterError`, with a position inside the expression. Matching never raises an exception, and no
message matches both an expression and its negation.
"""

from contextlib import suppress

from dledger_py.broker.filters import grammar
from dledger_py.broker.filters.grammar import FilterError
from dledger_py.broker.filters.sql import compile_sql
from tests.broker.filters.filter_examples import PROPERTIES, TRUE

GUIDED_BY = ("dledger_py.broker.filters",)
WORDS = [f" {word} ".encode() for word in sorted(grammar.KEYWORDS)]
WORDS += b"<> >= <= /* */ -- '' 1e308 2147483648 9223372036854775807 NaN Infinity 0x1p3".split()


def check(data: bytes) -> None:
    text, *values = data.decode(errors="replace").split("\0")
    properties = PROPERTIES | dict(zip("abnd", values, strict=False))
    try:
        compiled = compile_sql(text)
    except FilterError as error:
        refusal = error
    else:
        if compiled.matches(properties):
            with suppress(FilterError):  # The negation may exceed a limit.
                assert not compile_sql(f"NOT ({text}\n)").matches(properties)
        return
    assert 1 <= refusal.column <= len(text.split("\n")[refusal.line - 1]) + 1


def seeds() -> list[bytes]:
    return [f"{text}\0x\0x\0005\0003.5".encode() for text in TRUE]
