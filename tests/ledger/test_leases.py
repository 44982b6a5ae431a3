"""Tests for lease-based read barriers in a group of real members."""

import pytest
import trio

from dledger_py.ledger.config import LedgerConfig
from tests.ledger.conftest import TIMEOUT_S


async def passes_without_a_round(leader) -> bool:
    """Check whether a read barrier completes without a message to another member."""
    core = leader.ledger.parts.core
    before = core.role.round
    done = trio.Event()
    leader.ledger.read_barrier_nowait(lambda error: done.set())
    rounds = core.role.round - before
    await done.wait()
    return rounds == 0


async def test_leader_with_a_lease_serves_reads_without_a_heartbeat_round(open_group):
    async with open_group(3, election_timeout_ms=400, lease_reads=True) as group:
        await group.start()
        leader = await group.wait_leader()
        with trio.fail_after(TIMEOUT_S):
            while not await passes_without_a_round(leader):
                """Retry, because other tests share the machine and a stalled loop has no lease."""


async def test_missed_ticks_expire_the_lease_before_a_read_relies_on_it(open_group):
    async with open_group(3, election_timeout_ms=400, lease_reads=True) as group:
        await group.start()
        leader = await group.wait_leader()
        with trio.fail_after(TIMEOUT_S):
            while not await passes_without_a_round(leader):
                """Retry, because a stalled loop has no lease."""
            leader.ledger.parts.ticker._next_tick_at -= (
                1.0  # Pretend that a tick was due a second ago.
            )

            assert not await passes_without_a_round(leader)


async def test_without_leases_every_read_needs_a_heartbeat_round(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()

        assert not await passes_without_a_round(leader)


def test_lease_too_short_for_heartbeats_to_renew_is_rejected():
    with pytest.raises(ValueError, match=r"lease_reads requires .* at least 480, got 400"):
        LedgerConfig(
            node="n0",
            peers={"n0": "127.0.0.1:1"},
            data_dir="x",
            lease_reads=True,
            election_timeout_ms=400,
            heartbeat_ms=100,
        )
