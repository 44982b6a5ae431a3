"""Tests how a worker reads annotations, and which mistakes it reports before it connects."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import attrs
import msgspec
import pytest

from dledger_py.client import Client, Message, Sql, sync
from dledger_py.client.bodies import decode_json
from dledger_py.client.subscriptions import parse_subscriptions
from dledger_py.worker import Retry, Worker
from dledger_py.worker.groups import hold_time_s
from dledger_py.worker.handlers import subscriptions
from dledger_py.worker.signatures import decoder_for

if TYPE_CHECKING:
    from decimal import Context


@dataclass
class Order:
    id: int


@attrs.frozen
class AttrsOrder:
    id: int


class StructOrder(msgspec.Struct):
    id: int
    parts: list[StructOrder] = []


class Opaque:
    pass


@dataclass
class Parcel:
    content: list[Opaque]


async def good(order: Order) -> None: ...
async def other(order: Order) -> None: ...
def plain(order: Order) -> None: ...
async def many(orders: list[Order]) -> None: ...
async def unannotated(order) -> None: ...
async def empty() -> None: ...
async def two_bodies(order: Order, text: str) -> None: ...
async def opaque(parcel: Parcel) -> None: ...
async def blocking_client(order: Order, mq: sync.Client) -> None: ...
def async_client(order: Order, mq: Client) -> None: ...
async def one_message(orders: list[Order], message: Message) -> None: ...
async def many_messages(messages: list[Message]) -> None: ...
async def generator(order: Order):
    yield


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (bytes, b'{"id": 1}'),
        (str, '{"id": 1}'),
        (dict, {"id": 1}),
        (dict[str, int], {"id": 1}),
        (Order, Order(1)),
        (Order | None, Order(1)),
        (AttrsOrder, AttrsOrder(1)),
        (StructOrder, StructOrder(1)),
    ],
    ids=str,
)
def test_the_annotation_determines_the_decoded_body(annotation, expected):
    body = b'{"id": 1}'
    message = SimpleNamespace(
        body=body, text=body.decode(), json=lambda kind: decode_json(body, kind)
    )

    assert expected == decoder_for(annotation)(message)


@pytest.mark.parametrize(
    ("function", "options", "error"),
    [
        (good, {"group": ""}, "needs a topic and a consumer group"),
        (good, {"group": "my group"}, "invalid group name"),
        (good, {"concurrency": 0}, "concurrency must be at least 1"),
        (good, {"attempts": "3"}, "attempts must be an int"),
        (good, {"backoff": [1, 86_400]}, "backoff must be between 0 and 43200"),
        (good, {"timeout_s": 0}, "timeout_s must be at least"),
        (good, {"tags": "|| paid"}, "invalid tags"),
        (good, {"tags": "paid,shipped"}, "Write 'paid"),
        (good, {"from_": "start"}, "from_ must be"),
        (good, {"batch": 10}, "must be a list"),
        (unannotated, {}, "'order' of unannotated.. has no annotation"),
        (empty, {}, "needs an annotated parameter"),
        (two_bodies, {}, "'text' of two_bodies.. would be a second body"),
        (opaque, {}, "Opaque is not a JSON type"),
        (blocking_client, {}, r"import Client from dledger_py\.client$"),
        (async_client, {}, r"import Client from dledger_py\.client\.sync$"),
        (one_message, {"batch": 10}, r"must be annotated as list\[Message\]"),
        (many_messages, {}, "must be annotated as Message"),
        (generator, {}, "must not contain `yield`"),
    ],
)
def test_a_mistake_in_a_handler_is_reported_by_the_decorator(function, options, error):
    with pytest.raises((TypeError, ValueError), match=error):
        Worker().handler("Orders", **{"group": "billing", **options})(function)


def test_a_decorator_without_arguments_is_explained():
    with pytest.raises(TypeError, match=r'as in @app.handler\("Orders", group="billing"\)'):
        Worker().handler(good)


def test_a_delay_in_place_of_the_reason_is_explained():
    with pytest.raises(TypeError, match="pass a delay as after="):
        Retry(30)


@pytest.mark.parametrize(
    ("function", "options", "error"),
    [
        (other, {"tags": "paid || shipped"}, "can match both"),
        (other, {}, "can match both"),
        (other, {"tags": Sql("amount > 5")}, "can match both"),
        (other, {"tags": "shipped", "ordered": True}, "differ in ordered="),
        (other, {"tags": "shipped", "from_": "last"}, "differ in from_"),
        (many, {"tags": "shipped", "batch": 5}, "a batch handler"),
    ],
)
def test_handlers_that_cannot_share_a_group_are_refused(function, options, error):
    app = Worker()
    app.handler("Orders", group="billing", tags="paid")(good)

    with pytest.raises(ValueError, match=f"{error}.*its own group="):
        app.handler("Orders", group="billing", **options)(function)
    app.handler("Orders", group="shipping", **options)(function)


def test_stacked_decorators_return_the_function_and_number_its_handlers():
    app = Worker()

    assert good is app.handler("A", group="g")(app.handler("B", group="g")(good))
    assert ["good", "good#2"] == [handler.name for handler in app.handlers]


def test_a_string_annotation_may_name_a_class_that_is_defined_later():
    app, module = Worker(), {}
    exec("async def early(order: Late) -> None: ...", module)
    app.handler("Orders", group="billing")(module["early"])

    with pytest.raises(TypeError, match="name 'Late' is not defined"):
        app.running()
    module["Late"] = Order
    app.running()


def test_local_classes_and_optional_parameters_are_accepted():
    @dataclass
    class Local:
        id: int

    app = Worker()

    @app.handler("Orders", group="billing")
    def bill(order: Local, context: Context | None = None, rate: int = 7, *, mq: sync.Client):
        return order, context, rate, mq

    assert ("body", None, 7, "client") == app.handlers[0].signature.call(
        "body", "message", "client"
    )


def test_unsuitable_hooks_and_an_empty_worker_are_refused():
    @asynccontextmanager
    async def wrapped() -> AsyncIterator[None]:
        yield

    app = Worker()

    with pytest.raises(TypeError, match="without @asynccontextmanager"):
        app.lifespan(wrapped)
    with pytest.raises(TypeError, match="annotated as Client"):
        app.on_startup(good)
    with pytest.raises(ValueError, match="has no handlers"):
        app.running()


def test_a_delay_can_be_a_duration():
    app = Worker()

    async def bill(order: str): ...

    app.handler("Orders", group="one", backoff="30s")(bill)
    app.handler("Orders", group="list", backoff=["500ms", 2, "1h30m"])(bill)

    assert [(30,), (0.5, 2, 5400)] == [handler.backoff_s for handler in app.handlers]
    assert 300 == Retry(after="5m").after_s
    with pytest.raises(ValueError, match="backoff: 'soon' is not a valid duration"):
        app.handler("Orders", group="wrong", backoff="soon")


@pytest.mark.parametrize("limits_s, hold_s", [((5, 60), 70), ((5, None), 43200), ((1e9,), 43200)])
def test_leases_are_held_for_the_longest_time_limit(limits_s, hold_s):
    assert hold_s == hold_time_s([Mock(timeout_s=limit_s) for limit_s in limits_s])


@pytest.mark.parametrize("tags", [["Smith, John"], "Smith, John ||"])
def test_a_tag_with_a_comma_can_be_named(tags) -> None:
    app = Worker()
    app.handler("Orders", group="billing", tags=tags)(good)

    assert {"Smith, John"} == parse_subscriptions(subscriptions(app.handlers))["Orders"].tags
