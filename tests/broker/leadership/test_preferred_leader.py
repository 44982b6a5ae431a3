"""Tests of when leadership is transferred to the preferred member."""

from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from attrs import define, evolve, field

from dledger_py.actors import Child, Supervisor
from dledger_py.broker.leadership.fitness import Fitness
from dledger_py.broker.leadership.preferred_leader import (
    BACKOFF_RESET_S,
    FAILURE_PAUSE_S,
    INITIAL_PAUSE_S,
    LAG_ENTRIES_MAX,
    PAUSE_MAX_S,
    HandoverPolicy,
    Observation,
    PreferredLeader,
    can_take_over,
)
from dledger_py.ledger.errors import TransferFailed
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.ledger.machine import RoleView
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import wait_until

LEADS = Observation(leader="n1", leads=True, can_take_over=True)
FOLLOWS = Observation(leader="n0", leads=False, can_take_over=False)
NO_LEADER = Observation(leader=None, leads=False, can_take_over=False)


def waits(policy: HandoverPolicy, observation: Observation, from_s: float) -> float:
    """Return how long an observation must stay the same before leadership is transferred."""
    for tenths in range(100_000):
        if policy.update(observation, from_s + tenths / 10):
            return tenths / 10
    raise AssertionError("never")


# --- the handover policy --------------------------------------------------------------------------


def test_the_handover_delay_is_short_in_a_new_group() -> None:
    assert INITIAL_PAUSE_S == waits(HandoverPolicy("n0"), LEADS, 100)


def test_the_handover_delay_is_longer_after_the_preferred_member_lost_leadership() -> None:
    policy = HandoverPolicy("n0")
    policy.update(FOLLOWS, 0)
    policy.update(NO_LEADER, 10)

    assert FAILURE_PAUSE_S == waits(policy, LEADS, 11)


@pytest.mark.parametrize(
    "interruption",
    [
        pytest.param(evolve(LEADS, can_take_over=False), id="the preferred one is not in step"),
        pytest.param(evolve(LEADS, leads=False), id="this one is not ready"),
        pytest.param(NO_LEADER, id="no leader"),
        pytest.param(
            Observation(leader="n2", leads=False, can_take_over=False), id="a third one leads"
        ),
    ],
)
def test_the_handover_delay_restarts_after_an_interruption(interruption) -> None:
    policy = HandoverPolicy("n0")
    assert not policy.update(LEADS, 0)
    assert not policy.update(interruption, INITIAL_PAUSE_S - 0.1)

    assert INITIAL_PAUSE_S == waits(policy, LEADS, INITIAL_PAUSE_S)


def test_each_failed_handover_increases_the_delay_up_to_a_limit() -> None:
    policy = HandoverPolicy("n0")
    policy.update(FOLLOWS, 0)
    pauses = []
    now_s = 10.0
    for _ in range(6):
        pause_s = waits(policy, LEADS, now_s)
        now_s += pause_s
        pauses.append(pause_s)
        policy.failed()

    assert [FAILURE_PAUSE_S, 20, 80, 320, PAUSE_MAX_S, PAUSE_MAX_S] == pauses


def test_the_delay_grows_if_the_preferred_member_keeps_giving_up_leadership() -> None:
    """This happens when its disk is nearly full, although it looks healthy to the others."""
    policy = HandoverPolicy("n0")
    pauses = []
    now_s = 0.0
    for _ in range(5):
        policy.update(FOLLOWS, now_s)
        now_s += 1
        pause_s = waits(policy, LEADS, now_s)
        now_s += pause_s
        pauses.append(pause_s)

    assert [FAILURE_PAUSE_S, 20, 80, 320, PAUSE_MAX_S] == pauses


def test_every_member_counts_how_often_the_preferred_member_lost_leadership() -> None:
    policy = HandoverPolicy("n0")
    for start_s in (0, 10):
        policy.update(FOLLOWS, start_s)
        policy.update(Observation(leader="n2", leads=False, can_take_over=False), start_s + 5)

    assert 20 == waits(policy, LEADS, 30)


def test_an_election_won_by_the_preferred_member_is_not_counted_as_a_loss() -> None:
    policy = HandoverPolicy("n0")
    for now_s in range(10):
        policy.update(FOLLOWS, now_s)
        policy.update(NO_LEADER, now_s + 0.5)
    policy.update(FOLLOWS, 10)

    assert FAILURE_PAUSE_S == waits(policy, LEADS, 11)


