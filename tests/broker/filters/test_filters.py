"""Tests of SQL92 filters against a table of cases, a reference model and random input."""

import gc
import time
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dledger_py.broker.filters.conditions import DEPTH_MAX, PARTS_MAX
from dledger_py.broker.filters.grammar import FilterError
from dledger_py.broker.filters.sql import CACHE_CHARACTERS_MAX, LENGTH_MAX, compile_sql
from tests.broker.filters import filter_model
from tests.broker.filters.filter_examples import PROPERTIES, TRUE
from tests.broker.filters.filter_model import Number

NOT_TRUE = [
    "a = 'X'",
    "A = 'x'",
    "a",
    "m",
    "NOT m",
    "NULL",
    "FALSE",
    "NOT NULL",
    "m = 'x'",
    "m <> 'x'",
    "NOT (m = 'x')",
    "'x' = m",
    "NOT ('x' <> m)",
    "m > 1",
    "NOT (m > 1)",
    "n > m",
    "m BETWEEN 1 AND 2",
    "m NOT BETWEEN 1 AND 2",
    "m IN ('x')",
    "m NOT IN ('x')",
    "m CONTAINS 'x'",
    "m NOT CONTAINS 'x'",
    "m NOT STARTSWITH 'x'",
    "m NOT ENDSWITH 'x'",
    "a NOT CONTAINS ''",
    "5 CONTAINS '5'",
    "5 NOT CONTAINS '5'",
    "m IS NOT NULL",
    "a IS NULL",
    "m <> m2",
    "d = 3",
    "a > 1",
    "NOT (a > 1)",
    "a > 1.0",
    "a > b",  # The values are not numbers.
    "(a = 'x') = 1",
    "minus = zero",  # Two properties are equal only if they have the same text.
    "minus < zero",
    "NOT t",
    "NOT a = 'x'",
    "NOT m IS NULL",
    "-a = 1",
    "m AND TRUE",
    "a = 'x' AND m > 1",
    "n BETWEEN 6 AND -7",  # Only literal bounds are compared at compile time.
]


@pytest.mark.parametrize("text", TRUE)
def test_an_expression_is_true(text) -> None:
    assert compile_sql(text).matches(PROPERTIES)


@pytest.mark.parametrize("text", NOT_TRUE)
def test_an_expression_is_false_or_null(text) -> None:
    assert not compile_sql(text).matches(PROPERTIES)


REFUSED = {
    "": (1, 1, "empty"),
    " \n": (1, 1, "empty"),
    "a =": (1, 4, "unexpected end"),
    "a = 'x' AND\n": (2, 1, "unexpected end"),
    "a = 'x' b": (1, 9, "unexpected token b"),
    "a = 'x'\n AND ) b": (2, 6, "unexpected token )"),
    "(a = 'x'": (1, 9, "unexpected end"),
    "a = 'x": (1, 5, "unterminated string"),
    "a = 1 /* x": (1, 7, "unterminated comment"),
    'a = "x"': (1, 5, "single quotes"),
    "a = ä": (1, 5, "unexpected character 'ä'"),
    "a LIKE 'x%'": (1, 3, "unexpected token LIKE"),
    "a + 1 = 2": (1, 3, "unexpected token +"),
    "a == 1": (1, 4, "unexpected token ="),
    "a != 1": (1, 3, "unexpected character '!'"),
    "lower(a) = 'x'": (1, 6, "unexpected token ("),
    "in = 1": (1, 1, "unexpected token in"),
    "5": (1, 1, "expected a condition"),
    "'x' AND TRUE": (1, 1, "expected a condition"),
    "NOT 'x'": (1, 5, "expected a condition"),
    "-a": (1, 1, "expected a condition"),
    "a > 'x'": (1, 5, "only numbers and properties"),
    "'x' <= a": (1, 1, "only numbers and properties"),
    "a > TRUE": (1, 5, "only numbers and properties"),
    "a > NULL": (1, 5, "only numbers and properties"),
    "(a = 1) > 1": (1, 4, "only numbers and properties"),
    "a > 1 > 2": (1, 3, "only numbers and properties"),
    "a = NULL": (1, 5, "IS NULL"),
    "NULL <> a": (1, 1, "IS NULL"),
    "TRUE = 'x'": (1, 8, "boolean"),
    "a BETWEEN 'a' AND 'b'": (1, 11, "only numbers and properties"),
    "a BETWEEN NULL AND 1": (1, 11, "only numbers and properties"),
    "a BETWEEN 3 AND 2": (1, 11, "greater than the upper bound"),
    "a BETWEEN 3.5 AND 3": (1, 11, "greater than the upper bound"),
    "a IN (1)": (1, 7, "unexpected token 1"),
    "a IN ()": (1, 7, "unexpected token )"),
    "'a' IN ('a')": (1, 1, "property"),
    "a = NOT b": (1, 5, "unexpected token NOT"),
    "a CONTAINS 1": (1, 12, "unexpected token 1"),
    "a CONTAINS b": (1, 12, "unexpected token b"),
    "a = 9223372036854775808": (1, 5, "64 bits"),
    "a = " + "9" * 5000: (1, 5, "64 bits"),
    "a = 007": (1, 5, "leading zero"),
    "a = 1e-400": (1, 5, "too small"),
    "a = 1e400": (1, 5, "too large"),
    "a = 'x'" + " " * LENGTH_MAX: (1, 1, "at most"),
    "a = 'x' AND " + "b" * 50 + " c" * 2: (1, 64, "unexpected token c"),
}


