"""Tests of tag filters and strings that probably do not mean what the user intended."""

import pytest

from dledger_py.broker.filters.sql import compile_sql
from dledger_py.client import Sql
from dledger_py.client.messages import checked_topic
from dledger_py.client.produce.message_properties import render_properties
from dledger_py.client.subscriptions import parse_subscriptions
from dledger_py.values.tag_filters import intended_sql
from tests.client.fake_broker import connected

JOINED = "Write 'paid || shipped'"
SUSPICIOUS = {
    "paid,shipped": JOINED,
    "paid, shipped": JOINED,
    "paid|shipped": JOINED,
    "paid | shipped": JOINED,
    "paid|||shipped": JOINED,
    "paid;shipped": JOINED,
    "paid\uff0cshipped": JOINED,
    "paid shipped": JOINED,
    "paid OR shipped": JOINED,
    "'paid' || 'shipped'": JOINED,
    '["paid", "shipped"]': JOINED,
    "(paid || shipped)": JOINED,
    '"paid"': "Write 'paid'",
    "tag || " * 99 + "paid,shipped": "Separate tags",
    "paid && shipped": "only one tag",
    "paid and shipped": "only one tag",
    "paid*": "no wildcards",
    "paid || *": "no wildcards",
    " * ": "no wildcards",
    "!paid": "no negation",
    "amount > 5": "Sql(...)",
    "TAGS IN ('paid', 'shipped')": "Sql(...)",
    "region IS NOT NULL": "Sql(...)",
}


@pytest.mark.parametrize("expression", SUSPICIOUS)
def test_a_suspicious_tag_filter_is_refused_with_its_remedies(expression) -> None:
    with pytest.raises(ValueError, match="end the filter with") as raised:
        parse_subscriptions({"Orders": expression})

    assert SUSPICIOUS[expression] in str(raised.value)


@pytest.mark.parametrize("expression", [text for text in SUSPICIOUS if text != "!paid"])
def test_the_intended_filter_selects_what_a_suspicious_one_names(expression) -> None:
    intended = compile_sql(intended_sql(expression))

    assert intended.matches({"TAGS": "paid", "amount": "19.99", "region": "eu"})
    assert (expression in ("paid || *", " * ")) == intended.matches({"TAGS": "spam"})


def test_a_filter_that_ends_with_the_separator_is_taken_literally() -> None:
    subscriptions = parse_subscriptions({"Orders": "Smith, John || R&D ||"})

    assert {"Smith, John", "R&D"} == subscriptions["Orders"].tags


@pytest.mark.parametrize(
    "selection",
    ["*", "", None, "paid", " a||b || order.paid-v2:eu ", "or", "tag || " * 99 + "a", Sql("a > 1")],
)
def test_an_ordinary_filter_is_accepted(selection) -> None:
    assert ["Orders"] == list(parse_subscriptions({"Orders": selection}))


async def test_every_pull_refuses_a_suspicious_filter() -> None:
    async with connected() as (_cluster, mq):
        for _ in range(2):
            with pytest.raises(ValueError, match="Write 'paid "):
                await mq.pull("t", 0, 0, tags="paid,shipped")


@pytest.mark.parametrize(
    "named, call",
    [
        ("tag", lambda text: render_properties("U", text, (), None, None)),
        ("keys", lambda text: render_properties("U", None, [text], None, None)),
        ("group", lambda text: render_properties("U", None, (), text, None)),
        ("property 'file':", lambda text: render_properties("U", None, (), None, {"file": text})),
        ("the property name", lambda text: render_properties("U", None, (), None, {text: "v"})),
        ("tag filter", lambda text: parse_subscriptions({"t": text})),
        ("expression", Sql),
    ],
)
def test_a_lone_surrogate_is_rejected_with_its_position(named, call) -> None:
    with pytest.raises(ValueError, match=r"lone surrogate U\+DCE9 at index 3") as raised:
        call("caf\udce9")

    assert str(raised.value).startswith(f"{named} 'caf\\udce9' ")


def test_the_longest_pop_retry_topic_name_is_valid() -> None:
    longest = f"%RETRY%{'g' * 120}+{'t' * 127}"

    assert longest == checked_topic(longest)
    for invalid in (longest + "t", "g+t"):
        with pytest.raises(ValueError, match="invalid topic name"):
            checked_topic(invalid)
