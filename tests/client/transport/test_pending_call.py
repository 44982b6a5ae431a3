"""Tests of a pending request under both event loops."""

import anyio
import pytest

from dledger_py.client.transport import pending_call
from dledger_py.remoting.wire.frame import Frame
from tests.client.fake_servers import on_both_loops


@on_both_loops
async def test_a_response_wakes_the_waiting_task() -> None:
    backend = pending_call.running_backend()
    kind, now = backend.Call, backend.clock()
    call = kind(now(), now() + 1)
    got: list[Frame] = []

    async def wait() -> None:
        got.append(await call.wait())

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(wait)
        await anyio.wait_all_tasks_blocked()
        call.set_response(Frame(opaque=7))

    assert [frame.opaque for frame in got] == [7]


@on_both_loops
async def test_a_failure_is_raised_in_the_waiting_task() -> None:
    backend = pending_call.running_backend()
    kind, now = backend.Call, backend.clock()
    call = kind(now(), now() + 1)

    async def wait() -> None:
        with pytest.raises(LookupError, match="gone"):
            await call.wait()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(wait)
        await anyio.wait_all_tasks_blocked()
        call.fail(LookupError("gone"))


@on_both_loops
async def test_the_result_of_a_cancelled_call_is_dropped() -> None:
    backend = pending_call.running_backend()
    kind, now = backend.Call, backend.clock()
    ended: list[str] = []

    async def wait(call: pending_call.PendingCall) -> None:
        try:
            await call.wait()
        except anyio.get_cancelled_exc_class():
            ended.append("cancelled")
            raise

    async with anyio.create_task_group() as tasks:
        answered, failed = kind(now(), now() + 1), kind(now(), now() + 1)
        tasks.start_soon(wait, answered)
        tasks.start_soon(wait, failed)
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
        answered.set_response(Frame())
        failed.fail(LookupError("gone"))

    assert ended == ["cancelled"] * 2


@on_both_loops
async def test_calls_use_the_event_loop_clock() -> None:
    now = pending_call.running_backend().clock()

    before, between, after = now(), anyio.current_time(), now()

    assert before <= between <= after
