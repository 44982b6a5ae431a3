"""Parses and compares the values of an expression as Java does.

A value is null (None), a bool, a str, or a number of one of Java's types: `Integer`, `Long` or
float. Properties are always strings, and numbers are always literals. When a property is compared
with a literal, the type of the literal determines how the property is parsed. For example, a
comparison with `3` parses the property as an Integer, so the property value `3.5` is an error. A
comparison with `3.0` parses it as a double.

Source: docs/internals/protocol/consuming.md, ComparisonExpression.java, and java.lang for the
syntax of numbers.
"""

import re
from typing import Any, Final

INTEGER_MAX: Final = 2**31 - 1
LONG_MAX: Final = 2**63 - 1


class Integer(int):
    """An integer literal that fits in 32 bits."""

    __slots__ = ()


class Long(int):
    """An integer literal that requires 64 bits."""

    __slots__ = ()


class Incomparable(Exception):
    """Two values cannot be compared, or a string cannot be parsed as the required type of number.

    This exception aborts the evaluation of the entire expression, and the message does not match.
    """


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


def parse_integer(text: str, maximum: int) -> int:
    """Parse like Java's Integer.valueOf or Long.valueOf, depending on `maximum`.

    **Raises** `Incomparable` if the text is invalid.
    """
    if len(text) < 10 and text.isascii() and text.isdigit():  # This is the common case.
        return int(text)
    match = _INTEGER.fullmatch(text)
    if match is None:
        raise Incomparable
    number = int(match[2] or 0)
    if match[1] == "-":
        number = -number
    if not -maximum - 1 <= number <= maximum:
        raise Incomparable
    return number


def parse_double(text: str) -> float:
    """Parse like Java's Double.valueOf.

    This function accepts surrounding whitespace, exponents, type suffixes and hexadecimal digits.

    **Raises** `Incomparable` if the text is invalid.
    """
    match = _DECIMAL.fullmatch(text.strip(_JAVA_WHITESPACE))
    if match is None:
        raise Incomparable
    if match[1] is not None:
        return float(match[1])
    try:
        return float.fromhex(match[2])
    except OverflowError:
        return float("-inf" if match[2].startswith("-") else "inf")


def parse_boolean(text: str) -> bool:
    """Parse like Java's Boolean.valueOf, which treats every string except "true" as false."""
    return text.lower() == "true"


def compare_doubles(left: float, right: float) -> int:
    """Compare like Java's Double.compareTo.

    NaN is equal to itself and greater than every other value, and -0.0 is less than 0.0.
    """
    if left < right:
        return -1
    if left > right:
        return 1
    return _rank(left) - _rank(right)


def _rank(number: float) -> int:
    """Rank the numbers that < and > do not distinguish, in the order -0.0, 0.0, NaN."""
    if number != number:
        return 2
    return int(str(number) != "-0.0")


def compare(left: Any, right: Any) -> int:
    """Return a negative number if `left` < `right`, 0 if they are equal, or else a positive number.

    Neither value may be null. If the types are unrelated, `left` counts as the smaller value, as in
    Java. For two strings, only equality is meaningful.

    **Raises** `Incomparable` if a string cannot be converted to the type of the other value.
    """
    kinds = left_type, right_type = type(left), type(right)
    if left_type is not right_type:
        if left_type is str:
            return _compare_parsed(left, right)
        if left_type is bool and right_type is str:
            raise Incomparable  # In Java, a cast fails at this point.
        if right_type is str:
            return -_compare_parsed(right, left)
        if bool in kinds:
            return -1
    if float in kinds:
        return compare_doubles(float(left), float(right))
    return int(left > right) - int(left < right)


def _compare_parsed(text: str, value: Any) -> int:
    """Parse a string as the type of `value`, and compare the result with `value`."""
    if isinstance(value, bool):
        return parse_boolean(text) - value
    if isinstance(value, float):
        return compare_doubles(parse_double(text), value)
    number = parse_integer(text, INTEGER_MAX if isinstance(value, Integer) else LONG_MAX)
    return int(number > value) - int(number < value)
