"""Turns each part of a filter expression into a function of the message properties.

A condition evaluates to True, False or None (null), and can be compared like any other value.
Evaluation never fails, so one operand cannot hide the result of another. An invalid expression is
rejected with its line and column.

Invariants: Parts are immutable, so any thread may evaluate them. An expression is nested at most
`DEPTH_MAX` levels deep, so evaluation cannot exhaust the stack. An expression has at most
`PARTS_MAX` parts. A chain of AND or OR operators counts as one part, regardless of its length.

Source: docs/internals/protocol/consuming.md, and RocketMQ's ComparisonExpression, LogicExpression
and UnaryExpression.
"""

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from attrs import frozen

from dledger_py.broker.filters.grammar import FilterError
from dledger_py.broker.filters.values import (
    LONG_MAX,
    are_equal,
    as_number,
    compare_numbers,
    parse_boolean,
)

DEPTH_MAX: Final = 64  # Typical expressions are nested about five levels deep.
PARTS_MAX: Final = 1_024  # This counts operands and operators, and allows about 250 comparisons.

Properties = Mapping[str, str]
Evaluate = Callable[[Properties], Any]
Comparison = Callable[[int, int], bool]

_ORDER_OPERATORS: Final[Mapping[str, Comparison]] = {
    ">": operator.gt,
    ">=": operator.ge,
    "<": operator.lt,
    "<=": operator.le,
}
_STRING_OPERATORS: Final[Mapping[str, Callable[[str, str], bool]]] = {
    "CONTAINS": operator.contains,
    "STARTSWITH": str.startswith,
    "ENDSWITH": str.endswith,
}


@frozen(kw_only=True)
class Part:
    """A subexpression and its compile-time properties."""

    evaluate: Evaluate
    line: int
    column: int
    is_condition: bool = False
    """Whether the part evaluates to true, false or null."""
    is_literal: bool = False
    value: Any = None
    """The value, if the part is a literal or a negated literal."""
    name: str | None = None
    """The property name, if the part is a property."""
    size: int = 1
    depth: int = 1


def _error(place: Any, reason: str) -> FilterError:
    """Return an error at the position of a part or a token."""
    return FilterError(reason, place.line, place.column)


def _combine(token: Any, evaluate: Evaluate, parts: Sequence[Part], *, value: Any = None) -> Part:
    """Create a part that combines other parts.

    **Raises** `FilterError` if the result would exceed `PARTS_MAX` or `DEPTH_MAX`.
    """
    size = 1 + sum(part.size for part in parts)
    depth = 1 + max(part.depth for part in parts)
    if size > PARTS_MAX:
        raise _error(token, f"the expression has more than {PARTS_MAX} operands and operators")
    if depth > DEPTH_MAX:
        raise _error(token, f"the expression is nested more than {DEPTH_MAX} levels deep")
    return Part(
        evaluate=evaluate,
        line=token.line,
        column=token.column,
        is_condition=token.type != "MINUS",
        value=value,
        size=size,
        depth=depth,
    )


def _literal(token: Any, value: Any, *, is_condition: bool = False) -> Part:
    return Part(
        evaluate=lambda _: value,
        line=token.line,
        column=token.column,
        is_condition=is_condition,
        is_literal=True,
        value=value,
    )


def _unquote(token: str) -> str:
    return token[1:-1].replace("''", "'")


