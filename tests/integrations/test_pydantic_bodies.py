"""Tests JSON bodies that contain pydantic models."""

from dataclasses import dataclass
from datetime import date
from ipaddress import IPv4Address
from math import inf, nan

import pytest
from pydantic import BaseModel, Field, SecretStr, field_serializer

from dledger_py.client.bodies import decode_json, encode_body


class Order(BaseModel, strict=True):
    number: int = Field(alias="orderNumber", gt=0)
    due: date


@dataclass
class Shipment:
    orders: list[Order]


ORDER = Order(orderNumber=7, due=date(2030, 1, 2))


def test_a_model_is_sent_with_its_aliases():
    assert b'{"orderNumber":7,"due":"2030-01-02"}' == encode_body(None, ORDER)


def test_a_secret_is_not_sent_as_its_mask():
    class Reset(BaseModel):
        tokens: list[SecretStr] = []
        note: str = ""

    class Revealed(Reset):
        @field_serializer("tokens", when_used="json")
        def reveal(self, tokens):
            return [token.get_secret_value() for token in tokens]

    with pytest.raises(TypeError, match="a secret in Reset"):
        encode_body(None, [Reset(tokens=["abc"])])
    assert b'{"tokens":["abc"],"note":""}' == encode_body(None, Revealed(tokens=["abc"]))
    assert b'{"tokens":[],"note":"**********"}' == encode_body(None, Reset(note=10 * "*"))


def test_nan_and_infinity_are_refused_unless_the_model_says_how_to_write_them():
    class Reading(BaseModel):
        value: float | None = None
        extra: dict = {}

    class Lenient(Reading, ser_json_inf_nan="null"):
        pass

    for reading in (Reading(value=nan), Reading(extra={"peak": inf})):
        with pytest.raises(ValueError, match="cannot encode NaN or infinity"):
            encode_body(None, Shipment([reading]))
    assert b'{"value":null,"extra":{}}' == encode_body(None, Lenient(value=nan))
    # Only pydantic can encode these keys and values.
    unusual = Reading(extra={(1, 2): IPv4Address(1), IPv4Address(2): b"x"})
    assert unusual.model_dump_json().encode() == encode_body(None, unusual)


@pytest.mark.parametrize(
    "value, kind",
    [(ORDER, Order), ([ORDER], list[Order]), (Shipment([ORDER]), Shipment), (ORDER, Order | None)],
)
def test_a_model_is_read_back_wherever_it_is_nested(value, kind):
    assert value == decode_json(encode_body(None, value), kind)


@pytest.mark.parametrize("template, kind", [(b"%b", Order), (b"[%b]", list[Order])])
def test_the_validators_of_a_model_apply(template, kind):
    with pytest.raises(ValueError, match="greater than 0"):
        decode_json(template % b'{"orderNumber":0,"due":"2030-01-02"}', kind)
