"""Leases: when a leader answers readers at once, and what others owe it for that."""

from collections.abc import Callable
from typing import Any

import pytest

from dledger_py.raft.config import RaftConfig
from dledger_py.raft.log_view import LogView
from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    AppendAccepted,
    AppendEntries,
    HardState,
    NodeId,
    PeerUnreachable,
    Persisted,
    PreVote,
    PreVoteGranted,
    Received,
    RequestVote,
    RequestVoteNow,
    Send,
    Tick,
    TimeoutNow,
    VoteGranted,
    VoteRefused,
)

N1, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")
HEARTBEAT = AppendEntries(term=1, prev_index=0, prev_term=0, entries=(), commit=0, round=1)

Build = Callable[..., Any]


@pytest.fixture
def leased(led: Build) -> Any:
    """n1 leads, and may read by lease for 8 ticks of 20."""
    return led(election_timeout_ticks="20", lease_ticks="8")


@pytest.fixture
def led(led: Build) -> Build:
    """In the first ticks no member may campaign."""

    def build(**settings: str) -> Any:
        harness = led(**settings)
        for _ in range(3):
            for name in harness.cores:
                harness.tick(name, "7")
            harness.run_until_idle()
        while "leader" != harness.cores["n1"].role.name:
            harness.tick("n1")
            harness.run_until_idle()
        harness.tick("n1", "2")
        harness.run_until_idle()
        harness.lines.clear()
        return harness

    return build


def reads_at_once(harness: Any) -> bool:
    harness.lines.clear()
    harness.read("n1")
    return any("ReadReady" in line for line in harness.lines)


def test_a_fresh_answer_of_a_majority_lets_readers_pass_at_once(leased: Any) -> None:
    leased.tick("n1", "2")
    leased.run_until_idle()

    assert reads_at_once(leased)
    assert [] == leased.wires, "no round was needed"


def test_a_lease_ends_with_its_ticks(leased: Any) -> None:
    while not leased.wires:
        leased.tick("n1")
    leased.run_until_idle()
    leased.tick("n1", "7")

    assert reads_at_once(leased)
    leased.tick("n1")
    assert not reads_at_once(leased)


def test_a_lease_begins_when_the_round_was_sent_not_when_it_was_answered(leased: Any) -> None:
    while not leased.wires:
        leased.tick("n1")
    leased.deliver()
    leased.wires, late = [], leased.wires
    leased.tick("n1", "5")
    leased.wires = late
    leased.deliver()
    leased.tick("n1", "2")

    assert reads_at_once(leased)
    leased.tick("n1")
    assert not reads_at_once(leased)


def test_without_leases_every_reader_takes_a_round(led: Build) -> None:
    harness = led(election_timeout_ticks="20")
    harness.tick("n1", "2")
    harness.run_until_idle()

    assert not reads_at_once(harness)


def test_a_clock_that_stood_still_ends_the_lease_and_old_answers_do_not_renew_it(
    leased: Any,
) -> None:
    leased.tick("n1", "2")
    leased.run_until_idle()
    leased.tick("n1", "2")
    leased.deliver("n2", "n3")
    leased.stall("n1")

    assert not reads_at_once(leased)
    leased.deliver("n1")
    assert not reads_at_once(leased)
    leased.tick("n1", "2")
    leased.run_until_idle()
    assert reads_at_once(leased)


def test_a_leader_that_sent_timeout_now_has_no_lease_for_the_rest_of_the_term(leased: Any) -> None:
    """Even when the transfer fails: the call may arrive late."""
    leased.tick("n1", "2")
    leased.run_until_idle()
    leased.cut("n2")
    leased.transfer("n1", "n2")
    assert not reads_at_once(leased)

    for _ in range(12):
        leased.tick("n1", "2")
        leased.run_until_idle()
    assert leased.cores["n1"].transfer is None
    assert not reads_at_once(leased)


def test_no_lease_before_an_entry_of_the_own_term_is_committed(leased: Any) -> None:
    leased.tick("n1", "2")
    leased.run_until_idle()
    raft = leased.cores["n1"]
    leader = raft.role
    assert type(leader) is Leader
    leader.start_index = raft.commit + 1

    assert not reads_at_once(leased)


