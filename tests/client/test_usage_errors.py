"""Tests that common mistakes in calling the client raise errors with the value and a remedy."""

import re
from datetime import UTC, datetime, timedelta

import pytest

from dledger_py.client import (
    InvalidAddress,
    NoNameServer,
    NoQueue,
    Outgoing,
    connect,
    sync,
)
from dledger_py.client.environment import ClientEnvironment

UNUSED = "unused.invalid:1"  # The tests fail before they connect.


def raises(kind, text):
    return pytest.raises(kind, match=re.escape(text))


async def test_the_async_connect_shows_its_usage() -> None:
    usage = "`async with connect(...) as mq:`"
    with raises(TypeError, usage):
        await connect(UNUSED)
    with raises(TypeError, "import connect from dledger_py.client.sync"), connect(UNUSED):
        pass
    with raises(AttributeError, usage):
        connect(UNUSED).send("T", b"x")


async def test_the_sync_connect_shows_its_usage() -> None:
    usage = "`with connect(...) as mq:`"
    with raises(TypeError, usage):
        await sync.connect(UNUSED)
    with raises(TypeError, usage):
        async with sync.connect(UNUSED):
            pass
    with raises(AttributeError, usage):
        sync.connect(UNUSED).send("T", b"x")


@pytest.mark.parametrize("method", ["consumer", "pop_consumer", "transaction"])
async def test_async_context_methods_show_their_usage(rocketmq, method) -> None:
    async with connect(rocketmq.address) as mq:
        context = getattr(mq, method)("T", b"x" if method == "transaction" else "T")
        usage = f"`async with mq.{method}(...) as "
        with raises(TypeError, usage):
            await context
        with raises(TypeError, usage), context:
            pass
        with raises(TypeError, usage):
            aiter(context)


@pytest.mark.parametrize("method", ["consumer", "pop_consumer", "transaction"])
def test_sync_context_methods_show_their_usage(rocketmq, method) -> None:
    with sync.connect(rocketmq.address) as mq:
        context = getattr(mq, method)("T", b"x" if method == "transaction" else "T")
        with raises(TypeError, f"`with mq.{method}(...) as "):
            iter(context)


@pytest.mark.parametrize("method", ["consumer", "pop_consumer"])
async def test_mistakes_in_handling_a_message_are_explained(rocketmq, method) -> None:
    async with connect(rocketmq.address) as mq:
        await mq.send("T", b"x")
        async with getattr(mq, method)("g", "T", from_="first") as messages:
            with raises(TypeError, "`async for message in messages:`"):
                iter(messages)
            message = await anext(messages)
            with (
                raises(TypeError, "`async with message.ack_on_success():`"),
                message.ack_on_success(),
            ):
                pass
            with raises(TypeError, "retry_after must be a number of seconds or a timedelta"):
                message.nack("5")
            message.ack()


@pytest.mark.parametrize("messages", [b"abc", "abc", bytearray(b"abc"), Outgoing(body=b"abc")])
async def test_send_batch_rejects_a_single_message(rocketmq, messages) -> None:
    async with connect(rocketmq.address) as mq:
        with pytest.raises(TypeError, match=r"expects a sequence of messages.*use send\(\)"):
            await mq.send_batch("T", messages)


CALLS = {
    "keys must be a str or a list of str, not None": lambda mq: mq.send("T", b"", keys=None),
    "a property name must be a str, not int": lambda mq: mq.send("T", b"", properties={1: "a"}),
    "group must not be empty": lambda mq: mq.send("T", b"", group=""),
    "the queue id must be an int, not str": lambda mq: mq.send("T", b"", queue="1"),
    "subscriptions must be a topic": lambda mq: mq.consumer("g", None),
    "concurrency must be an int, not '4'": lambda mq: mq.consumer("g", "T", concurrency="4"),
    "invisible_s must be a number, not datetime.timedelta": lambda mq: mq.pop_consumer(
        "g", "T", invisible_s=timedelta(seconds=5)
    ),
    "a pop consumer cannot start from a timestamp": lambda mq: mq.pop_consumer(
        "g", "T", from_=datetime.now(UTC)
    ),
    "must be a datetime, not 1700000000": lambda mq: mq.search_offset(
        "T", 0, 1700000000, broker="broker-a"
    ),
}


@pytest.mark.parametrize("text", CALLS)
async def test_an_invalid_argument_is_named(rocketmq, text) -> None:
    await rocketmq.create_topic("T")
    async with connect(rocketmq.address) as mq:
        with raises((TypeError, ValueError, NoQueue), text):
            await CALLS[text](mq)


@pytest.mark.parametrize("address", [9876, None, ("localhost", 9876)])
async def test_an_address_that_is_not_a_string_is_explained(address) -> None:
    with raises((InvalidAddress, TypeError), f"not {address!r}"):
        async with connect(address):
            pass


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"client_id": 5}, "client_id must be a str, not int (5)"),
        ({"tls": 5}, "tls must be a bool, the path of a CA file or an ssl.SSLContext, not 5"),
        ({"producer_group": "p", "check": True}, "check must be a function"),
    ],
)
async def test_an_invalid_connect_option_is_named(rocketmq, options, text) -> None:
    with raises(TypeError, text):
        async with connect(rocketmq.address, **options):
            pass


async def test_a_grpc_port_is_not_mistaken_for_a_tls_port(rocketmq) -> None:
    with pytest.raises(NoNameServer) as caught:
        async with connect(rocketmq.grpc_address):
            pass
    assert "this is a gRPC port" in str(caught.value)
    assert "use the name server's address" in caught.value.hint
    assert "TLS" not in str(caught.value)
    assert not caught.value.retryable


async def test_the_environment_supplies_the_process_id(rocketmq) -> None:
    async with connect(rocketmq.address, environment=ClientEnvironment(pid=lambda: 4242)) as mq:
        assert "@4242#" in mq.client_id
