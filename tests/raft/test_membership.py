"""Tests for membership changes, following §6 of the Raft paper and chapter 4 of Ongaro's thesis."""

from collections.abc import Callable
from itertools import combinations, pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.raft.config import RaftConfig
from dledger_py.raft.log_view import LogView
from dledger_py.raft.membership import Configuration, Forbidden, decode, encode
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import (
    AddLearner,
    AppendAccepted,
    Change,
    ChangeMembers,
    ChangeRefused,
    Complete,
    Describe,
    Effect,
    Entry,
    HardState,
    Kind,
    Lost,
    MakeVoter,
    NodeId,
    Outcome,
    Persisted,
    Received,
    Remove,
    Replace,
    RequestVote,
    Reset,
    RoleName,
    Send,
    Tick,
    TimeoutNow,
    VoteGranted,
    VoteRefused,
)

NAMES = tuple(NodeId(f"n{number}") for number in range(1, 7))
N1, N2, N3, N4, N5, N6 = NAMES
THREE = Configuration(voters=(N1, N2, N3))
Build = Callable[..., Any]

CONFIGURATIONS = st.builds(
    lambda order, voters, old, learners, described, details: Configuration(
        voters=tuple(order[:voters]),
        voters_old=tuple(order[voters - 1 : voters - 1 + old]),
        learners=tuple(order[voters + old : voters + old + learners]),
        details=tuple((node, details * 3) for node in order[: min(voters, described)]),
    ),
    st.permutations([*NAMES, NodeId("größer"), NodeId("x" * 255)]),
    st.integers(1, 3),
    st.integers(0, 3),
    st.integers(0, 2),
    st.integers(0, 3),
    st.binary(max_size=10),
)


def outcomes(effects: list[Effect]) -> list[Outcome]:
    return [effect.outcome for effect in effects if isinstance(effect, Complete)]


def config_entry(index: int, term: int, configuration: Configuration) -> Entry:
    return Entry(index=index, term=term, kind=Kind.CONFIG, payload=encode(configuration))


# ---------------------------------------------------------------------------------- configurations


@given(CONFIGURATIONS)
def test_configuration_round_trips(configuration: Configuration) -> None:
    data = encode(configuration)

    assert configuration == decode(data)
    assert configuration == decode(memoryview(data))
    for length in range(len(data)):
        with pytest.raises(ValueError):
            decode(data[:length])
    with pytest.raises(ValueError, match="has 1 trailing bytes"):
        decode(data + b"\0")


def test_configuration_encoding_is_stable() -> None:
    """These bytes are stored on existing disks."""
    joint = Configuration(
        voters=(N2,), learners=(N3,), voters_old=(N1, N2), details=((N3, b"\x07\x08"),)
    )

    assert encode(joint) == (b"\x01\x01\x01\x02\x01\x02n2\x02n3\x02n1\x02n2\x02n3\x00\x02\x07\x08")
    with pytest.raises(ValueError, match="version 2"):
        decode(b"\x02" + encode(joint)[1:])


@given(CONFIGURATIONS, st.sets(st.sampled_from(NAMES)))
def test_joint_decision_needs_both_majorities_and_ignores_learners(
    configuration: Configuration, granted: set[NodeId]
) -> None:
    """See §6."""
    groups = [group for group in (configuration.voters, configuration.voters_old) if group]
    oracle = all(2 * len(granted & set(group)) > len(group) for group in groups)
    reached = {name: 7 if name in granted else 3 for name in configuration.members}

    assert oracle == configuration.is_majority(granted)
    assert (7 if oracle else 3) == configuration.agreed(reached)
    assert configuration.is_majority(granted) == configuration.is_majority(
        granted - set(configuration.learners)
    )


CHANGES = [
    AddLearner(node=N5),
    MakeVoter(node=N4),
    Remove(node=N1),
    Remove(node=N4),
    Replace(old=N2, new=N4),
    Describe(details=((N1, b"here"),)),
]


