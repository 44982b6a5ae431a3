"""The rule that shares a table between owners, and the reports of reached limits."""

import random
from operator import itemgetter

import pytest

from dledger_py.limits import OTHER_OWNERS, OWNERS_COUNTED_MAX, ReachedLimits, Usage, capacity
from dledger_py.monitoring.limit_reports import REPEAT_INTERVAL_S, LimitEvents

LIMIT = 1_000


def take_all(usage, *owners):
    while admitted := [owner for owner in owners if usage.has_room(LIMIT, owner)]:
        usage.add(admitted[0])
        owners = (*admitted[1:], admitted[0])


def test_an_owner_that_is_alone_gets_the_limit_and_leaves_the_reserve_to_others():
    usage = Usage()
    take_all(usage, "a")
    take_all(usage, "b")
    take_all(usage, "a")
    assert usage.by_owner == {"a": 1_000, "b": 125}


@pytest.mark.parametrize("greedy_count", [2, 5, 50])
def test_a_newcomer_has_room_however_many_owners_are_greedy(greedy_count):
    usage = Usage()
    take_all(usage, *range(greedy_count))
    take_all(usage, "newcomer")
    assert usage.by_owner["newcomer"] >= min(125, capacity(LIMIT) // (greedy_count + 1) // 2)


def test_a_table_never_exceeds_its_capacity():
    generator, usage = random.Random(1), Usage()
    for _ in range(20_000):
        owner, amount = generator.randrange(3_000), generator.randint(1, 9)
        if usage.has_room(LIMIT, owner, amount):
            usage.add(owner, amount)
    assert usage.total == sum(usage.by_owner.values()) == capacity(LIMIT)


def test_owners_beyond_the_first_hundred_share_a_count_but_get_their_own_events():
    limits = ReachedLimits()
    for number in range(OWNERS_COUNTED_MAX):
        limits.record("locks", f"group {number}")
    limits.take_recent()
    limits.record("locks", "group late")
    assert limits.counts["locks"][OTHER_OWNERS] == 1
    assert limits.take_recent() == [("locks", "group late")]


def test_an_event_is_repeated_only_after_an_interval():
    limits = ReachedLimits()
    events, counts = LimitEvents(limits), []
    for now_s in (0, 1, REPEAT_INTERVAL_S):
        limits.record("locks", "group a")
        counts.append(len(events.due(now_s)))
    assert counts == [1, 0, 1]
    assert events.due(10 * REPEAT_INTERVAL_S) == []


def test_the_sums_per_team_follow_the_owners_and_the_teams():
    usage, first_letter, last_letter = Usage(), itemgetter(0), itemgetter(-1)
    usage.add("a1", 5)
    assert usage.of_team("a", first_letter) == 5
    usage.add("a2", 4)
    usage.add("b2", 2)
    usage.add("a1", -5)
    assert (usage.of_team("a", first_letter), usage.of_team("2", last_letter)) == (4, 6)
