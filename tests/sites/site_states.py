"""Brings two sites into the states that several tests start from."""

import trio

from dledger_py.ledger.repair.fetch_client import FetchConnection


async def lose_main(sites, *, running=()):
    """Store one message at both sites and two only at `main` and on `running`, and stop those."""
    stopped = [name for name in sites.west if name not in running]
    await sites.send(b"shared")
    await sites.wait_replicated()
    await sites.stop(*stopped)
    await sites.send(b"lost 1", b"lost 2")
    await sites.wait_replicated()
    await sites.stop(*sites.main, *running)
    await sites.start(*stopped)
    await sites.wait_state("standby", *stopped)


async def supersede_main(sites):
    await lose_main(sites)
    await sites.promote()
    await sites.send(b"new")
    await sites.start(*sites.main)
    return await sites.wait_state("superseded", *sites.main)


async def outrun_the_standby(sites, monkeypatch):
    """Stop `n1`, and send until the leader has trimmed the next entry that `n1` needs."""
    monkeypatch.setattr("dledger_py.broker.retention.retention.LAGGING_MEMBER_BYTES_MAX", 0)
    await sites.stop("n1")
    log = sites.context("n0").ledger.log
    end = log.last_index
    while log.first_index <= end + 1:
        await sites.send(bytes(1000))
    # Until the trim is durable, Raft can still send the entries from memory. A write waits for it.
    await sites.send(b"last")


async def stall_a_copy(sites, monkeypatch):
    stalled = trio.Event()

    async def stall(*_):
        stalled.set()
        await trio.sleep_forever()

    await outrun_the_standby(sites, monkeypatch)
    monkeypatch.setattr(FetchConnection, "read_snapshot", stall)
    await sites.start("n1", retention_bytes=0)
    await stalled.wait()
