"""Tests for how the proxy follows the leader, against servers with scripted responses."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
import trio

from dledger_py.client.transport.route_tables import BrokerGroup
from dledger_py.limits import ReachedLimits
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.connections import Connections, FairConnections
from dledger_py.proxy.statuses import ProxyError, Transient
from dledger_py.remoting.commands.groups import GetGroup
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, PERMANENT_FIELD, RequestCode
from dledger_py.remoting.wire.frame import Framer, encode_response

SENDER = SimpleNamespace(deadline=float("inf"), signed=lambda fields, body: fields)


async def start_member(nursery, answers, asked):
    """Start a fake member that sends the given responses and then stops responding."""

    async def serve(stream):
        framer = Framer()
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                for frame in framer.feed(data):
                    asked.set()
                    if answers:
                        await stream.send_all(encode_response(frame, **answers.pop(0)))

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    await nursery.start(trio.serve_listeners, serve, listeners)
    return BrokerGroup("a", {0: f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"})


def brokers_of(nursery, groups):
    name_servers = SimpleNamespace(groups=groups, refresh=trio.lowlevel.checkpoint)
    pools = [[Connections(nursery, None, None) for _ in range(2)] for _ in range(3)]
    return Brokers(name_servers, *(FairConnections(*pair, ReachedLimits()) for pair in pools))


async def test_only_errors_caused_by_a_leader_change_are_retried(nursery):
    answers = [
        {"code": 14},
        {"code": 1, "remark": OUTCOME_UNKNOWN},
        {"code": 14, "remark": "disk full", "fields": {PERMANENT_FIELD: "true"}},
        {"code": 1, "remark": "wrong"},
    ]
    brokers = brokers_of(nursery, {"a": await start_member(nursery, answers, trio.Event())})
    for remark in ("disk full", "wrong"):
        with pytest.raises(ProxyError, match=remark):
            await brokers.call(SENDER, "a", GetGroup(group="g"))


async def test_long_poll_moves_away_from_a_silent_deposed_leader(nursery, monkeypatch):
    for name in ("REFRESH_INTERVAL_S", "PROBE_TIMEOUT_S"):
        monkeypatch.setattr(f"dledger_py.proxy.brokers.{name}", 0.01)
    asked = trio.Event()
    groups = {"a": await start_member(nursery, [], asked)}
    brokers = brokers_of(nursery, groups)

    async def elect():
        await asked.wait()
        groups["a"] = await start_member(nursery, [{"code": 0, "body": b"new"}], asked)

    nursery.start_soon(brokers.run)
    nursery.start_soon(elect)
    with trio.fail_after(20):
        with pytest.raises(Transient, match="is not responding"):
            await brokers.attempt(SENDER, "a", GetGroup(group="g"), wait_s=60)
        assert b"new" == (await brokers.attempt(SENDER, "a", GetGroup(group="g"), wait_s=60)).body


async def test_a_pop_outlasts_the_timeouts_of_other_requests(nursery, monkeypatch):
    monkeypatch.setattr("dledger_py.proxy.brokers.ATTEMPT_TIMEOUT_S", 0)
    monkeypatch.setattr("dledger_py.client.transport.connection.SILENCE_TIMEOUT_S", 0)
    asked = trio.Event()
    brokers = brokers_of(nursery, {"a": await start_member(nursery, [], asked)})
    once = SimpleNamespace(deadline=0, signed=SENDER.signed)
    async with trio.open_nursery() as popping:  # This raises an exception if the pop is abandoned.
        popping.start_soon(brokers.exchange, once, "a", RequestCode.POP_MESSAGE, {}, b"")
        await asked.wait()
        for _ in range(2):
            with pytest.raises(ProxyError):
                await brokers.call(once, "a", GetGroup(group="g"))
        popping.cancel_scope.cancel()


async def test_a_request_that_was_unsent_during_a_freeze_is_discarded(nursery):
    answers = [{"code": 0}, {"code": 0}]
    brokers = brokers_of(nursery, {"a": await start_member(nursery, answers, trio.Event())})
    nursery.start_soon(brokers.run)
    await brokers.call(SENDER, "a", GetGroup(group="g"))
    await trio.testing.wait_all_tasks_blocked()
    brokers._freezes.frozen_at_s = 0

    with pytest.raises(ProxyError, match="was frozen"):
        await brokers.attempt(SENDER, "a", GetGroup(group="g"))
    assert 1 == len(answers)
