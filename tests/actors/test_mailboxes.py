"""Tests for the guarantees that mailboxes give to an actor and its callers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing
from attrs import define, field, frozen

from dledger_py.actors import ActorDown, Call, Child, Inbox, Restart, Supervisor


@define(eq=False)
class Double(Call[int]):
    number: int


@define(eq=False)
class Record(Call[None]):
    text: str


@frozen
class Note:
    text: str


@define
class Doubler:
    """An actor that replies to calls, records notes, and crashes on a negative number."""

    notes: list[str]
    gate: trio.Event = field(factory=trio.Event)

    async def run(self, inbox: Inbox[Double | Note | Record]) -> None:
        async for message in inbox:
            match message:
                case Double(number=number) if number < 0:
                    raise ValueError("negative")
                case Double(number=0):
                    await self.gate.wait()
                case Double(number=number):
                    message.reply(2 * number)
                case Note(text=text):
                    self.notes.append(text)
                case Record(text=text):
                    self.notes.append(text)
                    message.reply(None)


@asynccontextmanager
async def running(*children: Child[Any], max_restarts: int = 3) -> AsyncIterator[Supervisor]:
    tree = Supervisor("test", children, max_restarts=max_restarts)
    async with trio.open_nursery() as nursery:
        await nursery.start(tree.serve)
        yield tree
        nursery.cancel_scope.cancel()


def doubler(**options: Any) -> tuple[Child[Double | Note | Record], list[str]]:
    notes: list[str] = []
    return Child("doubler", lambda: Doubler(notes), **options), notes


async def test_ask_returns_the_reply() -> None:
    child, _ = doubler()
    async with running(child):
        answer = await child.ref.ask(Double(21))

    assert 42 == answer


async def test_crash_fails_the_current_call_and_all_queued_calls(autojump_clock: Any) -> None:
    child, _ = doubler()
    fates: dict[int, bool] = {}

    async def ask(number: int) -> None:
        try:
            await child.ref.ask(Double(number))
        except ActorDown as down:
            fates[number] = down.definite

    async with running(child):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, -1)
            await trio.testing.wait_all_tasks_blocked()
        await child.ref.ask(Double(1))  # The restarted actor is reachable through the same ref.

        child.ref.tell_nowait(Note("before"))
        in_hand, queued = Double(-2), Double(3)
        child.ref.tell_nowait(in_hand)
        child.ref.tell_nowait(queued)
        with pytest.raises(ActorDown) as definite:
            await queued._wait_completed()
        with pytest.raises(ActorDown) as indefinite:
            await in_hand._wait_completed()

    assert {-1: False} == fates
    assert definite.value.definite
    assert not indefinite.value.definite


async def test_queued_messages_are_dropped_when_the_actor_restarts(autojump_clock: Any) -> None:
    child, notes = doubler()
    async with running(child):
        child.ref.tell_nowait(Double(-1))
        child.ref.tell_nowait(Note("lost"))
        await trio.testing.wait_all_tasks_blocked()
        child.ref.tell_nowait(Note("kept"))
        await child.ref.ask(Double(1))

    assert ["kept"] == notes


async def test_messages_sent_before_startup_are_queued(autojump_clock: Any) -> None:
    child, notes = doubler()
    child.ref.tell_nowait(Note("early"))
    async with running(child):
        await child.ref.ask(Double(1))

    assert ["early"] == notes


async def test_full_mailbox_applies_backpressure(autojump_clock: Any) -> None:
    child, notes = doubler(mailbox=2)
    child.ref.tell_nowait(Note("1"))
    child.ref.tell_nowait(Note("2"))
    with pytest.raises(trio.WouldBlock):
        child.ref.tell_nowait(Note("3"))

    async with trio.open_nursery() as nursery:
        for text in ("3", "4"):
            nursery.start_soon(child.ref.ask, Record(text))
            await trio.testing.wait_all_tasks_blocked()

        assert [] == notes
        async with running(child):
            await child.ref.ask(Double(1))

    assert ["1", "2", "3", "4"] == notes


async def test_stopped_actor_drains_its_mailbox_and_rejects_new_messages(
    autojump_clock: Any,
) -> None:
    child, notes = doubler()
    async with running(child):
        for text in ("a", "b", "c"):
            child.ref.tell_nowait(Note(text))

    assert ["a", "b", "c"] == notes
    with pytest.raises(ActorDown) as down:
        await child.ref.ask(Double(1))
    assert down.value.definite


async def test_calls_without_a_reply_fail_as_indefinite_when_the_actor_exits(
    autojump_clock: Any,
) -> None:
    class Forgetful:
        async def run(self, inbox: Inbox[Double]) -> None:
            async for _ in inbox:
                return

    child = Child("forgetful", Forgetful, restart=Restart.NEVER)
    async with running(child):
        with pytest.raises(ActorDown) as down:
            await child.ref.ask(Double(1))

    assert not down.value.definite


async def test_only_the_first_reply_takes_effect(autojump_clock: Any) -> None:
    class Twice:
        async def run(self, inbox: Inbox[Double]) -> None:
            async for call in inbox:
                call.reply(1)
                call.reply(2)
                call.refuse(ValueError("too late"))

    child = Child("twice", Twice)
    async with running(child):
        assert 1 == await child.ref.ask(Double(0))


async def test_rejected_call_raises_in_the_caller(autojump_clock: Any) -> None:
    class Refusing:
        async def run(self, inbox: Inbox[Double]) -> None:
            async for call in inbox:
                call.refuse(KeyError(call.number))

    child = Child("refusing", Refusing)
    async with running(child):
        with pytest.raises(KeyError):
            await child.ref.ask(Double(7))


async def test_a_cancelled_call_stays_in_the_mailbox(autojump_clock: Any) -> None:
    taken: list[int] = []

    class Slow:
        async def run(self, inbox: Inbox[Double]) -> None:
            async for call in inbox:
                await trio.sleep(10)
                taken.append(call.number)
                call.reply(0)

    child = Child("slow", Slow, grace_s=100)
    async with running(child):
        with trio.move_on_after(1) as scope:
            await child.ref.ask(Double(5))
        assert scope.cancelled_caught

    assert [5] == taken
