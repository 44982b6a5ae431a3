"""Tests of the default address and the environment. No test opens a connection."""

import pytest
import trio

from dledger_py.client import connect, factory, name_servers_from_environment, sync
from dledger_py.client.shared import SharedClient
from dledger_py.worker import Worker


class Stopped(Exception):
    pass


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    async def stop(_pool, addresses, *_options):
        raise Stopped(*addresses)

    monkeypatch.setattr(factory, "find_name_server", stop)
    monkeypatch.delenv("DLEDGER_NAMESRV", raising=False)
    monkeypatch.setenv("NAMESRV_ADDR", "mq:9876")


async def use_async(*address):
    async with connect(*address):
        pass


async def use_sync(*address):
    await trio.to_thread.run_sync(sync.connect(*address).__enter__)


async def use_shared(*address):
    await trio.to_thread.run_sync(SharedClient(*address).send, "Orders", b"")


async def use_worker(*address):
    app = Worker()

    @app.handler("Orders", group="billing")
    async def handle(body: bytes) -> None: ...

    async with app.running(*address):
        pass


@pytest.mark.parametrize("use", [use_async, use_sync, use_shared, use_worker])
async def test_the_default_address_follows_the_environment(use):
    with pytest.raises(Stopped, match="mq:9876"):
        await use()
    with pytest.raises(Stopped, match=r"127\.0\.0\.1:9876"):
        await use("127.0.0.1:9876")


def test_the_first_variable_with_a_value_is_used(monkeypatch):
    monkeypatch.setenv("DLEDGER_NAMESRV", " ")
    assert "mq:9876" == name_servers_from_environment()
    monkeypatch.setenv("DLEDGER_NAMESRV", "first:9876\r")
    assert "first:9876" == name_servers_from_environment()
    monkeypatch.delenv("DLEDGER_NAMESRV")
    monkeypatch.delenv("NAMESRV_ADDR")
    assert "other:1" == name_servers_from_environment("other:1")
    assert "127.0.0.1:9876" == name_servers_from_environment()
