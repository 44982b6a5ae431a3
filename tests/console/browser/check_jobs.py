"""`make suite NAME=console`: a team lists, runs, cancels and purges its jobs in Chromium."""

import json

import pytest
from anyio.from_thread import start_blocking_portal
from selenium.webdriver.support.select import Select

from dledger_py.admin import groups
from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from tests.console.browser.chromium import Tab, start_driver
from tests.console.browser.shop import MARKUP, ODD_BODIES, ODD_TOPIC, console_of

GROUP = "/group?name=shop-workers"
TASKS = [
    "shop.tasks.charge_card",
    "shop.notifications.tasks.send_the_weekly_summary_of_abandoned_baskets_to_the_customer",
    None,
]


@pytest.fixture(scope="module")
def tab(tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("jobs"), groups=2, nodes=1)
    with (
        start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(cluster.running()),
        console_of(cluster) as (address, _),
        start_driver() as driver,
    ):
        portal.call(prepare, cluster)
        yield Tab(driver, address)


async def prepare(cluster):
    """Create 30 retrying jobs, 4 scheduled ones and 6 dead letters, of which 2 are unusual."""
    await cluster.wait_leaders()
    await groups.update(cluster.admin(), "idle", {})
    async with connect(cluster.namesrv_address, timeout_s=30) as client:
        for topic in ("tasks-default", ODD_TOPIC):
            await client.create_topic(topic, queues=1)
        for number in range(38):
            body = json.dumps({"args": [number], "kwargs": {"email": "ada@example.com"}})
            delay = 86_400 * (number - 33) if number > 33 else None
            tag, keys = TASKS[number % 3], f"order-{number}"
            await client.send("tasks-default", body, tag=tag, keys=keys, delay=delay)
        for key in ("markup", "binary"):
            await client.send(ODD_TOPIC, ODD_BODIES[key], keys=key, tag=MARKUP)
        for topic, retrying, dead in (("tasks-default", 30, 4), (ODD_TOPIC, 0, 2)):
            async with client.pop_consumer("shop-workers", topic, from_="first") as consumer:
                for number in range(retrying + dead):
                    message = await anext(consumer)
                    error = failure(MARKUP + "x" * 300 if topic == ODD_TOPIC else "no response")
                    if number < retrying:
                        message.nack(retry_after=1800 + 300 * number, reason=error)
                    else:
                        message.reject(error)


def failure(text):
    """Return an exception with a long traceback."""
    error = None
    for _ in range(12):
        try:
            raise ConnectionError(f"the payment gateway failed: {text}") from error
        except ConnectionError as raised:
            error = raised
    return error


def show(tab, state, expected):
    tab.open(GROUP, "Retrying")
    tab.driver.find_element("css selector", f"[aria-label$='show {state} jobs']").click()
    tab.wait_text(expected)


def test_waiting_jobs_are_listed_run_and_cancelled(tab):
    show(tab, "retrying", "Retrying 30")
    tab.inspect("jobs-retrying")
    tab.click("Next", "First page")
    tab.click('"args"', "Last error")
    tab.inspect("job")
    tab.click("Run now", "What will happen")
    tab.inspect("job-run")
    tab.click("Run now", "The job is ready to run")
    assert "First page" in tab.text
    tab.click("Scheduled", "Scheduled jobs")
    tab.inspect("jobs-scheduled")
    tab.click("Cancel…", "every consumer group")
    tab.inspect("job-cancel")
    tab.click("Cancel job", "Scheduled 3")


def test_dead_letters_are_read_discarded_and_resent(tab):
    tab.allow_scripts(False)
    show(tab, "dead", "Dead 6")
    tab.inspect("jobs-dead")
    tab.click('"args"', "Traceback (most recent call last)")
    tab.inspect("job-dead")
    tab.click("Resend", "What will happen")
    tab.click("Resend", "Dead 5")
    for box in tab.driver.find_elements("name", "id")[-2:]:
        box.click()
    tab.click("Discard selected", "Discard 2 dead letters")
    tab.inspect("jobs-discard")
    tab.click("Discard", "Dead 3")
    tab.click("Resend all", "Resend 3 dead letters")
    tab.click("Resend", "There are no dead letters")
    tab.click("broker-", "Dead-letter queue")
    tab.inspect("jobs-dead-queue")


def test_a_queue_is_purged(tab):
    tab.open(GROUP, "Messages by topic")
    tab.inspect("jobs-group")
    tab.driver.find_element("css selector", "[href*=purge][href$=tasks-default]").click()
    tab.wait_text("Keep them")
    Select(tab.driver.find_element("name", "scheduled")).select_by_value("drop")
    tab.inspect("jobs-purge")
    tab.click("Preview", "Every consumer group of tasks-default loses")
    tab.inspect("jobs-purge-preview")
    tab.click("Purge", "was purged")
    show(tab, "scheduled", "There are no scheduled jobs")
    tab.open("/group/jobs?group=idle", "There are no retrying jobs")
    tab.inspect("jobs-empty")