@pytest.mark.parametrize("text", REFUSED, ids=lambda text: text[:30])
def test_an_error_says_what_is_wrong_and_where(text) -> None:
    line, column, reason = REFUSED[text]
    with pytest.raises(FilterError) as caught:
        compile_sql(text)

    assert (line, column) == (caught.value.line, caught.value.column)
    assert reason in str(caught.value)


def test_a_repeated_invalid_expression_gives_the_same_error() -> None:
    for _ in range(2):
        with pytest.raises(FilterError, match="line 1, column 9: unexpected token 'the same'"):
            compile_sql("a = 'x' 'the same'")


# --- limits ---


def test_compiled_filters_are_cached_and_the_oldest_are_evicted() -> None:
    long = "n = {} --" + "x" * 8_000
    first, used = compile_sql(long.format(0)), compile_sql("n = 5")
    for number in range(1, CACHE_CHARACTERS_MAX // 8_000 + 1):
        compile_sql(long.format(number))
        assert compile_sql("n = 5") is used

    assert compile_sql(long.format(0)) is not first


def test_a_cached_error_does_not_keep_the_parsers_stack() -> None:
    compiles(")")
    tracemalloc.start()
    for number in range(10):
        compiles("(" * 4_000 + str(number))
    gc.collect()
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert used < 10 * 20_000  # Each parser stack would use a megabyte.


def test_parentheses_do_not_count_towards_depth_or_use_the_stack() -> None:
    many = LENGTH_MAX // 2 - 5

    assert compile_sql("(" * many + "a = 'x'" + ")" * many).matches(PROPERTIES)


@pytest.mark.parametrize(
    "deeper", ["NOT ({})", "({}) = TRUE", "({}) IS NOT NULL", "(n=5 AND ({}))"]
)
def test_depth_is_bounded(deeper) -> None:
    text = "n = 5"
    for _ in range(DEPTH_MAX - 2):
        text = deeper.format(text)
    compile_sql(text).matches(PROPERTIES)  # This is the maximum depth.

    deepest = deeper.format(deeper.format(deeper.format(text)))
    with pytest.raises(FilterError, match="deep"):
        compile_sql(deepest)


def test_operator_chains_do_not_add_depth_but_their_length_is_bounded() -> None:
    terms = (PARTS_MAX - 1) // 3

    assert compile_sql("n=4 OR " * (terms - 1) + "n=5").matches(PROPERTIES)
    with pytest.raises(FilterError, match="1024 operands"):
        compile_sql("n=4 OR " * terms + "n=5")


@pytest.mark.parametrize(
    "text",
    [
        "(" * LENGTH_MAX,
        "+" * (LENGTH_MAX - 1) + "a",
        "- " * (LENGTH_MAX // 2 - 1) + "a",
        "NOT " * (LENGTH_MAX // 4 - 1) + "a",
        "'" * (LENGTH_MAX - 1),
        "/*" * (LENGTH_MAX // 2),
        "/" + "*" * (LENGTH_MAX - 1),
        "1" * LENGTH_MAX,
        "1e" + "1" * (LENGTH_MAX - 2),
        "." * LENGTH_MAX,
        "a=1 OR " * (LENGTH_MAX // 7) + "a",
        "a=" * (LENGTH_MAX // 2) + "a",
        "\n" * LENGTH_MAX,
    ],
    ids=lambda text: text[:8],
)
def test_the_slowest_expressions_compile_quickly(text) -> None:
    began = time.process_time()
    compiles(text)

    # This takes about 0.1 s. A superlinear algorithm would take minutes.
    assert time.process_time() - began < 2


def test_the_longest_property_is_compared_quickly() -> None:
    for digits in ("9" * 30_000, "0" * 30_000 + "5", "0." + "9" * 30_000, "x" * 30_000):
        for text in ("v > 1", "v > 4000000000", "v > 0.5", "v = TRUE", "v CONTAINS '99999x'"):
            compile_sql(text).matches({"v": digits})

    assert compile_sql("v = 5").matches({"v": "0" * 30_000 + "5"})
    assert compile_sql("v > 5").matches({"v": "9" * 30_000})


@pytest.mark.parametrize(
    "nearly", ["9" * 32_000 + "x", "0" * 32_000 + "x", "9" * 16_000 + "." + "9" * 16_000 + "ex"]
)
@pytest.mark.parametrize("text", ["v > 0.5", "v > 1", "v > 4000000000"])
def test_a_long_value_that_is_almost_a_number_is_rejected_quickly(nearly, text) -> None:
    condition = compile_sql(text)
    began = time.process_time()
    for _ in range(20):
        assert not condition.matches({"v": nearly})

    # This takes a few milliseconds. A superlinear algorithm would take minutes.
    assert time.process_time() - began < 0.4


def compiles(text: str) -> bool:
    """Check whether `text` compiles. If not, the `FilterError` must point into the text."""
    try:
        compile_sql(text).matches({})
    except FilterError as error:
        lines = f"{text}\n".split("\n")
        within = 1 <= error.column <= len(lines[error.line - 1]) + 1
        if not within:
            pytest.fail(f"{error}, of {text!r}")
        return False
    return True


# --- random text and random trees ---

PIECES = """
    a b n NOT AND OR IS NULL IN BETWEEN CONTAINS STARTSWITH ENDSWITH TRUE FALSE ( ) , = <> < > <= >=
    + - 1 2L 3.5 .5e3 007 9223372036854775808 0.0 'x' '' ' -- /* */ " ; \u017f \u0131 \u212a
"""
WORDS = st.sampled_from((*PIECES.split(), "\n"))


@given(st.text())
def test_any_text_compiles_or_raises_filter_error(text) -> None:
    compiles(text)


@given(st.lists(WORDS, max_size=30))
def test_any_token_sequence_compiles_or_raises_filter_error(words) -> None:
    compiles(" ".join(words))
    compiles("".join(words))


NAMES = st.sampled_from("abcde")
TEXTS = st.sampled_from(
    (
        *("", "x", "xy", "it's", "true", "TRUE", "5", "-5", "+5", " 5", "5.0", "3.5", "-0.0", "0"),
        *("NaN", "2147483648", "9223372036854775808", "1e3", "5_0", "inf"),
    )
)
VALUES = TEXTS.filter(bool)  # Property values are never empty.
NUMBERS = st.one_of(
    st.integers(0, 9),
    st.sampled_from([2**31 - 1, 2**31, 2**63 - 1, 0.0, 0.5, 3.5, 5.0, 1000.0, 1e300, 2.0**63]),
).map(Number)
LITERALS = st.one_of(TEXTS, NUMBERS, st.booleans(), st.none()).map(lambda v: ("literal", v))
OPERANDS = st.one_of(NAMES.map(lambda name: ("property", name)), LITERALS)


NEGATED = OPERANDS.map(lambda tree: ("minus", tree))
NUMERIC = st.one_of(
    NAMES.map(lambda name: ("property", name)), NUMBERS.map(lambda v: ("literal", v)), NEGATED
)
SEARCHES = [f"{no}{kind}" for no in ("", "not ") for kind in ("contains", "startswith", "endswith")]
COMPARISONS = st.one_of(
    st.tuples(st.sampled_from(["=", "<>"]), OPERANDS, OPERANDS),
    st.tuples(st.sampled_from([">", ">=", "<", "<="]), NUMERIC, NUMERIC),
    st.tuples(st.sampled_from(["between", "not between"]), NUMERIC, NUMERIC, NUMERIC),
    st.tuples(
        st.sampled_from(["in", "not in"]),
        NAMES.map(lambda name: ("property", name)),
        st.lists(TEXTS, min_size=1, max_size=3),
    ),
    st.tuples(st.sampled_from(SEARCHES), OPERANDS, TEXTS),
    st.tuples(st.sampled_from(["is null", "is not null"]), OPERANDS),
)


def larger(trees: st.SearchStrategy) -> st.SearchStrategy:
    mixed = st.one_of(trees, OPERANDS)
    return st.one_of(
        st.tuples(st.sampled_from(["and", "or"]), trees, trees),
        st.tuples(st.sampled_from(["=", "<>"]), mixed, mixed),
        st.tuples(st.sampled_from(["not", "minus", "is null", "is not null"]), trees),
        st.tuples(st.sampled_from(SEARCHES), trees, TEXTS),
    )


TREES = st.recursive(st.one_of(COMPARISONS, OPERANDS), larger, max_leaves=8)


@settings(max_examples=5 * settings.default.max_examples)
@given(TREES, st.dictionaries(NAMES, VALUES))
def test_a_filter_agrees_with_the_model(tree, properties) -> None:
    text = filter_model.text_of(tree)
    try:
        compiled = compile_sql(text)
    except FilterError:
        return  # About a third of the trees are not valid expressions.

    assert filter_model.matches(tree, properties) == compiled.matches(properties), text
