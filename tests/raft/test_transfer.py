"""Tests for leadership transfer (Ongaro's thesis, §3.10), including bugs that others have had."""

from collections.abc import Callable
from typing import Any

from dledger_py.raft.types import (
    Complete,
    Effect,
    NodeId,
    NotLeader,
    Outcome,
    Propose,
    Received,
    RequestVote,
    RequestVoteNow,
    RoleName,
    Send,
    Tick,
    TimeoutNow,
    TransferFailed,
    TransferLeadership,
    Transferred,
    Transferring,
)

N1, N2, N3 = (NodeId(name) for name in ("n1", "n2", "n3"))
Build = Callable[..., Any]
ASK = TransferLeadership(ticket=7, to=N2)


def outcomes(effects: list[Effect]) -> list[Outcome]:
    return [effect.outcome for effect in effects if isinstance(effect, Complete)]


def test_a_transfer_repeats_timeout_now_once_per_heartbeat(led: Build) -> None:
    """The message may be lost, but it must not be resent for every acknowledgement."""
    harness = led()
    raft = harness.cores["n1"]
    sends = [e for e in raft.step(ASK) if isinstance(e, Send)]
    for _ in range(4):
        sends += [
            effect
            for effect in raft.step(Tick())
            if isinstance(effect, Send) and type(effect.message) is TimeoutNow
        ]

    assert [Send(to=N2, message=TimeoutNow(term=1))] * 3 == sends


def test_members_with_a_live_leader_vote_only_in_a_campaign_that_it_requested(
    led: Build,
) -> None:
    """See thesis §4.2.3."""
    harness = led()
    raft = harness.cores["n3"]
    raft.step(Received(sender=N2, message=RequestVote(term=2, last_index=9, last_term=9)))
    before = raft.term
    raft.step(Received(sender=N2, message=RequestVoteNow(term=2, last_index=9, last_term=9)))

    assert (1, 2, N2) == (before, raft.term, raft.vote)


def test_a_campaign_after_timeout_now_cannot_win_with_a_worse_log(led: Build) -> None:
    """§5.4.1 also applies to this campaign."""
    harness = led()
    raft = harness.cores["n3"]
    raft.step(Received(sender=N2, message=RequestVoteNow(term=2, last_index=0, last_term=0)))

    assert raft.vote is None


def test_a_late_timeout_now_does_no_harm_in_a_newer_term(led: Build) -> None:
    harness = led()
    raft = harness.cores["n2"]
    raft.step(Received(sender=N3, message=RequestVoteNow(term=5, last_index=9, last_term=9)))
    effects = raft.step(Received(sender=N1, message=TimeoutNow(term=1)))

    assert [] == effects
    assert RoleName.FOLLOWER == raft.role.name


def test_a_silent_target_does_not_block_for_longer_than_an_election_timeout(led: Build) -> None:
    """hashicorp/raft 1.6.0 could reject proposals indefinitely in this case."""
    harness = led()
    raft = harness.cores["n1"]
    harness.step("n1", ASK)
    refused = harness.step("n1", Propose(ticket=8, payload=b""))
    completed: list[Outcome] = []
    for _ in range(raft.config.election_timeout_ticks):
        assert [] == completed
        assert "n2" == raft.statistics().transferring_to
        completed += outcomes(harness.step("n1", Tick()))
        harness.drop("n2")
        harness.run_until_idle()
    accepted = harness.step("n1", Propose(ticket=9, payload=b""))

    assert [Transferring(to=N2)] == outcomes(refused)
    assert [TransferFailed(reason="n2 did not take over in time")] == completed
    assert [] == outcomes(accepted)
    assert raft.statistics().transferring_to is None


def test_transfer_fails_if_another_member_becomes_leader(led: Build) -> None:
    harness = led()
    harness.step("n1", ASK)
    harness.step("n1", Received(sender=N3, message=RequestVote(term=2, last_index=9, last_term=9)))
    harness.step(
        "n1", Received(sender=N3, message=RequestVoteNow(term=2, last_index=9, last_term=9))
    )
    harness.play("inject n1 n3 AppendEntries term=2 prev_index=1 prev_term=1 round=1")

    assert harness.cores["n1"].statistics().transferring_to is None
    assert "n1@2 complete 7 TransferFailed(reason='n3 was elected instead of n2')" in harness.lines


def test_former_leader_waits_at_most_one_election_timeout_for_the_outcome(led: Build) -> None:
    harness = led()
    raft = harness.cores["n1"]
    raft.step(ASK)
    raft.step(Received(sender=N2, message=RequestVoteNow(term=2, last_index=9, last_term=9)))
    completed: list[Outcome] = []
    for _ in range(raft.config.election_timeout_ticks):
        completed += outcomes(raft.step(Tick()))

    assert [TransferFailed(reason="n2 did not take over in time")] == completed


def test_only_a_leader_can_transfer_and_a_transfer_to_itself_completes_immediately(
    led: Build,
) -> None:
    harness = led()

    assert [NotLeader(leader=N1)] == outcomes(harness.cores["n3"].step(ASK))
    assert [Transferred(leader=N1)] == outcomes(
        harness.cores["n1"].step(TransferLeadership(ticket=1, to=N1))
    )
