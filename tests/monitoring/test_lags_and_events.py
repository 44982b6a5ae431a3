"""Tests for a member's lags, totals and events, with a clock and ledger that the test controls."""

import pytest
from attrs import evolve

from dledger_py.admin.broker_groups.members import merged_events
from dledger_py.broker.clock.saved_time import SavedTime
from dledger_py.broker.monitoring.events import EVENTS_PER_KEY_MAX, Events
from dledger_py.broker.monitoring.group_events import GroupEvents
from dledger_py.broker.monitoring.lag import EVENTS_MAX, OTHER, LagSurvey
from dledger_py.broker.monitoring.name_metrics import version_text
from dledger_py.broker.settings.config import BrokerMetricsSettings
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import LeaseRequest
from dledger_py.broker.state.queues import QueueRange
from dledger_py.broker.statistics.rates import Rates
from dledger_py.ledger.machine import RoleView
from dledger_py.remoting.commands.heartbeats import MessageModel
from tests.broker.harness import BrokerHarness

TOPIC = "BenchmarkTest"  # Every broker has this topic.


@pytest.fixture
def member(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.machine.queues.restore(TOPIC, 0, QueueRange(next_offset=100))
    return harness


@pytest.fixture
def events(member) -> Events:
    return Events(member.context)


@pytest.fixture
def survey_after(member, events):
    survey = LagSurvey(member.context, events)

    async def after(seconds: int) -> dict[str, tuple[int, int, bool]]:
        member.ticks_ms += seconds * 1000
        await survey.refresh()
        lags = (lag for lag in survey.lags if lag.topic in (TOPIC, OTHER))
        return {lag.group: (lag.ready, lag.in_flight, lag.stuck) for lag in lags}

    return after


def add_reader(member: BrokerHarness, group: str, offset: int) -> None:
    member.machine.groups.put([GroupConfig(name=group)], member.now_ms)
    member.machine.offsets.put(group, TOPIC, 0, offset)


def event_lines(events: Events) -> list[str]:
    return [f"{event.key} {event.subject}" for event in events.all()]


async def test_lag_consists_of_ready_and_in_flight_messages(member, survey_after) -> None:
    member.beat("pulls", TOPIC)
    member.beat("broadcasts", TOPIC, model=MessageModel.BROADCASTING)
    member.machine.offsets.put("pulls", TOPIC, 0, 10)
    member.context.client_table.pulled("pulls", TOPIC, 0, 30)
    add_reader(member, "pops", 0)
    lease_request = LeaseRequest(
        topic=TOPIC, queue_id=0, first_offset=0, next_offset=8, runs=((0, 5),)
    )
    member.machine.pops.pop(
        ("pops", TOPIC, 0), lease_request, member.machine, stamped_ms=1, invisible_ms=1000
    )

    assert {"pulls": (70, 20, False), "pops": (92, 5, False)} == await survey_after(1)
    member.leadership.leads = False
    assert {} == await survey_after(1)


async def test_a_group_is_stuck_only_while_it_lags_without_progress(
    member, events, survey_after
) -> None:
    offsets = member.machine.offsets
    for group, offset in (("stopped", 5), ("slow", 5), ("idle", 100)):
        add_reader(member, group, offset)
    await survey_after(0)
    await survey_after(299)
    assert [] == event_lines(events)

    offsets.put("slow", TOPIC, 0, 6)
    await survey_after(1)
    assert (95, 0, True) == (await survey_after(1))["stopped"]
    offsets.put("stopped", TOPIC, 0, 6)
    await survey_after(1)

    assert ["consumer.stuck stopped", "consumer.resumed stopped"] == event_lines(events)


async def test_the_largest_lags_are_named_and_the_others_summed(
    member, events, survey_after
) -> None:
    member.change_settings(metrics=BrokerMetricsSettings(names_max=2))
    for number in range(30):
        add_reader(member, f"g{number}", 100 - number)

    lags = {group: ready for group, (ready, _, _) in (await survey_after(0)).items()}
    await survey_after(300)

    assert {"g29": 29, "g28": 28, OTHER: sum(range(28))} == lags
    assert EVENTS_MAX == len(event_lines(events))


def test_totals_survive_idle_meters_and_are_limited_in_number() -> None:
    rates = Rates(names_max=2)
    rates.put_by_topic.of("only looked at")
    for second in range(100):
        if second in (0, 55):
            for topic in "abcd":
                rates.stored(topic, 3, 30)
        list(rates.sample_steps(second))

    assert {"a": 6, "b": 6, None: 12} == rates.put_by_topic.totals.counts
    rates.forget_topic("a")
    assert {"b": 6, None: 12} == rates.put_by_topic.totals.counts


@pytest.mark.parametrize(
    "views, expected",
    [
        ("follower 1 -, candidate 2 -, leader 2 n0", ["leader.lost n1", "leader.elected n0"]),
        ("candidate 2 -, leader 2 n0", ["leader.handed_over n0", "leader.elected n0"]),
        ("follower 2 -, follower 2 n2", ["leader.elected n2"]),
        ("candidate 2 -, candidate 3 -, leader 3 n0", ["leader.elected n0"]),
        ("candidate 1 -, follower 1 n1", ["leader.lost n1", "member.came_back n1"]),
    ],
)
def test_leadership_transfer_is_distinguished_from_a_lost_leader(events, views, expected) -> None:
    group = GroupEvents(events)
    for role, term, leader in map(str.split, f"follower 1 n1, {views}".split(",")):
        known = leader.strip("-") or None
        group.role_changed(RoleView(role=role, term=int(term), leader=known, ready=False))

    assert ["leader.elected n1", *expected] == event_lines(events)


def test_a_member_is_reported_once_for_each_outage(events) -> None:
    group = GroupEvents(events)
    for up in (True, False, False, True, True):
        group.update_followers({"n1": True, "n2": up})

    assert ["member.went_down n2", "member.came_back n2"] == event_lines(events)


def test_an_event_is_not_dated_at_the_time_of_a_restored_log(member, events) -> None:
    clock = member.context.clock
    start_ms, clock.initialised = clock.now_ms(), False
    clock.restore(SavedTime(time_ms=start_ms - 86_400_000, uptime_ms=0))

    events.keep("leader.elected", "n0", "")

    assert events.all()[0].at_ms >= start_ms


def test_frequent_events_do_not_displace_rare_ones(events) -> None:
    events.keep("leader.elected", "n0", "")
    for number in range(EVENTS_PER_KEY_MAX + 1):
        events.keep("consumer.stuck", f"g{number}", "")

    assert ["leader.elected n0", "consumer.stuck g1"] == event_lines(events)[:2]


def test_an_election_that_two_members_saw_is_one_event(events) -> None:
    events.keep("leader.elected", "n0", "")
    (first,) = events.all()
    again = evolve(first, node="n1", at_ms=first.at_ms + 1)
    following = evolve(again, term=first.term + 1)

    assert (first, following) == merged_events([again, following, first])


def test_version_names_match_rocketmq() -> None:
    named = [version_text(version) for version in (213, 412, 479, 63, 10**9)]

    assert ["v4_0_0", "v5_0_0_snapshot", "v5_3_3", "other", "other"] == named
