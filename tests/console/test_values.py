"""Tests of how the console reads and shows sizes, times, retention and the state of disks."""

import math

import pytest

from dledger_py.admin import MemberState, retention
from dledger_py.admin.broker_groups import settings as broker_settings
from dledger_py.admin.definitions import retry_policies
from dledger_py.broker.store import disk_monitor
from dledger_py.client import connect
from dledger_py.console import storage
from dledger_py.console.cluster_status import Disk
from dledger_py.remoting.retry_policies import checked_policy
from tests.console.scenes import open_orders
from tests.console.visitor import change, confirm, preview

pytestmark = pytest.mark.usefixtures("patient_console")

MESSAGES, BYTES = "quota.messages.per.second", "quota.bytes.per.second"


async def test_typed_values_are_shown_as_they_were_understood():
    async with open_orders() as (visitor, admin):
        path = "/topic/settings"
        for fields, problem in [
            ({BYTES: "5.000"}, "'5.000' is ambiguous"),
            ({MESSAGES: "5,000"}, "write 5000 or 5"),
            ({"lite.topic.expiration": "90s"}, "not a whole number of minutes"),
            ({"lite.topic.expiration": "1y"}, "not between 0 and 30d"),
        ]:
            page = await preview(visitor, path, name="Orders", **fields)
            assert (400, True) == (page.status, problem in page.text), page.text
        fields = {BYTES: "10mb", MESSAGES: "5k", "lite.topic.expiration": "1 day 12 hours"}
        page = await preview(visitor, path, name="Orders", readQueueNums="0e0", **fields)
        assert all(f"not set to {text}." in page.text for text in ("10 MB", "5000", "1d12h"))
        await confirm(visitor, path, page)
        text = (await visitor.get("/topic?name=Orders")).text
        assert "Sending broker-a 5000 10 MB" in text
        assert "messages sent/s 5000 Quota: bytes sent/s 10 MB" in text
        limits = [(row.messages_per_second, row.bytes_per_second) for row in await admin.quotas()]
        assert [(5000, 10**7)] * len(await admin.masters(None, None)) == limits

        assert "{" not in (await visitor.get("/group?name=billing")).text
        await change(visitor, "/group/settings", name="billing", groupRetryPolicy="10 s,90 min")
        await visitor.submit("/group/attributes?group=billing", **{"lite.sub.client.quota": "2k"})
        text = (await visitor.get("/group?name=billing")).text
        assert "Retry delays 10s, 1h30m" in text
        assert "Order for gRPC consumers No" in text  # It says nothing about ordered workers.
        assert "lite.sub.client.quota 2000" in text


async def test_a_reset_uses_the_time_that_its_preview_showed():
    async with open_orders() as (visitor, _):
        path = "/group/reset?group=billing&topic=Orders&to=time&time="
        for typed in ("20261227", "1798329600", "2026-12-27T01:00%2B01:00"):
            assert "from 2026-12-27 00:00:00 UTC." in (await visitor.get(path + typed)).text
        assert "write the year first" in (await visitor.get(path + "1/2/2026")).text
        page = await visitor.get(path + "2h+ago")
        shown = page.text.partition("continues from ")[2].partition(" UTC")[0]
        done = await confirm(visitor, "/group/reset", page)
        assert f"of Orders, to {shown} UTC." in (await visitor.get(done.headers["Location"])).text


@pytest.mark.parametrize(
    ("typed", "shown", "delays_s"),
    [
        ("10s", "10s", [10, 10, 10]),
        ("1,5s, 1 min,2h", "1s500ms, 1m, 2h", [1.5, 60, 7200]),
        ("5 seconds to 30s, factor 3", "5s to 30s, factor 3", [5, 15, 30]),
        ('{"customizedRetryPolicy": {"next": [1, 2, 3000, 4000]}}', "3s, 4s", [3, 4, 4]),
        (
            '{"type": "EXPONENTIAL", "exponentialRetryPolicy": {}}',
            "5s to 2h, factor 2",
            [5, 10, 20],
        ),
        ('{"type": "EXPONENTIAL"}', "default", None),
        ("Default", "default", None),
    ],
)
def test_a_retry_policy_is_shown_as_the_delays_that_the_broker_applies(typed, shown, delays_s):
    for text in (typed, shown):
        stored = retry_policies.parse_policy(text)
        applied = checked_policy(stored)
        assert shown == retry_policies.format_policy(stored)
        assert delays_s == (applied and [applied.delay_ms(retry) / 1000 for retry in range(3)])


