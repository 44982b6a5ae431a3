"""Tests that a worker decodes message bodies with pydantic."""

from dataclasses import dataclass
from typing import Annotated, Literal

import pydantic
import pytest

from dledger_py.worker import Worker


class Paid(pydantic.BaseModel):
    kind: Literal["paid"] = "paid"
    cents: pydantic.PositiveInt


class Cancelled(pydantic.BaseModel):
    kind: Literal["cancelled"] = "cancelled"


@pydantic.dataclasses.dataclass
class Refund:
    cents: int = pydantic.Field(gt=0)


@dataclass
class Envelope:
    payment: Paid


Event = Annotated[Paid | Cancelled, pydantic.Field(discriminator="kind")]


@pytest.mark.parametrize(
    ("annotation", "value", "invalid"),
    [
        ("Paid", Paid(cents=5), {"cents": 0}),
        ("list[Paid]", [Paid(cents=5)], [{"cents": 0}]),
        ("Event", Cancelled(), {"kind": "paid", "cents": 0}),
        ("Refund", Refund(5), {"cents": 0}),
        ("Envelope", Envelope(Paid(cents=5)), {"payment": {"cents": 0}}),
    ],
)
async def test_pydantic_validates_the_body(rocketmq, annotation, value, invalid):
    app, seen = Worker(), []

    async def bill(body):
        seen.append(body)

    bill.__annotations__["body"] = annotation
    app.handler("Orders", group="billing")(bill)
    await rocketmq.create_topic("Orders")
    async with app.running(rocketmq.address) as running:
        await running.client.send("Orders", json=invalid)
        await running.client.send("Orders", json=value, tag="valid")
        await rocketmq.assert_delivered("Orders", tag="valid", to="billing")
        letter = await rocketmq.assert_dead_letter("billing")

    assert [value] == seen
    assert "greater than 0" in letter.dead_letter_reason
