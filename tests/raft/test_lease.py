"""Tests for leases: when a leader may serve reads immediately, and what followers must promise."""

from collections.abc import Callable
from typing import Any

import pytest

from dledger_py.raft.config import RaftConfig
from dledger_py.raft.lease import holds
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
    Receiving,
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
    """Return a harness in which n1 is the leader, with a lease that lasts 8 of 20 ticks."""
    return led(election_timeout_ticks="20", lease_ticks="8")


@pytest.fixture
def led(led: Build) -> Build:
    """Extend `led` to skip the first ticks, during which no member may campaign."""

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


def reads_immediately(harness: Any) -> bool:
    harness.lines.clear()
    harness.read("n1")
    return any("ReadReady" in line for line in harness.lines)


def test_recent_responses_from_a_majority_allow_immediate_reads(leased: Any) -> None:
    leased.tick("n1", "2")
    leased.run_until_idle()

    assert reads_immediately(leased)
    assert [] == leased.wires, "no round was needed"


def test_lease_expires_after_its_ticks(leased: Any) -> None:
    while not leased.wires:
        leased.tick("n1")
    leased.run_until_idle()
    leased.tick("n1", "7")

    assert reads_immediately(leased)
    leased.tick("n1")
    assert not reads_immediately(leased)


def test_lease_starts_when_the_round_is_sent_not_when_it_is_acknowledged(leased: Any) -> None:
    while not leased.wires:
        leased.tick("n1")
    leased.deliver()
    leased.wires, late = [], leased.wires
    leased.tick("n1", "5")
    leased.wires = late
    leased.deliver()
    leased.tick("n1", "2")

    assert reads_immediately(leased)
    leased.tick("n1")
    assert not reads_immediately(leased)


def test_without_leases_every_read_needs_a_round(led: Build) -> None:
    harness = led(election_timeout_ticks="20")
    harness.tick("n1", "2")
    harness.run_until_idle()

    assert not reads_immediately(harness)


def test_clock_stall_ends_the_lease_and_old_responses_do_not_renew_it(
    leased: Any,
) -> None:
    leased.tick("n1", "2")
    leased.run_until_idle()
    leased.tick("n1", "2")
    leased.deliver("n2", "n3")
    leased.stall("n1")

    assert not reads_immediately(leased)
    leased.deliver("n1")
    assert not reads_immediately(leased)
    leased.tick("n1", "2")
    leased.run_until_idle()
    assert reads_immediately(leased)


def test_a_leader_that_sent_timeout_now_has_no_lease_for_the_rest_of_the_term(leased: Any) -> None:
    """This applies even if the transfer fails, because the message may arrive late."""
    leased.tick("n1", "2")
    leased.run_until_idle()
    leased.cut("n2")
    leased.transfer("n1", "n2")
    assert not reads_immediately(leased)

    for _ in range(12):
        leased.tick("n1", "2")
        leased.run_until_idle()
    assert leased.cores["n1"].transfer is None
    assert not reads_immediately(leased)


def test_no_lease_before_an_entry_of_the_current_term_is_committed(leased: Any) -> None:
    leased.tick("n1", "2")
    leased.run_until_idle()
    raft = leased.cores["n1"]
    leader = raft.role
    assert type(leader) is Leader
    leader.start_index = raft.commit + 1

    assert not reads_immediately(leased)


def follower(**settings: int) -> Raft:
    config = RaftConfig(
        node=N1,
        members=(N1, N2, N3),
        election_timeout_ticks=20,
        heartbeat_ticks=2,
        **({"lease_ticks": 8} | settings),
    )
    return Raft(config=config, log=LogView(), hard_state=HardState(term=1), random=lambda n: 0)


def sent_types(raft: Raft, event: Any) -> list[Any]:
    effects = raft.step(event)
    if raft._writes:
        effects += raft.step(Persisted(write=raft._writes.issued))
    return [type(effect.message) for effect in effects if isinstance(effect, Send)]


def after_the_start(raft: Raft) -> Raft:
    """Advance past the startup period in which a member may not vote, ending with a message from
    n2.
    """
    for _ in range(21):
        raft.step(Tick())
        raft.step(Received(sender=N2, message=HEARTBEAT))
    return raft


PRE_VOTE = PreVote(term=1, last_index=9, last_term=1)