@pytest.mark.parametrize("change", CHANGES, ids=str)
def test_majorities_overlap_at_every_step_of_a_change(change: Change) -> None:
    """§6: Any majority of the old configuration overlaps any majority of the joint configuration.

    The same is true of the joint and the new configuration. Otherwise there could be two leaders.
    """
    before = Configuration(voters=(N1, N2, N3), learners=(N4,))
    middle = before.changed(change)
    steps = [before, middle, middle.final_configuration()]
    subsets = [set(group) for size in range(1, 6) for group in combinations(NAMES[:5], size)]
    for earlier, later in pairwise(steps):
        for group in subsets:
            rest = set(NAMES) - group
            assert not (earlier.is_majority(group) and later.is_majority(rest))
    assert not middle.final_configuration().is_joint
    assert middle.is_joint == (middle.voters != before.voters)


@pytest.mark.parametrize(
    "change,reason",
    [
        (AddLearner(node=N1), "n1 is already a member"),
        (AddLearner(node=N4), "n4 is already a member"),
        (AddLearner(node=NodeId("")), "invalid member name ''"),
        (MakeVoter(node=N1), "n1 is not a learner"),
        (Remove(node=N6), "n6 is not a member"),
        (Replace(old=N4, new=N4), "n4 is not a voter"),
        (Replace(old=N1, new=N5), "n5 is not a learner"),
        (Describe(details=((N5, b"far"),)), "n5.* includes a node that is not a member"),
        (AddLearner(node=N5, details=bytes(1025)), "metadata for n5 is too long"),
        (Describe(details=((N1, bytes(1025)),)), "metadata for .*n1.* is too long"),
    ],
    ids=str,
)
def test_invalid_change_is_forbidden(change: Change, reason: str) -> None:
    with pytest.raises(Forbidden, match=reason):
        Configuration(voters=(N1, N2, N3), learners=(N4,)).changed(change)


def test_details_of_a_member_are_removed_with_it() -> None:
    """In a joint configuration, the old voters must still be reachable."""
    described = THREE.changed(Describe(details=((N1, b"1"), (N2, b"2"))))
    more = described.changed(AddLearner(node=N4, details=b"4")).changed(
        Describe(details=((N2, b"b"),))
    )
    joint = more.changed(Replace(old=N1, new=N4))

    assert {N1: b"1", N2: b"2"} == dict(described.details)
    assert {N1: b"1", N2: b"b", N4: b"4"} == dict(joint.details)
    assert {N2: b"b", N4: b"4"} == dict(joint.final_configuration().details)
    assert {N1: b"1", N2: b"b"} == dict(more.changed(Remove(node=N4)).details)
    with pytest.raises(ValueError, match="duplicate name in the member metadata"):
        Configuration(voters=(N1,), details=((N1, b""), (N1, b"")))
    with pytest.raises(ValueError, match="includes a node that is not a member"):
        Configuration(voters=(N1,), details=((N2, b""),))


def test_last_voter_cannot_be_removed_and_joint_configurations_cannot_be_nested() -> None:
    with pytest.raises(Forbidden, match="last voter"):
        Configuration(voters=(N1,)).changed(Remove(node=N1))
    with pytest.raises(Forbidden, match="in progress"):
        THREE.changed(Remove(node=N1)).changed(Remove(node=N2))
    with pytest.raises(ValueError, match="duplicate name"):
        Configuration(voters=(N1, N2), learners=(N2,))
    with pytest.raises(ValueError, match="at least one voter"):
        Configuration(voters=())


# --------------------------------------------------------------------------------------- in the log


def test_latest_configuration_in_the_log_applies_until_it_is_truncated() -> None:
    """§6: The latest configuration in the log applies, whether or not it is committed."""
    log = LogView()
    log.set_initial_configuration(THREE)
    second = THREE.changed(AddLearner(node=N4))
    third = second.changed(MakeVoter(node=N4))
    log.append(Entry(index=1, term=1, kind=Kind.NOOP, payload=b""))
    log.append(config_entry(2, 1, second))
    log.append(config_entry(3, 1, third))
    seen = [(log.configuration_index, log.configuration)]
    log.truncate(3)
    seen.append((log.configuration_index, log.configuration))
    log.truncate(1)
    seen.append((log.configuration_index, log.configuration))

    assert [(3, third), (2, second), (0, THREE)] == seen


