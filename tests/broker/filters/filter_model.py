"""A reference model of SQL92 filters, which evaluates expression trees and formats them as text.

The model is slow and shares no code with the implementation that it checks. A tree is a tuple of an
operator followed by its operands.
"""

import re
from typing import Any

from attrs import frozen


@frozen
class Number:
    """An integer or a decimal number."""

    value: Any


def matches(tree: Any, properties: dict[str, str]) -> bool:
    return truth(tree, properties) is True


def truth(tree: Any, properties: dict[str, str]) -> bool | None:
    """Evaluate a tree as a condition. A bare property is true if it says so."""
    value = evaluate(tree, properties)
    if tree[0] == "property" and value is not None:
        return bool(value.lower() == "true")
    assert value is None or isinstance(value, bool), tree
    return value


def evaluate(tree: Any, properties: dict[str, str]) -> Any:
    match tree:
        case ("property", name):
            return properties.get(name)
        case ("literal", value):
            return value
        case ("minus", inner):
            value = read(evaluate(inner, properties))
            return None if value is None else Number(-value)
        case ("not", inner):
            return inverted(truth(inner, properties))
        case ("and", left, right):
            first = truth(left, properties)
            if first is False:
                return False
            second = truth(right, properties)
            if second is False:
                return False
            return None if first is None or second is None else True
        case ("or", left, right):
            first = truth(left, properties)
            if first is True:
                return True
            second = truth(right, properties)
            if second is True:
                return True
            return None if first is None or second is None else False
        case ("=", left, right):
            return equal(evaluate(left, properties), evaluate(right, properties))
        case ("<>", left, right):
            return inverted(equal(evaluate(left, properties), evaluate(right, properties)))
        case (">" | ">=" | "<" | "<=", left, right):
            return ordered(tree[0], evaluate(left, properties), evaluate(right, properties))
        case ("between", value, low, high):
            return evaluate(("and", (">=", value, low), ("<=", value, high)), properties)
        case ("not between", value, low, high):
            return evaluate(("or", ("<", value, low), (">", value, high)), properties)
        case ("in" | "not in", inner, texts):
            value = evaluate(inner, properties)
            return None if value is None else (value in texts) == (tree[0] == "in")
        case ("is null", inner):
            return evaluate(inner, properties) is None
        case ("is not null", inner):
            return evaluate(inner, properties) is not None
        case (kind, inner, text):
            value = evaluate(inner, properties)
            if not isinstance(value, str):
                return False
            found = {
                "contains": text in value,
                "startswith": value[: len(text)] == text,
                "endswith": value[::-1][: len(text)] == text[::-1],
            }[kind.removeprefix("not ")]
            return found != kind.startswith("not ")
    raise AssertionError(tree)


def inverted(value: bool | None) -> bool | None:
    return None if value is None else not value


def equal(left: Any, right: Any) -> bool | None:
    match left, right:
        case None, None:
            return True
        case None, _:
            return None
        case _, None:
            return False
        case (str(), str()) | (bool(), bool()):
            return bool(left == right)
        case str(), bool():
            return (left.lower() == "true") == right
        case bool(), str():
            return left == (right.lower() == "true")
        case (bool(), _) | (_, bool()):
            return False
        case _:
            return bool(ordered("<=", left, right) and ordered(">=", left, right))


def ordered(sign: str, left: Any, right: Any) -> bool | None:
    if read(left) is None or read(right) is None:
        return None
    a, b = sort_key(read(left)), sort_key(read(right))
    return {">": a > b, ">=": a >= b, "<": a < b, "<=": a <= b}[sign]


def read(value: Any) -> Any:
    """Return a value as a number, or None if it is not one."""
    if not isinstance(value, str):
        return value.value if isinstance(value, Number) else None
    text = value.strip(" \t")
    if re.fullmatch(r"[+-]?\d+", text, re.ASCII):
        return int(text)
    if re.fullmatch(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?|NaN", text, re.ASCII):
        return float(text)
    return None


def sort_key(number: Any) -> tuple[bool, Any]:
    """Return a key that sorts NaN last, as Java does."""
    return (True, 0) if number != number else (False, number)


# --- text ---------------------------------------------------------------------------------------


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def text_of(tree: Any) -> str:
    """Format a tree as an expression, with parentheses wherever precedence could matter."""
    match tree:
        case ("property", name):
            return str(name)
        case ("literal", None):
            return "NULL"
        case ("literal", bool() as value):
            return str(value)
        case ("literal", str() as value):
            return quoted(value)
        case ("literal", value):
            return repr(value.value)
        case ("minus", inner):
            return f"- {inside(inner)}"
        case ("not", inner):
            return f"NOT {inside(inner)}"
        case ("between" | "not between", value, low, high):
            return f"{inside(value)} {tree[0]} {inside(low)} AND {inside(high)}"
        case ("in" | "not in", inner, texts):
            return f"{inside(inner)} {tree[0]} ({', '.join(map(quoted, texts))})"
        case ("is null" | "is not null", inner):
            return f"{inside(inner)} {tree[0]}"
        case (str() as kind, inner, str() as text):
            return f"{inside(inner)} {kind} {quoted(text)}"
        case (kind, left, right):
            return f"{inside(left)} {kind} {inside(right)}"
    raise AssertionError(tree)


def inside(tree: Any) -> str:
    text = text_of(tree)
    return text if tree[0] in ("property", "literal") else f"({text})"