def test_a_member_sticks_to_its_leader_after_a_broken_connection() -> None:
    raft = after_the_start(follower())
    raft.step(PeerUnreachable(peer=N2))

    assert [] == sent_types(
        raft, Received(sender=N3, message=RequestVote(term=2, last_index=9, last_term=1))
    )
    assert PreVoteGranted not in sent_types(raft, Received(sender=N3, message=PRE_VOTE))
    for _ in range(20):
        assert PreVote not in sent_types(raft, Tick()), "nor does it stand itself"


def test_without_leases_a_broken_connection_ends_leader_stickiness() -> None:
    raft = after_the_start(follower(lease_ticks=0))
    raft.step(PeerUnreachable(peer=N2))

    assert [PreVoteGranted] == sent_types(raft, Received(sender=N3, message=PRE_VOTE))


def test_a_member_sticks_to_its_leader_when_it_hears_of_a_newer_term() -> None:
    raft = after_the_start(follower())
    raft.step(Received(sender=N3, message=VoteRefused(term=5)))
    request = RequestVote(term=5, last_index=9, last_term=1)

    assert 5 == raft.term
    assert [VoteRefused] == sent_types(raft, Received(sender=N3, message=request))


def test_leader_stickiness_ends_an_election_timeout_after_the_leader_was_heard() -> None:
    raft = after_the_start(follower())
    for _ in range(20):
        raft.step(Tick())
        assert PreVoteGranted not in sent_types(raft, Received(sender=N3, message=PRE_VOTE))
    raft.step(Tick())

    assert [PreVoteGranted] == sent_types(raft, Received(sender=N3, message=PRE_VOTE))


def test_member_does_not_vote_for_one_election_timeout_after_startup() -> None:
    """It may have made a lease promise before it stopped, and does not know to which leader."""
    raft = follower()
    for _ in range(20):
        assert PreVote not in sent_types(raft, Tick())
        assert PreVoteGranted not in sent_types(raft, Received(sender=N3, message=PRE_VOTE))
    raft.step(Tick())

    assert [PreVoteGranted] == sent_types(raft, Received(sender=N3, message=PRE_VOTE))


def test_timeout_now_ends_leader_stickiness() -> None:
    called = after_the_start(follower())
    assert RequestVoteNow in sent_types(called, Received(sender=N2, message=TimeoutNow(term=1)))

    asked = after_the_start(follower())
    request = RequestVoteNow(term=2, last_index=9, last_term=1)
    assert [VoteGranted] == sent_types(asked, Received(sender=N3, message=request))


def test_followers_vote_for_their_own_leader_in_another_term() -> None:
    """A member that requests votes has stopped being the leader."""
    raft = after_the_start(follower())
    request = RequestVote(term=2, last_index=9, last_term=1)

    assert [VoteGranted] == sent_types(raft, Received(sender=N2, message=request))


def test_leases_longer_than_leader_stickiness_are_rejected() -> None:
    for ticks in (9, -1):
        with pytest.raises(ValueError, match="must be between 0 and 8"):
            follower(lease_ticks=ticks)


def test_rounds_from_before_a_clock_stall_do_not_renew_the_lease(leased: Any) -> None:
    raft = leased.cores["n1"]
    leader = raft.role
    assert type(leader) is Leader
    assert leader.lease is not None
    oldest = leader.round
    for _ in range(10):
        leased.tick("n1")
        leased.run_until_idle()
    before = dict(leader.lease.round_sent_tick)
    answer = AppendAccepted(term=raft.term, match=0, round=oldest)
    raft.step(Received(sender=N2, message=answer))

    assert before == leader.lease.round_sent_tick
    assert len(leader.lease.rounds) <= 8


def test_a_partly_received_append_keeps_the_leader_but_not_its_lease(leased: Any) -> None:
    leader = leased.cores["n1"]
    term = leader.term
    for _ in range(30):
        for name in leased.cores:
            leased.tick(name, "2")
        leased.wires.clear()  # The heartbeats wait behind the append.
        for name in ("n2", "n3"):
            leased.step(name, Receiving(sender=N1))
        leased.run_until_idle()

    assert {(term, N1)} == {(core.term, core.leader) for core in leased.cores.values()}
    assert not holds(leader, leader.role)
