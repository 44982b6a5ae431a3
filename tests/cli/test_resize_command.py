"""Tests that `resizeTopic` takes the way back when it is asked to stop."""

import signal

import pytest
import trio

from dledger_py.admin.queues import ordered_resize
from dledger_py.remoting.commands.resizes import Resize


@pytest.mark.parametrize("on_sigint", [signal.default_int_handler, signal.SIG_IGN])
def test_sigterm_restores_the_old_queue_list(dledger, monkeypatch, on_sigint):
    async def survey(admin, topic):
        return ordered_resize.Survey(admin, topic, {}, {}, {})

    async def plan(found, **_):
        return Resize(before="a:1", after="a:2")

    async def prepare(found, resize):
        pass

    async def run(resizer):
        if not resizer.reason_to_abort:
            signal.raise_signal(signal.SIGTERM)
            await trio.lowlevel.checkpoint()
        return "a:1" if resizer.reason_to_abort else "a:2"

    for function in (survey, plan, prepare):
        monkeypatch.setattr(ordered_resize, function.__name__, function)
    monkeypatch.setattr(ordered_resize.Resizer, "run", run)
    handlers = {signal.SIGINT: on_sigint, signal.SIGTERM: signal.SIG_IGN}
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        result = dledger("admin", "resizeTopic", "-n", "127.0.0.1:1", "-t", "T", "-w", "2")
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)

    assert 130 == result.code
    assert "it was interrupted; T is open with a:1" in result.err
