"""Tests for fetching from a running member over a real socket."""

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.ledger.peers.peer_frames import CHANNEL_FETCH, Hello, encode_hello
from dledger_py.ledger.repair import fetch_server
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.ledger.repair.fetch_frames import CHUNK_MAX_BYTES, decode_refusal
from dledger_py.ledger.repair.fetch_server import FetchRateLimiter
from dledger_py.raft.membership import decode
from dledger_py.runtime.host import RealHost
from tests.ledger.peer_links import directory_id_of, hello_to, open_fetch, sender_of
from tests.ledger.proposals import commands, commit_all, wait_directory_ids_recorded
from tests.ledger.snapshot_recorder import SnapshotRecorder
from tests.polling import wait_until

HOST = RealHost()


def fetch_from(member, **other):
    return open_fetch(hello_to(member, **other), [member.ledger.peer_address], HOST)


async def test_committed_log_is_served_exactly_from_any_start_position(open_group):
    async with open_group(3) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        await commit_all(leader, [b"%d" % number * 100_000 for number in range(6)])
        await group.wait_applied(6)
        follower = group.follower()
        async with fetch_from(follower) as fetch:
            description = await fetch.describe()
            got = bytearray()
            while len(got) < description.commit_position:
                got += await fetch.read_log(len(got))
            odd = await fetch.read_log(12345)
        wanted = bytes(leader.ledger.log.read_bytes(0, description.commit_position))

        assert follower.ledger.committed_position >= description.commit_position > 6 * 100_000
        assert wanted == got
        assert wanted[12345 : 12345 + CHUNK_MAX_BYTES] == odd
        assert (0, 0, 0, 0) == (
            description.start_index,
            description.start_position,
            description.start_crc,
            description.start_term,
        )
        assert ("n0", "n1", "n2") == decode(description.configuration).voters
        assert 0 == description.snapshot_index


async def test_uncommitted_entries_are_never_served(open_group):
    async with open_group(3) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        await commit_all(leader, [b"kept"])
        await group.wait_applied(1)
        for name in group.names:
            if name != leader.name:
                await group.stop(name)
        committed = leader.ledger.committed_position
        leader.ledger.propose(b"alone", lambda _: None)
        await wait_until(lambda: leader.ledger.log.durable_position != committed)
        async with fetch_from(leader) as fetch:
            description = await fetch.describe()
            with pytest.raises(FetchFailed, match="committed only up to"):
                await fetch.read_log(committed)
            last = await fetch.read_log(committed - 1)

        assert committed == description.commit_position < leader.ledger.log.end_position
        assert 1 == len(last)


async def test_newest_snapshot_is_served_in_chunks(open_group):
    async with open_group(2, machine=SnapshotRecorder) as group:
        await group.start()
        await group.wait_heard()
        await commit_all(await group.wait_leader(), commands(10))
        await group.wait_applied(10)
        await group.stop("n0")
        await group.start("n0")
        await group.wait_heard()
        async with fetch_from(group.members["n0"]) as fetch:
            description = await fetch.describe()
            whole = await fetch.read_snapshot(description.snapshot_index, 0)
            rest = await fetch.read_snapshot(description.snapshot_index, 7)
            with pytest.raises(FetchFailed, match="byte"):
                await fetch.read_snapshot(description.snapshot_index, description.snapshot_bytes)
            with pytest.raises(FetchFailed, match=r"the snapshot at index .* no longer exists"):
                await fetch.read_snapshot(description.snapshot_index + 1, 0)

    assert description.snapshot_bytes == len(whole)
    assert whole[7:] == rest
    assert b"command 9" in whole


@pytest.mark.parametrize(
    "other",
    [
        {"cluster": "c"},
        {"group": "g"},
        {"sender": "n7"},
        {"receiver": "n7"},
        {"channel": "express"},
    ],
)
async def test_unknown_peers_receive_only_the_rejection_reason(open_group, other):
    async with open_group(2) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        hello = Hello(**{**hello_values(leader), **other})
        async with open_fetch(hello, [leader.ledger.peer_address], HOST) as fetch:
            with pytest.raises(FetchFailed, match=next(iter(other.values()))):
                await fetch.describe()


def hello_values(member):
    return {
        "cluster": "dledger",
        "group": "broker-a",
        "channel": CHANNEL_FETCH,
        "sender": sender_of(member),
        "receiver": member.name,
        "incarnation": 1,
        "directory_id": directory_id_of(member, sender_of(member)),
    }


async def test_number_of_concurrent_fetchers_is_limited(open_group):
    async with open_group(2) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        async with fetch_from(leader) as first, fetch_from(leader) as second:
            await first.describe()
            await second.describe()
            async with fetch_from(leader) as third:
                with capture_logs() as logs, pytest.raises(FetchFailed, match="already fetching"):
                    await third.describe()
            assert "peer.refused" not in [line["event"] for line in logs]
            await first.describe()
            assert 2 == fetch_server.FETCHERS_MAX


async def test_invalid_frames_on_the_fetch_channel_close_only_their_connection(open_group):
    async with open_group(2) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        async with await trio.open_tcp_stream(*leader.ledger.peer_address) as stream:
            garbage = b"\0\0\0\x06\0\0\0\x02\x81\x63"
            await stream.send_all(encode_hello(hello_to(leader)) + garbage)
            last_word = b"".join([received async for received in stream])

            assert "the frame header is not valid CBOR: 8163" == decode_refusal(last_word)
        await commit_all(leader, [b"still here"])


async def test_all_fetchers_share_one_rate_limit(autojump_clock):
    pace = FetchRateLimiter(1000)
    ends = []

    async def fetch(count):
        for _ in range(count):
            await pace.wait(500)
            ends.append(trio.current_time())

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetch, 3)
        nursery.start_soon(fetch, 3)

    assert [0.0, 0.5, 1.0, 1.5, 2.0, 2.5] == pytest.approx([end - began for end in ends])


async def test_idle_fetcher_is_disconnected(open_group, monkeypatch):
    monkeypatch.setattr(fetch_server, "IDLE_TIMEOUT_S", 0.01)
    async with open_group(2) as group:
        await group.start()
        await group.wait_heard()
        leader = await group.wait_leader()
        async with await trio.open_tcp_stream(*leader.ledger.peer_address) as stream:
            await stream.send_all(encode_hello(hello_to(leader)))

            assert b"" == await stream.receive_some()


async def test_what_the_log_grows_by_is_exempt_from_the_rate_limit(open_group, monkeypatch):
    charged = []

    async def record(limiter, size_bytes):
        charged.append(size_bytes)

    monkeypatch.setattr(FetchRateLimiter, "wait", record)
    async with open_group(3) as group:
        await group.start()
        await wait_directory_ids_recorded(group, *group.names)
        leader = await group.wait_leader()
        await commit_all(leader, [bytes(100_000)])
        async with fetch_from(leader) as fetch:
            start = await fetch.describe()
            await commit_all(leader, [bytes(100_000)] * 6)
            charged.clear()
            position = 0
            while position < leader.ledger.committed_position:
                position += len(await fetch.read_log(position))

    assert start.commit_position == pytest.approx(sum(charged), abs=1000)
