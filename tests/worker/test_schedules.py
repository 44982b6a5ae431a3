"""Compares cron schedules with an oracle that looks at every minute around a change of clocks."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from dledger_py.worker.periodic_schedules import parse_schedule

MINUTE = timedelta(minutes=1)

SCHEDULES = {
    "*/10 9-17 * * *": lambda time: time.minute % 10 == 0 and 9 <= time.hour <= 17,
    "*/20 * * * *": lambda time: time.minute % 20 == 0,
    "45 * * * *": lambda time: time.minute == 45,
    "*/15 0,2 * * *": lambda time: time.minute % 15 == 0 and time.hour in (0, 2),
    "*/30 * * * SUN": lambda time: time.minute % 30 == 0 and time.weekday() == 6,
    "15,45 0-3,23 * * *": lambda time: time.minute in (15, 45) and time.hour in (0, 1, 2, 3, 23),
    "0 9 * * *": lambda time: (time.hour, time.minute) == (9, 0),
}

CHANGES = {
    "Australia/Lord_Howe": ("2027-04-03T15:00", "2027-10-02T15:30"),  # By half an hour
    "Europe/Berlin": ("2027-03-28T01:00", "2027-10-31T01:00"),
    "America/Havana": ("2027-03-14T05:00", "2027-11-07T05:00"),  # At midnight
    "America/Santiago": ("2023-04-02T03:00", "2023-09-03T04:00"),  # Back into the previous day
    "Pacific/Chatham": ("2027-04-03T14:00", "2027-09-25T14:00"),  # At 02:45 and 03:45
    "Antarctica/Troll": ("2027-03-28T01:00", "2027-10-31T01:00"),  # By two hours
    "Pacific/Apia": ("2011-12-30T10:00",),  # By a whole day
}


def expected_ticks(cron, clock):
    """Yield the ticks among the minutes of *clock*, which maps them to their local times."""
    matches, is_fixed = SCHEDULES[cron], "*" not in "".join(cron.split()[:2])
    reached = min(clock.values()) - MINUTE
    for time_s, local in clock.items():
        has_reached_match = False
        while reached < local:
            reached += MINUTE
            has_reached_match |= matches(reached)
        if has_reached_match if is_fixed else matches(local):
            yield time_s


@pytest.mark.parametrize(
    ("name", "change"), [(name, change) for name in CHANGES for change in CHANGES[name]]
)
def test_the_ticks_around_a_change_of_the_clocks_match_the_local_time(name, change):
    zone, change_s = ZoneInfo(name), int(datetime.fromisoformat(change + "Z").timestamp())
    minutes = range(change_s - 6 * 3600, change_s + 12 * 3600, 60)
    clock = {s: datetime.fromtimestamp(s, zone).replace(tzinfo=None) for s in minutes}
    assert MINUTE != clock[change_s] - clock[change_s - 60]
    for cron in SCHEDULES:
        schedule, ticks = parse_schedule(cron, name, None), list(expected_ticks(cron, clock))
        for time_s in {*minutes[::25], *ticks, *(tick_s - 1 for tick_s in ticks)}:
            if later := [tick_s for tick_s in ticks if tick_s > time_s]:
                assert later[0] == schedule.tick_after(time_s), (cron, time_s)
