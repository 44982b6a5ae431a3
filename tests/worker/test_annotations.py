"""Tests annotations that cannot be evaluated when their function is defined."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from dledger_py.worker.signatures import signature_of

IMPORTS = """
from dataclasses import dataclass
from dledger_py.client.sync import Client, Message
from dledger_py.worker import Worker

app = Worker()
"""

SHOP = """
@dataclass
class Parcel:
    order: Order

@app.around_calls
def trace(tracer: Missing = None) -> Missing:
    yield

@app.on_startup
def prepare(mq: LateClient, cache: Missing = None) -> Missing: ...

@app.lifespan
async def connect() -> Missing[None]:
    yield

@app.handler("Orders", group="billing")
def bill(order: Order | None, rate: app.Rate = 7, *, mq: Client, **rest: Missing) -> int[str]:
    return order, rate, mq

@app.handler("Orders", group="archive", batch=10)
def archive(orders: list[Order], messages: list[Message]) -> dataclass.missing: ...

@app.handler("Parcels", group="shipping")
def ship(parcel: Parcel): ...

@app.periodic("report", every=60)
def report(mq: LateClient) -> Missing: ...

@dataclass
class Order:
    id: int

LateClient = Client
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "strings"])
def load(request, monkeypatch):
    def load_module(source):
        module = ModuleType("annotated_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(request.param + IMPORTS + source, vars(module))
        return module

    return load_module


def test_only_the_needed_annotations_must_be_defined_and_only_when_the_worker_starts(load):
    shop = load(SHOP)
    shop.app.running()

    assert ("body", 7, "client") == shop.app.handlers[0].signature.call("body", "message", "client")


@pytest.mark.parametrize("annotation", ["Missing", "list[Missing]", "dict[str, int] | Missing"])
def test_a_needed_annotation_that_stays_undefined_is_reported_at_the_start(load, annotation):
    shop = load(f"@app.handler('Orders', group='billing')\ndef bill(order: {annotation}): ...")

    with pytest.raises(TypeError, match=r"'order' of bill\(\): name 'Missing' is not defined"):
        shop.app.running()


def test_arguments_can_be_bound_whatever_the_annotations_are(load):
    signature = signature_of(load("def remind(order: Missing) -> int[str]: ...").remind)

    assert {"order": 4711} == signature.bind(4711).arguments


ALIASES = """
type Text = str
type Delivery = Message
type Lines = list[Text]

@app.handler("Notes", group="single")
def read(note: Text, message: Delivery):
    return note, message

@app.handler("Notes", group="batched", batch=10)
def read_all(notes: Lines): ...
"""


def test_a_name_from_a_type_statement_means_what_it_stands_for(load):
    shop = load(ALIASES)
    shop.app.running()
    single, batched = (handler.signature for handler in shop.app.handlers)
    message = SimpleNamespace(text="not JSON")

    assert ("body", "message") == single.call("body", "message", "client")
    assert "not JSON" == single.decode(message) == batched.decode(message)
