"""Tests that the deduplication cache is created, loaded and cleared as leadership changes.

Some tests use a fake log, and others use real brokers.
"""

import threading
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing
from attrs import define, field

from dledger_py.actors import Child, FailStop, Supervisor, fail_stop_in
from dledger_py.broker.produce.deduplication_cache import (
    DeduplicationCache,
    Failover,
    pack_location,
)
from dledger_py.broker.produce.deduplication_loader import DeduplicationLoader
from dledger_py.broker.state.log_losses import LogLosses
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.machine import RoleView
from dledger_py.storage import Corrupt
from tests.broker.produce.resends import count_stored, send_one
from tests.broker.running_brokers import brokers, dial


def view(role: str = "leader", term: int = 3, *, ready: bool = False) -> RoleView:
    return RoleView(role=role, term=term, leader="n0", ready=ready)


@define(eq=False)
class Files:
    """The parts of a ledger's log that the loader uses."""

    first_index: int = 1
    readable_position: int = 700


@define(eq=False)
class Ledger:
    log: Files = field(factory=Files)
    applied_index: int = 7
    committed_position: int = 700


@define(eq=False)
class Threads:
    """Fake worker threads whose reads start and finish when the test decides."""

    begun: trio.Event = field(factory=trio.Event)
    may_end: trio.Event = field(factory=trio.Event)
    read: list[tuple[int, int]] = field(factory=list)
    error: Exception | None = None

    async def run_in_thread(self, load: Any, *, abandon_on_cancel: bool) -> None:
        assert abandon_on_cancel
        older, (first, last, _commands, _age_max_ms) = load.func.__self__, load.args
        self.read.append((first, last))
        self.begun.set()
        await self.may_end.wait()
        if self.error is not None:
            raise self.error
        older._add({last: pack_location(last, 1)})


@define(eq=False)
class LoaderHarness:
    loader: DeduplicationLoader
    ledger: Ledger
    threads: Threads
    on_loaded: trio.Event

    @property
    def cache(self) -> DeduplicationCache:
        return self.loader.cache

    async def next_read(self) -> None:
        await self.threads.begun.wait()
        self.threads.begun = trio.Event()


@asynccontextmanager
async def running():
    ledger, threads, on_loaded = Ledger(), Threads(), trio.Event()
    loader = DeduplicationLoader(
        cache=DeduplicationCache(10),
        age_max_ms=1000,
        ledger=ledger,
        losses=LogLosses(),
        host=threads,
        on_loaded=on_loaded.set,
    )
    supervisor = Supervisor("test", (Child("loader", lambda: loader),))
    async with trio.open_nursery() as nursery:
        await nursery.start(supervisor.serve)
        yield LoaderHarness(loader, ledger, threads, on_loaded)
        nursery.cancel_scope.cancel()


async def test_the_cache_starts_with_the_term_and_is_complete_once_loaded() -> None:
    async with running() as harness:
        harness.loader.role_changed(view())
        await harness.next_read()
        assert [(1, 7)] == harness.threads.read
        assert (True, False) == (harness.cache.enabled, harness.loader.loaded)
        harness.loader.role_changed(view(ready=True))
        harness.threads.may_end.set()
        await harness.on_loaded.wait()
        assert (True, 1) == (harness.loader.loaded, len(harness.cache))
    assert [(1, 7)] == harness.threads.read, "the log is read once per term"


@pytest.mark.parametrize("cause", ["failure", "transfer", "restart"])
async def test_only_a_failed_leader_leaves_sends_that_may_be_unanswered(cause) -> None:
    async with running() as harness:
        harness.threads.may_end.set()
        if cause != "restart":
            harness.loader.role_changed(view("follower", 2))
        if cause == "transfer":
            await harness.loader.prepare()
        harness.loader.role_changed(view())
        harness.ledger.committed_position = 900
        harness.loader.role_changed(view(ready=True))
        unanswered = Failover(confirmed_position=700, end_position=900)
        assert (unanswered if cause == "failure" else None) == harness.cache.failover


async def test_the_cache_is_cleared_when_leadership_ends() -> None:
    async with running() as harness:
        harness.threads.may_end.set()
        harness.loader.role_changed(view())
        await harness.on_loaded.wait()
        harness.loader.role_changed(view("follower", 4))
        assert (False, False, 0) == (
            harness.cache.enabled,
            harness.loader.loaded,
            len(harness.cache),
        )
        harness.loader.role_changed(view("candidate", 5))
        await trio.testing.wait_all_tasks_blocked()
    assert 1 == len(harness.threads.read)


