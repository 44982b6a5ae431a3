"""Tests that the client's guide and reference document every argument, attribute and error."""

import inspect
from collections.abc import Callable, Iterable

import attrs
import pytest

from dledger_py import client
from tests.docs.pages import read

PAGES = (read("docs/guide/applications/client.md"), read("docs/reference/client.md"))
NAMED = " ".join(code for page in PAGES for code in page.inline_code)


def not_named(names: Iterable[str]) -> list[str]:
    return [name for name in names if name not in NAMED]


@pytest.mark.parametrize(
    "call", [client.connect, client.Client.send, client.Client.consumer, client.Client.pop_consumer]
)
def test_every_argument_is_documented(call: Callable[..., object]) -> None:
    assert [] == not_named(set(inspect.signature(call).parameters) - {"self"})


def test_every_attribute_of_messages_and_receipts_is_documented() -> None:
    received = [field.name for field in attrs.fields(client.Message) if field.repr or field.eq]

    assert [] == not_named([*received, "body", *client.Receipt.__struct_fields__])


def test_every_error_is_documented() -> None:
    exported = (getattr(client, name) for name in client.__all__)
    errors = [
        value for value in exported if inspect.isclass(value) and issubclass(value, Exception)
    ]

    assert [] == not_named(error.__name__ for error in errors)