class ExpressionBuilder:
    """The Lark transformer that builds a `Part` for each rule of the grammar.

    Each method receives the children of its rule, which are parts and tokens.
    """

    # --- operands --------------------------------------------------------------------------------

    def property(self, children: list[Any]) -> Part:
        (token,) = children
        name = str(token)
        return Part(
            evaluate=lambda properties: properties.get(name),
            line=token.line,
            column=token.column,
            name=name,
        )

    def string(self, children: list[Any]) -> Part:
        return _literal(children[0], _unquote(children[0]))

    def whole(self, children: list[Any]) -> Part:
        (token,) = children
        digits = token.rstrip("lL")
        if len(digits) > 1 and digits[0] == "0":
            raise _error(token, "leading zeros are not allowed in integers")
        if len(digits) > 19 or int(digits) > LONG_MAX:
            raise _error(token, "the integer does not fit in 64 bits")
        return _literal(token, int(digits))

    def decimal(self, children: list[Any]) -> Part:
        (token,) = children
        number = float(token)
        is_zero = not token.lower().partition("e")[0].strip("0.")
        if number in (0.0, float("inf")) and not is_zero:
            size = "large" if number else "small"
            raise _error(token, f"the number is too {size} for a double")
        return _literal(token, number)

    def boolean(self, children: list[Any]) -> Part:
        return _literal(children[0], children[0].type == "TRUE", is_condition=True)

    def null(self, children: list[Any]) -> Part:
        return _literal(children[0], None, is_condition=True)

    def negative(self, children: list[Any]) -> Part:
        """Negate a number or a property. Anything that is not a number yields null."""
        token, part = children
        evaluate_operand = part.evaluate
        return _combine(
            token,
            lambda properties: _negated(evaluate_operand(properties)),
            (part,),
            value=_negated(part.value),
        )

    # --- logic -----------------------------------------------------------------------------------

    def start(self, children: list[Any]) -> Part:
        return _condition(children[0])

    def or_(self, children: list[Any]) -> Part:
        return _chain(children, short_circuit_value=True)

    def and_(self, children: list[Any]) -> Part:
        return _chain(children, short_circuit_value=False)

    def not_(self, children: list[Any]) -> Part:
        token, part = children[0], _condition(children[1])
        return _combine(token, _negation(part.evaluate), (part,))

    # --- comparisons -----------------------------------------------------------------------------

    def equal(self, children: list[Any]) -> Part:
        left, token, right = children
        return _combine(token, _equality(left, right), (left, right))

    def unequal(self, children: list[Any]) -> Part:
        left, token, right = children
        return _combine(token, _negation(_equality(left, right)), (left, right))

    def ordered(self, children: list[Any]) -> Part:
        left, token, right = children
        return _combine(token, _order(left, right, _ORDER_OPERATORS[token]), (left, right))

    def between(self, children: list[Any]) -> Part:
        part, token, low, _, high = children
        at_least_low, at_most_high = _order(part, low, operator.ge), _order(part, high, operator.le)
        # `_order` has checked that literals are numbers.
        if low.is_literal and high.is_literal and low.value > high.value:
            raise _error(low, "the lower bound of BETWEEN is greater than the upper bound")
        evaluate = _junction((at_least_low, at_most_high), short_circuit_value=False)
        return _combine(token, evaluate, (part, low, high))

    def not_between(self, children: list[Any]) -> Part:
        part, token, _, low, _, high = children
        below, above = _order(part, low, operator.lt), _order(part, high, operator.gt)
        evaluate = _junction((below, above), short_circuit_value=True)
        return _combine(token, evaluate, (part, low, high))

    def is_null(self, children: list[Any]) -> Part:
        part, token = children[:2]
        evaluate_operand = part.evaluate
        return _combine(token, lambda properties: evaluate_operand(properties) is None, (part,))

    def is_not_null(self, children: list[Any]) -> Part:
        part, token = children[:2]
        evaluate_operand = part.evaluate
        return _combine(token, lambda properties: evaluate_operand(properties) is not None, (part,))

    def within(self, children: list[Any]) -> Part:
        part, token, *texts = children
        return _combine(token, _membership(part, texts, expected=True), (part,))

    def not_within(self, children: list[Any]) -> Part:
        part, token, _, *texts = children
        return _combine(token, _membership(part, texts, expected=False), (part,))

    def search(self, children: list[Any]) -> Part:
        part, token, text = children
        return _combine(token, _search(part, token.type, text, expected=True), (part,))

    def search_not(self, children: list[Any]) -> Part:
        part, token, kind, text = children
        return _combine(token, _search(part, kind.type, text, expected=False), (part,))


def _negated(value: Any) -> float | None:
    number = as_number(value)
    return None if number is None else -number