def follower(**settings: int) -> Raft:
    config = RaftConfig(
        node=N1,
        members=(N1, N2, N3),
        election_timeout_ticks=20,
        heartbeat_ticks=2,
        **({"lease_ticks": 8} | settings),
    )
    return Raft(config=config, log=LogView(), hard=HardState(term=1), random=lambda n: 0)


def said(raft: Raft, event: Any) -> list[Any]:
    effects = raft.step(event)
    if raft._writes:
        effects += raft.step(Persisted(write=raft._writes.issued))
    return [type(effect.message) for effect in effects if isinstance(effect, Send)]


def after_the_start(raft: Raft) -> Raft:
    """Past the time for which a member that starts is bound, hearing n2 in the end."""
    for _ in range(21):
        raft.step(Tick())
        raft.step(Received(sender=N2, message=HEARTBEAT))
    return raft


PRE_VOTE = PreVote(term=1, last_index=9, last_term=1)


def test_a_member_sticks_to_its_leader_after_a_broken_connection() -> None:
    raft = after_the_start(follower())
    raft.step(PeerUnreachable(peer=N2))

    assert [] == said(
        raft, Received(sender=N3, message=RequestVote(term=2, last_index=9, last_term=1))
    )
    assert PreVoteGranted not in said(raft, Received(sender=N3, message=PRE_VOTE))
    for _ in range(20):
        assert PreVote not in said(raft, Tick()), "nor does it stand itself"


def test_without_leases_a_broken_connection_is_enough() -> None:
    raft = after_the_start(follower(lease_ticks=0))
    raft.step(PeerUnreachable(peer=N2))

    assert [PreVoteGranted] == said(raft, Received(sender=N3, message=PRE_VOTE))


def test_a_member_sticks_to_its_leader_when_it_hears_of_a_newer_term() -> None:
    raft = after_the_start(follower())
    raft.step(Received(sender=N3, message=VoteRefused(term=5)))
    request = RequestVote(term=5, last_index=9, last_term=1)

    assert 5 == raft.term
    assert [VoteRefused] == said(raft, Received(sender=N3, message=request))


def test_leader_stickiness_ends_an_election_timeout_after_the_leader_was_heard() -> None:
    raft = after_the_start(follower())
    for _ in range(20):
        raft.step(Tick())
        assert PreVoteGranted not in said(raft, Received(sender=N3, message=PRE_VOTE))
    raft.step(Tick())

    assert [PreVoteGranted] == said(raft, Received(sender=N3, message=PRE_VOTE))


def test_a_member_that_starts_votes_for_no_member_for_an_election_timeout() -> None:
    """It may have bound itself before it stopped, and does not know to whom."""
    raft = follower()
    for _ in range(20):
        assert PreVote not in said(raft, Tick())
        assert PreVoteGranted not in said(raft, Received(sender=N3, message=PRE_VOTE))
    raft.step(Tick())

    assert [PreVoteGranted] == said(raft, Received(sender=N3, message=PRE_VOTE))


def test_timeout_now_ends_the_stickiness_of_its_followers() -> None:
    called = after_the_start(follower())
    assert RequestVoteNow in said(called, Received(sender=N2, message=TimeoutNow(term=1)))

    asked = after_the_start(follower())
    request = RequestVoteNow(term=2, last_index=9, last_term=1)
    assert [VoteGranted] == said(asked, Received(sender=N3, message=request))


def test_followers_vote_for_their_own_leader_in_another_term() -> None:
    """It does not lead any more, or it would not ask."""
    raft = after_the_start(follower())
    request = RequestVote(term=2, last_index=9, last_term=1)

    assert [VoteGranted] == said(raft, Received(sender=N2, message=request))


def test_leases_longer_than_leader_stickiness_are_refused() -> None:
    for ticks in (9, -1):
        with pytest.raises(ValueError, match="must be between 0 and 8"):
            follower(lease_ticks=ticks)


def test_rounds_from_before_a_clock_stall_renew_no_lease(leased: Any) -> None:
    raft = leased.cores["n1"]
    leader = raft.role
    assert type(leader) is Leader
    assert leader.lease is not None
    oldest = leader.round
    for _ in range(10):
        leased.tick("n1")
        leased.run_until_idle()
    before = dict(leader.lease.since)
    answer = AppendAccepted(term=raft.term, match=0, round=oldest)
    raft.step(Received(sender=N2, message=answer))

    assert before == leader.lease.since
    assert len(leader.lease.rounds) <= 8
