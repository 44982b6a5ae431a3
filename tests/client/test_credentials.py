"""Tests of credential lookup and request signing, and that permission errors are not retried."""

import traceback
from datetime import UTC, datetime

import anyio
import pytest

from dledger_py.admin import Admin
from dledger_py.client import (
    AccessDenied,
    ConsumerFailed,
    InvalidSetting,
    SendRefused,
    connect,
)
from dledger_py.client.credentials import Credentials, find_credentials
from dledger_py.client.errors import is_denial
from dledger_py.client.shared import SharedClient
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import encode_response
from dledger_py.remoting.wire.signatures import compute_signature
from tests.client.fake_broker import (
    BEAT,
    MAX_OFFSET,
    MEMBERS,
    MIN_OFFSET,
    PULL,
    ROUTE,
    SEARCH,
    SEND,
    connected,
    running_cluster,
)
from tests.client.fake_servers import on_both_loops

SECRET = 'hunter2 "é\\'


def deny(peer, frame):
    return encode_response(frame, 16, remark="access denied: no")


def test_arguments_override_the_environment_and_keys_override_files(tmp_path, monkeypatch):
    path = tmp_path / "keys"
    Credentials("filed", SECRET).save(path)
    monkeypatch.setenv("DLEDGER_CREDENTIALS_FILE", str(path))
    assert find_credentials(None, None, None) == Credentials("filed", SECRET)
    monkeypatch.setenv("DLEDGER_ACCESS_KEY", "variable")
    monkeypatch.setenv("DLEDGER_SECRET_KEY", "s\n")
    assert find_credentials(None, None, None) == Credentials("variable", "s")
    assert find_credentials(None, None, path).access_key == "filed"
    assert find_credentials("given", "s", path).access_key == "given"
    with pytest.raises(InvalidSetting, match="secret_key= is missing"):
        find_credentials("given", None, path)


@pytest.mark.parametrize(
    ("line", "mode"),
    [
        ('secret_key = "hunter2"', 0o644),
        ("secret_key = hunter2", 0o600),
        ("secret_key = 1", 0o600),
        ("[hunter2]\n[hunter2]", 0o600),
    ],
)
def test_an_invalid_credentials_file_is_rejected_without_being_quoted(tmp_path, line, mode):
    path = tmp_path / "keys"
    path.write_text(f'access_key = "a"\n{line}')
    path.chmod(mode)
    with pytest.raises(InvalidSetting) as caught:
        Credentials.read(path)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_no_repr_contains_the_secret():
    keys = {"access_key": "a", "secret_key": SECRET}
    assert "hunter2" not in repr([Credentials(**keys), Admin("h:1", **keys), SharedClient(**keys)])


@on_both_loops
async def test_every_request_is_signed():
    async with (
        running_cluster() as cluster,
        connect(
            cluster.names.address, producer_group="p%d", access_key='%s"ü', secret_key=SECRET
        ) as mq,
    ):
        await mq.send_oneway("t", b"0")
        await mq.send("t", b"\xff", properties={"k": '%d "世"\\\n'})
        await mq.send_batch("t", [b"1", b"2"])
        async with mq.consumer("g", "t", from_="first") as messages:
            (await anext(messages)).ack()
    for frame in cluster.names.requests + cluster.broker.requests:
        assert frame.fields["AccessKey"] == '%s"ü'
        assert frame.fields["Signature"] == compute_signature(
            SECRET.encode(), frame.fields, frame.body
        )


def test_a_closed_topic_is_not_an_access_denial():
    assert not is_denial(16, "the topic[t] pulling message is forbidden")
    assert is_denial(16, "User:a has no permission to access Topic:t from 10.0.0.1")


async def test_a_denial_by_the_name_server_fails_connect_and_all_pending_sends():
    async def send():
        with pytest.raises(SendRefused) as caught:
            await mq.send("t", b"x")
        assert isinstance(caught.value.__cause__, AccessDenied)

    async with connected() as (cluster, mq):
        cluster.names.handlers[ROUTE] = deny
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(send)
            tasks.start_soon(send)
        with pytest.raises(AccessDenied, match="without credentials"):
            async with connect(cluster.names.address):
                pass


async def test_a_denied_send_is_not_retried():
    async with connected() as (cluster, mq):
        cluster.broker.handlers[SEND] = deny
        with pytest.raises(SendRefused) as caught:
            await mq.send("t", b"x")
    assert isinstance(caught.value.__cause__, AccessDenied)
    assert not caught.value.retryable


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        *(("consumer", code) for code in (ROUTE, BEAT, MEMBERS, PULL)),
        *(("pop_consumer", code) for code in (ROUTE, RequestCode.POP_MESSAGE)),
    ],
)
async def test_a_denial_stops_a_consumer(kind, code):
    async with connected() as (cluster, mq):
        cluster.names.handlers[code] = cluster.broker.handlers[code] = deny
        async with getattr(mq, kind)("g", "t") as messages:
            with anyio.fail_after(20), pytest.raises(ConsumerFailed, match="access denied"):
                await anext(messages)


async def test_a_denied_group_does_not_stop_the_clients_other_consumers():
    async with connected() as (cluster, mq):
        serve = cluster.broker.handlers[BEAT]
        cluster.broker.handlers[BEAT] = lambda peer, frame: (
            deny if b"theirs" in frame.body else serve
        )(peer, frame)
        cluster.store.append("t", 0, b"x")
        async with mq.consumer("theirs", "t"), mq.consumer("g", "t", from_="first") as messages:
            with anyio.fail_after(20):
                assert (await anext(messages)).body == b"x"


@pytest.mark.parametrize(
    ("start", "offset"),
    [("first", 2), ("last", 300), (datetime.fromtimestamp(1_700_000_000.125, UTC), 125)],
)
async def test_a_consumer_without_get_permission_finds_its_start_offset_by_pulling(start, offset):
    async with connected() as (cluster, mq):
        broker = cluster.broker
        broker.handlers |= dict.fromkeys((MIN_OFFSET, MAX_OFFSET, SEARCH), deny)
        cluster.store.first_offset = 2
        for _ in range(300):
            cluster.store.append("t", 0, b"x")
        async with mq.consumer("g", "t", from_=start):
            with anyio.fail_after(20):
                await broker.wait_for(lambda: bool(broker.held))
    assert cluster.store.committed["g", "t", 0] == offset