def _condition(part: Part) -> Part:
    """Return the part as a condition. **Raises** `FilterError` if it is a plain value."""
    if part.is_condition:
        return part
    if part.name is None:
        raise _error(part, "expected a condition but found a value; use the value in a comparison")
    name = part.name

    def evaluate(properties: Properties) -> bool | None:
        return parse_boolean(properties[name]) if name in properties else None

    return Part(evaluate=evaluate, line=part.line, column=part.column, is_condition=True)


def _chain(children: list[Any], *, short_circuit_value: bool) -> Part:
    parts = [_condition(part) for part in children[::2]]
    evaluate = _junction([part.evaluate for part in parts], short_circuit_value=short_circuit_value)
    return _combine(children[1], evaluate, parts)


def _junction(conditions: Sequence[Evaluate], *, short_circuit_value: bool) -> Evaluate:
    """Build an OR if `short_circuit_value` is true, and an AND otherwise.

    Evaluation stops at the first operand whose value equals `short_circuit_value`.
    """

    def evaluate(properties: Properties) -> bool | None:
        saw_null = False
        truth: bool | None
        for condition in conditions:
            truth = condition(properties)
            if truth is short_circuit_value:
                return truth
            if truth is None:
                saw_null = True
        return None if saw_null else not short_circuit_value

    return evaluate


def _negation(condition: Evaluate) -> Evaluate:
    def evaluate(properties: Properties) -> bool | None:
        truth: bool | None = condition(properties)
        return not truth if truth is not None else None

    return evaluate


def _equality(left: Part, right: Part) -> Evaluate:
    for part in (left, right):
        if part.is_literal and part.value is None:
            raise _error(part, "cannot compare with NULL; use IS NULL or IS NOT NULL")
    if left.is_literal and right.is_literal and left.is_condition and not right.is_condition:
        raise _error(right, "cannot compare a boolean with a literal of another type")
    if left.name is not None and isinstance(right.value, str):
        return _equals_string(left.name, right.value)
    evaluate_left, evaluate_right = left.evaluate, right.evaluate

    def evaluate(properties: Properties) -> bool | None:
        a, b = evaluate_left(properties), evaluate_right(properties)
        if a is None:
            return True if b is None else None
        return are_equal(a, b) if b is not None else False

    return evaluate


def _equals_string(name: str, text: str) -> Evaluate:
    """Build a test for `property = 'text'`, a special case that runs three times as fast."""

    def evaluate(properties: Properties) -> bool | None:
        value = properties.get(name)
        return value == text if value is not None else None

    return evaluate


def _order(left: Part, right: Part, comparison: Comparison) -> Evaluate:
    for part in (left, right):
        is_number = isinstance(part.value, int | float) and not isinstance(part.value, bool)
        if part.is_condition or (part.is_literal and not is_number):
            raise _error(
                part, "only numbers and properties can be compared with <, <=, >, >= or BETWEEN"
            )
    evaluate_left, evaluate_right = left.evaluate, right.evaluate

    def evaluate(properties: Properties) -> bool | None:
        a, b = as_number(evaluate_left(properties)), as_number(evaluate_right(properties))
        return None if a is None or b is None else comparison(compare_numbers(a, b), 0)

    return evaluate


def _membership(part: Part, texts: Sequence[str], *, expected: bool) -> Evaluate:
    if part.name is None:
        raise _error(part, "the left operand of IN must be a property")
    name, choices = part.name, frozenset(map(_unquote, texts))

    def evaluate(properties: Properties) -> bool | None:
        value = properties.get(name)
        return None if value is None else (value in choices) is expected

    return evaluate


def _search(part: Part, kind: str, text: str, *, expected: bool) -> Evaluate:
    """Build a CONTAINS, STARTSWITH or ENDSWITH condition.

    The result is false if the value is null or not a string. This applies even with NOT.
    """
    evaluate_operand, needle, search = part.evaluate, _unquote(text), _STRING_OPERATORS[kind]

    def evaluate(properties: Properties) -> bool:
        value = evaluate_operand(properties)
        return isinstance(value, str) and search(value, needle) is expected

    return evaluate
