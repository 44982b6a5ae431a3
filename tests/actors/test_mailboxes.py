"""Tests for the guarantees that mailboxes give to an actor and its senders."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from attrs import define

from dledger_py.actors import ActorDown, Child, Supervisor


@define
class NoteTaker:
    """An actor that records its messages, and crashes on "crash"."""

    notes: list[str]

    async def run(self, inbox):
        async for note in inbox:
            if note == "crash":
                raise ValueError(note)
            self.notes.append(note)


@asynccontextmanager
async def running(child):
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("test", [child]).serve)
        yield
        nursery.cancel_scope.cancel()


def note_taker(**options):
    notes = []
    return Child("notes", lambda: NoteTaker(notes), **options), notes


async def test_queued_messages_are_dropped_when_the_actor_restarts():
    child, notes = note_taker()
    async with running(child):
        child.ref.tell_nowait("crash")
        child.ref.tell_nowait("lost")
        await trio.testing.wait_all_tasks_blocked()
        child.ref.tell_nowait("kept")

    assert ["kept"] == notes


async def test_messages_sent_before_startup_are_queued_until_the_mailbox_is_full():
    child, notes = note_taker(mailbox=2)
    child.ref.tell_nowait("1")
    child.ref.tell_nowait("2")
    with pytest.raises(trio.WouldBlock):
        child.ref.tell_nowait("3")

    async with running(child):
        await trio.testing.wait_all_tasks_blocked()
        child.ref.tell_nowait("4")

    assert ["1", "2", "4"] == notes


async def test_stopped_actor_drains_its_mailbox_and_rejects_new_messages():
    child, notes = note_taker()
    async with running(child):
        for note in "abc":
            child.ref.tell_nowait(note)

    assert ["a", "b", "c"] == notes
    with pytest.raises(ActorDown):
        child.ref.tell_nowait("d")