@pytest.mark.parametrize(
    "led_s, pause_s", [(BACKOFF_RESET_S - 1, 80), (BACKOFF_RESET_S, FAILURE_PAUSE_S)]
)
def test_stable_leadership_resets_the_handover_delay(led_s, pause_s) -> None:
    policy = HandoverPolicy("n0", failures=2)
    policy.update(FOLLOWS, 1000)

    assert pause_s == waits(policy, LEADS, 1000 + led_s)


# --- observing the preferred member ---------------------------------------------------------------


@define
class Peer:
    peer: str = "n0"
    match: int = 1000
    ticks_since_contact: int = 5


@define
class Link:
    peer: str = "n0"
    connected: bool = True


@define
class RaftFigures:
    voters: tuple[str, ...] = ("n0", "n1", "n2")
    transferring_to: str | None = None
    commit_index: int = 1000
    peers: tuple[Peer, ...] = (Peer(peer="n2", match=0), Peer())


@define
class Figures:
    """The parts of a ledger's statistics that the policy reads."""

    raft: RaftFigures = field(factory=RaftFigures)
    links: tuple[Link, ...] = (Link(peer="n2", connected=False), Link())


def figures(*, links: Any = None, **raft: Any) -> LedgerStatistics:
    fake: Any = Figures(raft=RaftFigures(**raft))
    if links is not None:
        fake.links = links
    return fake


@pytest.mark.parametrize(
    "seen, expected",
    [
        pytest.param(figures(), True, id="all is well"),
        pytest.param(figures(voters=("n1", "n2")), False, id="it has no vote"),
        pytest.param(figures(transferring_to="n2"), False, id="another transfer is under way"),
        pytest.param(figures(peers=()), False, id="this one has just ceased to lead"),
        pytest.param(figures(peers=(Peer(ticks_since_contact=25),)), True, id="heard of lately"),
        pytest.param(figures(peers=(Peer(ticks_since_contact=26),)), False, id="silent"),
        pytest.param(
            figures(commit_index=1000 + LAG_ENTRIES_MAX), True, id="as far behind as may be"
        ),
        pytest.param(figures(commit_index=1001 + LAG_ENTRIES_MAX), False, id="too far behind"),
        pytest.param(figures(links=(Link(connected=False),)), False, id="not connected"),
        pytest.param(figures(links=(Link(peer="n2"),)), False, id="only another is connected"),
    ],
)
def test_readiness_to_take_over_is_derived_from_ledger_statistics(seen, expected) -> None:
    assert expected == can_take_over(seen, "n0", silence_ticks_max=25)


# --- the actor -----------------------------------------------------------------------------------


@define(eq=False)
class Member:
    """Member n1, which leads a group that prefers n0. `outcomes` scripts the transfers."""

    outcomes: list[Exception | None]
    transfers: list[tuple[str, float]] = field(factory=list)
    view: RoleView = RoleView(role="leader", term=2, leader="n1", ready=True)
    wrong_clocks: set[str] = field(factory=set)
    actor: PreferredLeader = field(init=False)

    def __attrs_post_init__(self) -> None:
        broker = SimpleNamespace(
            config=SimpleNamespace(broker_name="broker-a", node="n1", preferred_leader="n0"),
            view=lambda: self.view,
            fitness=Fitness(),
            leadership=SimpleNamespace(hand_over=self._transfer),
            disk=SimpleNamespace(
                low_on_space=False, has_room=lambda _node: True, wait_short=trio.sleep_forever
            ),
            ledger=SimpleNamespace(
                config=SimpleNamespace(election_timeout_ms=500, tick_ms=10),
                statistics=figures,
                members=SimpleNamespace(
                    voters=("n0", "n1"),
                    own_site="main",
                    site_of=lambda _node: "main",
                    details={},
                    moves={},
                ),
            ),
        )
        self.actor = PreferredLeader(
            broker,
            SimpleNamespace(current=SimpleNamespace(is_wrong=self.wrong_clocks.__contains__)),
        )

    async def _transfer(self, to: str, prepare_s: float) -> None:
        self.transfers.append((to, trio.current_time()))
        outcome = self.outcomes.pop(0)
        if outcome is not None:
            raise outcome
        self.become("n0")

    def become(self, leader: str) -> None:
        role = "leader" if leader == "n1" else "follower"
        self.view = RoleView(
            role=role, term=self.view.term + 1, leader=leader, ready=leader == "n1"
        )
        self.actor.group_changed()

    async def lives(self, seconds: float) -> None:
        supervisor = Supervisor("test", (Child("preferred leader", lambda: self.actor),))
        with trio.move_on_after(seconds):
            await supervisor.serve()


