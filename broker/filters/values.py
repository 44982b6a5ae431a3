"""Parses and compares the values of an expression.

A value is null (None), a bool, a str, an int or a float. Properties are always strings. When a
property is compared with a number, it is parsed as whichever kind of number it is. RocketMQ parses
it as the type of the literal instead, so that `amount > 5` fails for `19.99`.

Source: docs/internals/protocol/consuming.md, ComparisonExpression.java, and java.lang for the
syntax of numbers.
"""

import re
from typing import Any, Final

LONG_MAX: Final = 2**63 - 1

# Adjacent parts of a pattern must never be able to match the same digit. Otherwise, a long
# non-numeric string (up to 32,767 characters) would cause excessive backtracking. Java accepts
# every decimal digit of the Basic Multilingual Plane, whereas \d alone would also accept digits
# from other planes.
_INTEGER: Final = re.compile(r"([+-]?)(?=\d)0*(?!0)((?:(?![\U00010000-\U0010ffff])\d){0,19})")
_DECIMAL: Final = re.compile(
    r"([+-]?(?:NaN|Infinity|(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?))[fFdD]?|"
    r"([+-]?0[xX](?:[0-9a-fA-F]+\.?|[0-9a-fA-F]*\.[0-9a-fA-F]+)[pP][+-]?[0-9]+)[fFdD]?"
)
_JAVA_WHITESPACE: Final = "".join(map(chr, range(0x21)))  # String.trim removes these characters.


def as_number(value: str | float | None) -> float | None:
    """Return the number that a value is or spells, or None if it is not a number.

    Integers of up to 19 digits are exact. Like Java's Double.valueOf, this function also accepts
    surrounding whitespace, exponents, type suffixes and hexadecimal digits.
    """
    if not isinstance(value, str):
        return None if isinstance(value, bool) else value
    if len(value) < 10 and value.isascii() and value.isdigit():  # This is the common case.
        return int(value)
    text = value.strip(_JAVA_WHITESPACE)
    if match := _INTEGER.fullmatch(text):
        return int(match[1] + (match[2] or "0"))
    if (match := _DECIMAL.fullmatch(text)) is None:
        return None
    if match[1] is not None:
        return float(match[1])
    try:
        return float.fromhex(match[2])
    except OverflowError:
        return float("-inf" if match[2].startswith("-") else "inf")


def parse_boolean(text: str) -> bool:
    """Parse like Java's Boolean.valueOf, which treats every string except "true" as false."""
    return text.lower() == "true"


def compare_numbers(left: float, right: float) -> int:
    """Return a negative number if `left` < `right`, 0 if they are equal, or else a positive number.

    As in Java, NaN is equal to itself and greater than every other value.
    """
    if left < right:
        return -1
    if left > right:
        return 1
    return (left != left) - (right != right)


def are_equal(left: Any, right: Any) -> bool:
    """Check whether two values that are not null are equal. A string takes the other's type."""
    if type(left) is type(right) and isinstance(left, str | bool):
        return bool(left == right)
    if isinstance(left, bool) or isinstance(right, bool):
        truth, other = (left, right) if isinstance(left, bool) else (right, left)
        return isinstance(other, str) and parse_boolean(other) is truth
    first, second = as_number(left), as_number(right)
    return first is not None and second is not None and compare_numbers(first, second) == 0