def test_configurations_before_the_latest_committed_one_are_forgotten() -> None:
    log = LogView()
    log.set_initial_configuration(THREE)
    for index in range(1, 100):
        log.append(config_entry(index, 1, THREE))
        log.forget_old_configurations(index - 2)

    assert 3 == len(log._configurations)
    log.truncate(98)
    assert 97 == log.configuration_index


def test_restarted_member_uses_the_configuration_in_the_log() -> None:
    second = Configuration(voters=(N1, N2, N3, N4))
    raft = Raft(
        config=RaftConfig(node=N1, members=(N1, N2, N3)),
        log=LogView(last_index=2, terms=[(1, 1)], configurations=[(2, second)]),
        hard_state=HardState(term=1),
        random=lambda n: 0,
    )

    assert second == raft.configuration
    assert (N2, N3, N4) == raft.peers


def test_configurations_must_be_consistent_with_the_log() -> None:
    with pytest.raises(ValueError, match=r"must increase and must not exceed 2, got \[3\]"):
        LogView(last_index=2, terms=[(1, 1)], configurations=[(3, THREE)])
    with pytest.raises(ValueError, match="must increase"):
        LogView(last_index=2, terms=[(1, 1)], configurations=[(2, THREE), (1, THREE)])


def test_settings_apply_if_the_log_has_no_configuration_entries(led: Build) -> None:
    seen = led().cores["n1"].statistics()

    assert ((N1, N2, N3), (), ()) == (seen.voters, seen.voters_old, seen.learners)


def test_only_a_joining_member_may_be_absent_from_the_initial_members() -> None:
    RaftConfig(node=N4, members=(N1, N2, N3), joining=True)
    with pytest.raises(ValueError, match="cannot join"):
        RaftConfig(node=N1, members=(N1, N2, N3), joining=True)


# -------------------------------------------------------------------------------------- the members


def test_a_member_without_a_vote_does_not_campaign(harness: Any) -> None:
    """Thesis §4.2.1: It campaigns neither after a timeout nor on request."""
    harness.play("cluster n1 n2 n3")
    harness.play("joiner n4")
    raft = harness.cores["n4"]
    effects = [effect for _ in range(50) for effect in raft.step(Tick())]
    effects += raft.step(Received(sender=N1, message=TimeoutNow(term=0)))

    assert [] == effects
    assert RoleName.FOLLOWER == raft.role.name


def test_a_learner_votes_when_asked(harness: Any) -> None:
    """Thesis §4.1: In the candidate's log, this member may be a voter whose vote is needed."""
    harness.play("cluster n1 n2 n3")
    harness.play("joiner n4")
    raft = harness.cores["n4"]
    raft.step(Received(sender=N5, message=RequestVote(term=3, last_index=1, last_term=1)))

    assert N5 == raft.vote


def test_responses_from_non_members_are_ignored(led: Build) -> None:
    """Thesis §4.2.3: A removed member may be in any term, and must not end the current term."""
    raft = led().cores["n1"]
    for message in (VoteRefused(term=9), AppendAccepted(term=1, match=1, round=99)):
        assert [] == raft.step(Received(sender=N6, message=message))
    raft.step(Received(sender=N6, message=RequestVote(term=9, last_index=9, last_term=9)))

    assert (1, RoleName.LEADER) == (raft.term, raft.role.name)


