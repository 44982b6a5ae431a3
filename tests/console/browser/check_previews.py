"""`make suite NAME=console`: what a preview shows in Chromium is what then happens."""

from itertools import count

import pytest
from anyio.from_thread import start_blocking_portal

from dledger_py.admin import job_actions, jobs
from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from tests.admin.shop import Shop
from tests.console.browser.chromium import Tab, start_driver
from tests.console.browser.shop import console_of

NUMBERS = count()


@pytest.fixture(scope="module")
def portal():
    with start_blocking_portal("trio") as portal:
        yield portal


@pytest.fixture(scope="module")
def cluster(portal, tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("previews"), groups=1, nodes=1)
    with portal.wrap_async_context_manager(cluster.running()):
        portal.call(cluster.wait_leaders)
        yield cluster


@pytest.fixture(scope="module")
def tab(cluster):
    with console_of(cluster) as (address, _), start_driver() as driver:
        yield Tab(driver, address)


@pytest.fixture
def shop(portal, cluster):
    name = f"shop{next(NUMBERS)}"
    with portal.wrap_async_context_manager(
        connect(cluster.namesrv_address, timeout_s=30)
    ) as client:
        portal.call(lambda: client.create_topic(name, queues=1))
        yield Shop(cluster, cluster.admin(), client, name)


async def fail_three(shop, attempts):
    await shop.send("a", "b", "c")
    for attempt in range(attempts):
        for job_id in (await shop.ids("retrying")).values() if attempt else ():
            await job_actions.run_now(shop.admin, shop.name, job_id)
        await shop.fail(3)


async def receive(consumer, number):
    bodies = []
    for _ in range(number):
        (message := await anext(consumer)).ack()
        bodies.append(message.body.decode())
    return sorted(bodies)


def preview(tab, shop, target, expected):
    tab.open(f"/group/reset?group={shop.name}&topic={shop.name}", "Continue from")
    tab.click(target, "")
    tab.click("Preview", "What will happen")
    assert expected in tab.text


def test_skipping_retries_warns_that_they_are_dropped(tab, portal, shop):
    portal.call(fail_three, shop, 2)

    preview(tab, shop, "The end of each queue", "skips 3 messages")
    assert (
        "3 failed messages whose retry it drops"
        in tab.driver.find_element("css selector", "form .note.warn").text
    )
    tab.inspect("reset-drops-retries")
    tab.click("Reset offsets", "were reset")

    assert {} == portal.call(shop.counts)


def test_a_filter_limits_what_a_replay_repeats(tab, portal, shop):
    for number in range(10):
        portal.call(lambda n: shop.send(str(n), tag="paid" if n % 3 else "placed"), number)
    opened = shop.client.consumer(shop.name, {shop.name: "placed"})
    with portal.wrap_async_context_manager(opened) as consumer:
        assert [*"0369"] == portal.call(receive, consumer, 4)

        preview(tab, shop, "The oldest message", "receives 4 messages again and skips 0")
        tab.click("Reset offsets", "were reset")

        portal.call(lambda: shop.send("last", tag="placed"))
        assert [*"0369", "last"] == portal.call(receive, consumer, 5)


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_replay_runs_each_retrying_job_once(tab, portal, shop, attempts):
    portal.call(fail_three, shop, attempts)

    preview(tab, shop, "The oldest message", "receives 3 messages again and skips 0")
    assert "replaces the waiting retry of 3 failed messages" in tab.text
    tab.inspect("reset-replaces-retries")
    tab.click("Reset offsets", "were reset")

    portal.call(lambda: shop.wait_for(ready=3))
    portal.call(shop.fail, 3)
    page = portal.call(jobs.list_jobs, shop.admin, shop.name, "retrying")
    assert [*"abc"] == sorted(job.preview for job in page.jobs)


def test_deleting_what_a_broadcasting_consumer_has_read_loses_nothing(tab, portal, shop):
    portal.call(shop.send, *map(str, range(24)))
    opened = shop.client.consumer(shop.name, shop.name, broadcast=True, from_="first")
    with portal.wrap_async_context_manager(opened) as consumer:
        portal.call(receive, consumer, 24)

        tab.open(f"/topic/delete?name={shop.name}", "together with 24 messages")

        for claim in ("not consumed", "unfinished", "no consumer has read"):
            assert claim not in tab.text


def test_the_form_accepts_the_time_that_it_shows(tab, portal, shop):
    portal.call(shop.send, "a")
    portal.call(shop.receive, 1)
    tab.open(f"/group/reset?group={shop.name}&topic={shop.name}", "the current time is")
    shown = tab.text.partition("the current time is ")[2].splitlines()[0]

    tab.fill(time="noon")
    tab.click("Preview", "“Point in time”: 'noon' is not a valid time")
    tab.fill(time=shown)
    tab.click("Preview", f"{shown} UTC")