@pytest.mark.parametrize("typed", ["10, 20", "inf", "-5s", "5s to", "{", "1s to 2s, factor 0"])
def test_an_invalid_retry_policy_is_rejected(typed):
    with pytest.raises(ValueError, match=r"^'"):
        retry_policies.parse_policy(typed)


def test_the_advice_for_delays_without_units_does_not_turn_them_into_one_decimal_number():
    with pytest.raises(ValueError, match=r"^'10' has no unit"):
        retry_policies.parse_policy("10,60")


async def test_pages_show_sizes_disks_and_how_long_the_default_retention_is():
    async with open_orders(one_group=True) as (visitor, admin):
        async with connect(admin.name_servers, timeout_s=30) as client:
            await client.send("Orders", bytes(3 << 20), compression=None)
        assert (
            "Orders 1 1 0 3 MiB default (3d, longer if unfinished)"
            in (await visitor.get("/topics")).text
        )
        assert (
            "Retention default (3d, longer if unfinished)"
            in (await visitor.get("/topic?name=Orders")).text
        )
        assert (
            "or “default” (3d, longer if unfinished)" in (await visitor.get("/topic/create")).text
        )
        await broker_settings.update(
            admin, {"fileReservedTime": "36", "retentionBytes": "10000000000"}
        )
        await admin.wait_applied()
        page = await preview(visitor, "/topic/settings", name="Orders", retention="1w")
        assert (
            "from default (1d12h, 10 GB for all topics, longer if unfinished) to 7d." in page.text
        )
        await retention.set_rule(admin, "Orders", "30d")
        assert "3 MiB 30d" in (await visitor.get("/topics")).text
        text = (await visitor.get("/")).text
        assert "Member Used Free Log Full in broker-a n0" in text
        assert "3 MiB Measuring" in text


def test_the_default_retention_names_the_broker_groups_that_differ():
    limits = {"a": storage.describe_limits({"fileReservedTime": "0"}), "b": "3d"}
    default = storage.DefaultRetention(limits)

    assert "default (forever on a; 3d on b)" == default.explain("default")
    assert "default (3d)" == default.within(["b"]).explain("default")
    assert "default (set by the brokers)" == default.within([]).explain("default")


@pytest.mark.parametrize(
    ("samples", "growth"),
    [
        ([10**6 - 500 * step for step in range(360)], 50),
        ([10**6 - 500 * (step % 50) for step in range(360)], 0),  # Retention keeps up.
        ([10**6 + 500 * step for step in range(360)], 0),
        ([10**6 - 500 * step for step in range(11)], None),
    ],
)
def test_the_trend_of_a_disk_ignores_the_segments_that_retention_frees(samples, growth):
    assert growth == disk_monitor.growth_per_s(samples)


@pytest.mark.parametrize(
    ("growth", "full_in_s"), [("50", 18), ("0", math.inf), ("", None), (None, None)]
)
def test_a_disk_is_full_when_it_reaches_the_floor(growth, full_in_s):
    runtime = {"diskFreeBytes": "1000", "diskFloorBytes": "100"}
    if growth is not None:
        runtime["diskGrowthBytesPerSecond"] = growth
    member = MemberState(cluster="c", broker_name="a", broker_id=0, address="", runtime=runtime)

    disk = Disk.of(member)

    assert (full_in_s, growth == "") == (disk.full_in_s, disk.is_measuring)