async def test_leadership_is_handed_over_only_once(autojump_clock) -> None:
    member = Member([None])
    start_s = trio.current_time()
    await member.lives(3600)

    ((to, at_s),) = member.transfers
    assert "n0" == to
    assert INITIAL_PAUSE_S <= at_s - start_s <= INITIAL_PAUSE_S + 1


async def test_a_member_with_a_wrong_clock_is_not_given_leadership(autojump_clock) -> None:
    member = Member([None], wrong_clocks={"n0"})
    await member.lives(60)

    assert [] == member.transfers


async def test_handovers_to_a_member_that_does_not_take_over_back_off(
    autojump_clock,
) -> None:
    member = Member([TransferFailed("n0 did not take over in time")] * 100)
    await member.lives(3600)
    times = [at_s for _, at_s in member.transfers]
    pauses = [deferred - sooner for sooner, deferred in pairwise(times)]
    expected = [FAILURE_PAUSE_S, 20, 80, 320, *[PAUSE_MAX_S] * 5]

    assert len(expected) == len(pauses)
    assert all(wanted <= got <= wanted + 1 for wanted, got in zip(expected, pauses, strict=True))


async def test_leadership_lost_between_two_checks_is_counted(autojump_clock) -> None:
    member = Member([None, None, None])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(member.lives, 60)
        await trio.sleep(INITIAL_PAUSE_S + 0.6)
        member.become("n1")  # n0 was briefly the leader.
        await trio.sleep(FAILURE_PAUSE_S + 1.1)
        member.become("n0")  # An operator, for example, does this between two checks.
        member.become("n1")

    first, second, third = (at_s for _, at_s in member.transfers)
    assert FAILURE_PAUSE_S <= second - first <= FAILURE_PAUSE_S + 2
    assert 20 <= third - second <= 28


async def test_a_change_of_preference_resets_the_back_off(autojump_clock) -> None:
    member = Member([None])
    config = member.actor.broker.config
    config.preferred_leader = "n2"
    member.become("n2")
    member.become("n1")
    config.preferred_leader = "n0"
    start_s = trio.current_time()
    await member.lives(FAILURE_PAUSE_S)

    assert [("n0", pytest.approx(start_s + INITIAL_PAUSE_S, abs=0.6))] == member.transfers


# --- a real group --------------------------------------------------------------------------------


async def test_the_preferred_member_eventually_becomes_the_leader(tmp_path) -> None:
    async with brokers(tmp_path, 3, preferred_leader="n2") as group:
        await group.start()
        await group.wait_until(lambda: group.members["n2"].leads)

        assert "n2" == (await group.wait_leader()).node


async def test_leadership_returns_to_the_preferred_member_after_an_outage(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("dledger_py.broker.leadership.preferred_leader.FAILURE_PAUSE_S", 0.5)
    async with brokers(tmp_path, 3, preferred_leader="n1") as group:
        await group.start()
        await group.wait_until(lambda: group.members["n1"].leads)
        await group.stop("n1")
        other = await group.wait_leader()
        await group.start("n1")
        await group.wait_until(lambda: group.members["n1"].leads)
        failures = other.broker.parts.preferred_leader.current.policy.failures

    assert "n1" != other.node
    assert failures >= 1


@pytest.mark.usefixtures("instant_syncs")
async def test_a_preferred_member_that_may_not_lead_does_not_stop_the_others(tmp_path) -> None:
    async with brokers(tmp_path, 3, preferred_leader="n1") as group:
        group.ledger_settings["election_timeout_ms"] = 400
        await group.start("n0", "n2")
        leader = await group.wait_leader()
        await group.start("n1")
        group.members["n1"].broker.context.ledger.set_electable(False)
        policy = leader.broker.parts.preferred_leader.current.policy
        await wait_until(lambda: policy.failures)
        async with dial(leader) as client:
            stored = await send(client, "orders")
        still = leader.leads

    assert 0 == stored.code
    assert still