def test_votes_of_non_members_and_learners_do_not_count() -> None:
    """Thesis §4.2.1: Their votes are not even requested."""
    raft = Raft(
        config=RaftConfig(node=N1, members=(N1, N2, N3)),
        log=LogView(
            last_index=1,
            terms=[(1, 1)],
            configurations=[(1, Configuration(voters=(N1, N2, N3), learners=(N4,)))],
        ),
        hard_state=HardState(term=1),
        random=lambda n: 0,
    )
    raft.campaign()
    effects = raft.step(Persisted(write=1))
    for sender in (N4, N5, N6):
        effects += raft.step(Received(sender=sender, message=VoteGranted(term=2)))
    before = raft.role.name
    raft.step(Received(sender=N2, message=VoteGranted(term=2)))

    assert [N2, N3] == [effect.to for effect in effects if isinstance(effect, Send)]
    assert (RoleName.CANDIDATE, RoleName.LEADER) == (before, raft.role.name)


def test_a_learner_becomes_a_voter_only_once_it_has_caught_up(led: Build) -> None:
    """Thesis §4.2.1: Otherwise commits would have to wait for it."""
    harness = led()
    raft = harness.cores["n1"]
    added = harness.step("n1", ChangeMembers(ticket=1, change=AddLearner(node=N4)))
    harness.drop("n4")
    harness.run_until_idle()
    early = harness.step("n1", ChangeMembers(ticket=2, change=MakeVoter(node=N4)))
    harness.play("joiner n4")
    for _ in range(3):
        harness.play("tick n1 2")
        harness.run_until_idle()
    late = harness.step("n1", ChangeMembers(ticket=3, change=MakeVoter(node=N4)))
    harness.run_until_idle()

    assert [] == outcomes(added)
    assert [ChangeRefused(reason="n4 has not caught up with the leader yet")] == outcomes(early)
    assert [] == outcomes(late)
    assert "n1@1 complete 3 MembersChanged(index=4)" in harness.lines
    assert Configuration(voters=(N1, N2, N3, N4)) == raft.configuration


def test_outcome_of_a_change_is_unknown_if_the_leader_loses_leadership(led: Build) -> None:
    raft = led().cores["n1"]
    raft.step(ChangeMembers(ticket=1, change=Remove(node=N3)))
    effects = raft.step(Received(sender=N2, message=VoteRefused(term=9)))

    assert [Lost(index=2, term=1)] == outcomes(effects)


def test_a_leader_that_resets_itself_becomes_a_learner(led: Build) -> None:
    harness = led()
    harness.step("n1", ChangeMembers(ticket=1, change=Reset(node=N1, details=b"new")))
    assert (N1, N2, N3) == harness.cores["n1"].configuration.voters_old
    harness.run_until_idle()

    expected = Configuration(voters=(N2, N3), learners=(N1,), details=((N1, b"new"),))
    assert expected == harness.leader().configuration
    assert RoleName.FOLLOWER == harness.cores["n1"].role.name


def test_the_leader_forgets_the_log_of_a_learner_that_is_reset(led: Build) -> None:
    harness = led()
    leader, matches = harness.cores["n1"].role, []
    for _ in range(2):
        harness.step("n1", ChangeMembers(ticket=1, change=Reset(node=N3, details=b"new")))
        matches.append(leader.match[N3])
        harness.run_until_idle()

    assert [1, 0] == matches
    assert harness.cores["n1"].log.last_index == leader.match[N3]


def test_the_last_voter_cannot_be_reset() -> None:
    with pytest.raises(Forbidden, match="n1: it is the last voter"):
        Configuration(voters=(N1,), learners=(N2,)).changed(Reset(node=N1, details=b""))


def test_one_voter_replaces_another_in_one_change(led: Build) -> None:
    harness = led()
    harness.play("joiner n4")
    for change in (AddLearner(node=N4), Replace(old=N1, new=N4)):
        harness.step("n1", ChangeMembers(ticket=1, change=change))
        for _ in range(3):
            harness.run_until_idle()
            harness.play("tick n1 2")
    harness.run_until_idle()

    assert harness.lines.count("n1@1 complete 1 MembersChanged(index=2)") == 1
    assert harness.lines.count("n1@1 complete 1 MembersChanged(index=4)") == 1
    assert RoleName.FOLLOWER == harness.cores["n1"].role.name
    assert Configuration(voters=(N2, N3, N4)) == harness.leader().configuration
