"""Tests that a task receives exactly the arguments of its call, even in another release."""

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from types import SimpleNamespace
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from dledger_py.tasks.arguments import TaskSignature

BERLIN = ZoneInfo("Europe/Berlin")
MORNING = datetime(2027, 3, 27, 9, tzinfo=BERLIN)

CLASS_MAKERS = {
    "dataclass": lambda fields: make_dataclass("Order", fields.items()),
    "attrs": lambda fields: attrs.make_class(
        "Order", {name: attrs.field(type=kind) for name, kind in fields.items()}
    ),
    "msgspec": lambda fields: msgspec.defstruct("Order", fields.items()),
    "pydantic": lambda fields: pydantic.create_model("Order", **fields),
    "TypedDict": lambda fields: TypedDict("Order", fields),
}


class Cart(pydantic.BaseModel):
    user_id: int = pydantic.Field(0, alias="userId")
    note: str | None = None
    counts: Counter[str] = Counter()
    _discount: int = 0

    @pydantic.field_validator("note")
    @classmethod
    def strip(cls, note):
        return note and note.strip()

    def discounted(self):
        self._discount = 5
        return self


class Point(NamedTuple):
    x: int


@dataclass(frozen=True)
class Tag:
    name: str


def deliver(sender, receiver, *args, **kwargs):
    """Return what *receiver* returns for a job that a release with *sender* has enqueued."""
    stored_args, stored_kwargs = TaskSignature(sender, {}).encode(args, kwargs)
    message = SimpleNamespace(args=stored_args, kwargs=stored_kwargs)
    arguments = TaskSignature(receiver, {}).decode(message)
    return receiver(*arguments.args, **arguments.kwargs)


def echo_of(kind):
    def echo(value: kind) -> kind:
        return value

    return echo


def test_an_argument_reaches_the_parameter_with_its_name():
    def old(order: int, /, cents: int, *notes: str, **labels: int): ...

    def new(fee: int = 0, order: int = 0, /, tax: int = 0, cents: int = 0, *notes: str, **kw: int):
        return fee, order, tax, cents, notes, kw

    assert (0, 7, 0, 1999, (), {}) == deliver(old, new, 7, 1999)
    assert (0, 7, 0, 1999, ("a",), {"notes": 1}) == deliver(old, new, 7, 1999, "a", notes=1)
    with pytest.raises(TypeError, match="'order' is also the name of a positional-only"):
        deliver(old, old, 7, 1999, order=8)


def test_a_renamed_parameter_fails_the_attempt():
    def renamed(other: int = 0): ...

    with pytest.raises(TypeError, match="unexpected keyword argument 'value'"):
        deliver(echo_of(int), renamed, 7)


@pytest.mark.parametrize("make_class", CLASS_MAKERS.values(), ids=CLASS_MAKERS)
def test_a_field_that_the_receiver_does_not_know_is_an_error(make_class):
    old, new = make_class({"id": int}), make_class({"id": int, "currency": str})
    order = new(id=1, currency="JPY")
    with pytest.raises(TypeError, match=r"'value' of echo.* has \.a\[\]\.currency, which"):
        deliver(echo_of(dict[str, list[new]]), echo_of(dict[str, list[old]]), {"a": [order]})
    result = TaskSignature(echo_of(new), {}).encode_result(order)
    with pytest.raises(ValueError, match=r"has \.currency"):
        TaskSignature(echo_of(old), {}).decode_result(result)


def test_a_field_that_the_sender_does_not_know_has_its_default():
    newer = make_dataclass("Tag", [("colour", str, "red"), ("name", str, "")], frozen=True)
    tags = deliver(echo_of(set[Tag]), echo_of(set[newer]), {Tag("a"), Tag("b")})
    assert {newer(name="a"), newer(name="b")} == tags


@pytest.mark.parametrize(
    ("kind", "value", "advice"),
    [
        (datetime, MORNING, r"Europe/Berlin .*astimezone\(UTC\), and pass the zone's name"),
        (set[datetime], {MORNING}, "astimezone"),
        (dict[datetime, int], {MORNING: 1}, "astimezone"),
        (list[time], [time(9, tzinfo=BERLIN)], r"at \[0\] .*remove tzinfo"),
        (datetime, datetime(2027, 10, 31, 2, 30, fold=1), "fold=1"),  # noqa: DTZ001
        (Cart, Cart().discounted(), "private attributes"),
        (dict[str, int], defaultdict(int), r"defaultdict .*pass dict\(value\)"),
        (Any, Counter("a"), r"Counter .*pass dict\(value\)"),
        (dict[str, int], OrderedDict(a=1), r"pass dict\(value\)"),
        (Point, Point(1), "use a dataclass"),
    ],
)
def test_a_value_that_would_lose_more_than_equality_shows_is_refused(kind, value, advice):
    with pytest.raises(TypeError, match=advice):
        TaskSignature(echo_of(kind), {}).encode([value], {})


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (datetime, MORNING.astimezone(UTC)),
        (datetime, MORNING.astimezone(ZoneInfo("UTC"))),
        (datetime, MORNING.astimezone(ZoneInfo("Etc/GMT+5"))),
        (datetime, MORNING.replace(tzinfo=None)),
        (time, time(9, tzinfo=timezone(timedelta(hours=2)))),
        (Cart, Cart(userId=7, note=" a ", counts=Counter("aab"))),
        (list[Cart], [Cart()]),
        (dict[int, frozenset[Tag]], {1: frozenset(map(Tag, "abc"))}),
    ],
)
def test_a_value_that_json_can_carry_arrives(kind, value):
    assert value == deliver(echo_of(kind), echo_of(kind), value)