async def test_entries_loaded_for_a_past_term_are_discarded() -> None:
    async with running() as harness:
        harness.loader.role_changed(view(term=3))
        await harness.next_read()
        harness.loader.role_changed(view("follower", 4))
        harness.ledger.applied_index, harness.ledger.committed_position = 9, 900
        harness.ledger.log.readable_position = 900
        harness.loader.role_changed(view(term=5))
        assert not harness.on_loaded.is_set()
        harness.threads.may_end.set()
        await harness.on_loaded.wait()
        assert [(1, 7), (1, 9)] == harness.threads.read
        assert ((9, 1), None) == (harness.cache.find(9), harness.cache.find(7))


async def test_a_reelected_leader_reloads_the_cache() -> None:
    async with running() as harness:
        harness.threads.may_end.set()
        harness.loader.role_changed(view(term=3))
        await harness.on_loaded.wait()
        await harness.next_read()
        harness.loader.role_changed(view(term=5))
        assert (False, 0) == (harness.loader.loaded, len(harness.cache))
        await harness.next_read()
        await trio.testing.wait_all_tasks_blocked()
        assert harness.loader.loaded


async def test_loading_waits_until_applied_entries_are_written_to_disk(autojump_clock) -> None:
    async with running() as harness:
        harness.threads.may_end.set()
        harness.ledger.log.readable_position = 699
        harness.loader.role_changed(view())
        await trio.sleep(1)  # The clock is virtual.
        assert not harness.threads.read
        harness.ledger.log.readable_position = 700
        await harness.on_loaded.wait()
    assert [(1, 7)] == harness.threads.read


async def test_old_messages_are_no_longer_found(autojump_clock) -> None:
    async with running() as harness:  # Messages are cached for one second.
        harness.threads.may_end.set()
        await trio.sleep(5)  # The clock is virtual.
        harness.loader.role_changed(view())
        await harness.on_loaded.wait()
        await trio.sleep(0.99)
        harness.ledger.committed_position = 800
        assert 0 == harness.cache.oldest_position, (
            "messages stored before the term have an unknown age"
        )
        await trio.sleep(0.15)
        assert 700 == harness.cache.oldest_position
        await trio.sleep(0.85)
        assert 700 == harness.cache.oldest_position
        await trio.sleep(0.15)
        assert 800 == harness.cache.oldest_position

        harness.loader.role_changed(view(term=4))
        await trio.sleep(0.99)
        assert 0 == harness.cache.oldest_position


@pytest.mark.parametrize(
    ("error", "kind"), [(Corrupt("log", 0, "bits"), Reopen), (OSError("disk"), FailStop)]
)
async def test_an_unreadable_log_stops_the_member(error, kind) -> None:
    async def lead() -> None:
        async with running() as harness:
            harness.threads.error = error
            harness.threads.may_end.set()
            harness.loader.role_changed(view())
            await trio.sleep_forever()

    with pytest.raises(BaseExceptionGroup) as raised:
        await lead()
    assert type(fail_stop_in(raised.value)) is kind


async def test_a_new_leader_does_not_respond_to_clients_until_the_cache_is_loaded(
    tmp_path, monkeypatch
) -> None:
    begun, may_end = threading.Event(), threading.Event()
    load = DeduplicationCache.load

    def held_back(cache: DeduplicationCache, *arguments: Any) -> None:
        begun.set()
        assert may_end.wait(20)
        load(cache, *arguments)

    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        followers = await group.wait_followers()
        async with dial(leader) as client:
            before = await send_one(client, 1)
        monkeypatch.setattr(DeduplicationCache, "load", held_back)
        await group.stop(leader.node)
        await trio.to_thread.run_sync(begun.wait)
        async with dial(followers[0]) as client, trio.open_nursery() as nursery:
            answers: list[Any] = []

            async def send_again() -> None:
                answers.append(await send_one(client, 1, queue_id=1))

            nursery.start_soon(send_again)
            while not any(member.broker.context.ledger.view.ready for member in followers):
                await trio.lowlevel.checkpoint()
            unready = [member.leads for member in followers]
            waiting = not answers
            may_end.set()
        async with dial(followers[0]) as client:
            stored = await count_stored(client)

    assert [False, False] == unready
    assert waiting
    assert [before] == answers
    assert 1 == stored
