"""The LALR(1) grammar of filter expressions, and its parser.

Invariants: Parsing takes time proportional to the length of the text, and does not recurse for
nested parts. Keywords are case-insensitive and reserved everywhere. The entire text must be a
single expression. In contrast, RocketMQ's parser stops at the end of the first expression and
ignores the rest, so a mistake in the ignored text silently changes which messages a consumer
receives. For the same reason, NOT applies to the whole comparison after it, as in SQL, whereas
RocketMQ applies it only to the first operand.

The parser library is imported lazily, on first use, because the import takes longer than the rest
of broker startup.

Source: docs/internals/protocol/consuming.md and SelectorParser.jj.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, Final

from attrs import define

if TYPE_CHECKING:
    from lark import Lark, Token

KEYWORDS: Final = frozenset(
    ("AND", "OR", "NOT", "IS", "NULL", "IN", "BETWEEN", "CONTAINS", "STARTSWITH", "ENDSWITH")
) | {"TRUE", "FALSE"}

_GRAMMAR: Final = r"""
start: or_
?or_: and_ (OR and_)*
?and_: negation (AND negation)*
?negation: equality
    | NOT negation -> not_
?equality: comparison
    | equality EQUAL comparison -> equal
    | equality UNEQUAL comparison -> unequal
    | equality IS NULL -> is_null
    | equality IS NOT NULL -> is_not_null
?comparison: unary
    | comparison (GREATER | GREATER_EQUAL | LESS | LESS_EQUAL) unary -> ordered
    | comparison (CONTAINS | STARTSWITH | ENDSWITH) STRING -> search
    | comparison NOT (CONTAINS | STARTSWITH | ENDSWITH) STRING -> search_not
    | comparison BETWEEN unary AND unary -> between
    | comparison NOT BETWEEN unary AND unary -> not_between
    | comparison IN "(" STRING ("," STRING)* ")" -> within
    | comparison NOT IN "(" STRING ("," STRING)* ")" -> not_within
?unary: primary
    | "+" unary
    | MINUS unary -> negative
?primary: "(" or_ ")"
    | NAME -> property
    | STRING -> string
    | WHOLE -> whole
    | DECIMAL -> decimal
    | TRUE -> boolean
    | FALSE -> boolean
    | NULL -> null

%declare AND OR NOT IS NULL IN BETWEEN CONTAINS STARTSWITH ENDSWITH TRUE FALSE
EQUAL: "="
UNEQUAL: "<>"
GREATER: ">"
GREATER_EQUAL: ">="
LESS: "<"
LESS_EQUAL: "<="
MINUS: "-"
NAME: /[A-Za-z_$][A-Za-z0-9_$]*/
STRING: /'[^']*(''[^']*)*'/
DECIMAL.2: /([0-9]+\.[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?|[0-9]+[eE][+-]?[0-9]+/
WHOLE: /[0-9]+[lL]?/
BLANKS: /[ \t\r\n\f]+/
LINE_COMMENT.2: /--[^\r\n]*/
BLOCK_COMMENT.2: /\/\*([^*]|\*(?!\/))*\*\//
%ignore BLANKS
%ignore LINE_COMMENT
%ignore BLOCK_COMMENT
"""


@define(eq=False, slots=False)
class FilterError(ValueError):
    """The expression is malformed. `line` and `column` are 1-based; columns count characters."""

    reason: str
    line: int
    column: int

    def __str__(self) -> str:
        return f"line {self.line}, column {self.column}: {self.reason}"


def read(text: str, transformer: Any) -> Any:
    """Parse the text and return the result of the Lark transformer.

    **Raises** `FilterError` at the first syntax error. Exceptions from the transformer are
    propagated.
    """
    from lark.exceptions import UnexpectedCharacters, UnexpectedToken

    try:
        return _parser(transformer).parse(text)
    except UnexpectedCharacters as error:
        raise FilterError(
            _invalid_token_reason(text, error.pos_in_stream or 0), error.line, error.column
        ) from None
    except UnexpectedToken as error:
        raise _unexpected_token_error(text, error.token) from None


@cache
def _parser(transformer: Any) -> Lark:
    """Return the parser. It is cached, so that its tables are built only once."""
    from lark import Lark

    return Lark(
        _GRAMMAR,
        parser="lalr",
        lexer="basic",
        transformer=transformer,
        lexer_callbacks={"NAME": _classify_keyword},
        maybe_placeholders=False,
    )


def _classify_keyword(token: Token) -> Token:
    upper = token.upper()
    return token.update(type=upper) if upper in KEYWORDS else token


def _unexpected_token_error(text: str, token: Token) -> FilterError:
    if token.type == "$END":
        line = text.count("\n") + 1
        return FilterError("unexpected end of expression", line, len(text) - text.rfind("\n"))
    excerpt = token if len(token) <= 40 else f"{token[:40]}…"
    assert token.line is not None
    assert token.column is not None
    return FilterError(f"unexpected token {excerpt!s}", token.line, token.column)


def _invalid_token_reason(text: str, position: int) -> str:
    if text[position] == "'":
        return "unterminated string"
    if text[position] == '"':
        return "strings must be enclosed in single quotes"
    if text.startswith("/*", position):
        return "unterminated comment"
    return f"unexpected character {text[position]!r}"
