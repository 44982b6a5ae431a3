"""`make suite NAME=console`: what a page shows in Chromium is true, also during failures."""

from functools import partial

import pytest
from anyio.from_thread import start_blocking_portal

from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from tests.admin.two_groups import SECRET, USER, without_broker_b
from tests.console.browser.chromium import Tab, start_driver
from tests.console.browser.shop import console_at, console_of
from tests.console.spanning_pages import NOTICE, SPANNING

CONSENSUS = "/consensus?broker=broker-a"


@pytest.fixture(scope="module")
def portal():
    with start_blocking_portal("trio") as portal:
        yield portal


@pytest.fixture(scope="module")
def driver():
    with start_driver() as driver:
        yield driver


@pytest.fixture(scope="module")
def cluster(portal, tmp_path_factory):
    settings = {"metrics.consumer_stuck_s": "2"}
    cluster = LocalCluster(tmp_path_factory.mktemp("facts"), stable_address=True, settings=settings)
    with portal.wrap_async_context_manager(cluster.running()):
        portal.call(cluster.wait_leaders)
        yield cluster


@pytest.fixture(scope="module")
def client(portal, cluster):
    with portal.wrap_async_context_manager(
        connect(cluster.namesrv_address, timeout_s=30)
    ) as client:
        yield client


@pytest.fixture
def tab(driver, cluster):
    with console_of(cluster) as (address, _):
        yield Tab(driver, address)


def test_only_a_group_that_could_consume_is_reported_as_stuck(tab, portal, client):
    async def leave_jobs():
        for name in ("backing-off", "stopped"):
            await client.send(name, b"first")
            async with client.pop_consumer(name, name, from_="first") as consumer:
                (await anext(consumer)).nack(retry_after=3600)
        await client.send("stopped", b"second")

    portal.call(leave_jobs)
    tab.open("/", "consumer group stopped has made no progress")
    assert "backing-off has made no progress" not in tab.text


def test_a_skipped_message_is_not_shown_as_finished(tab, portal, client):
    async def receive(consumer):
        (await anext(consumer)).ack()

    portal.call(partial(client.create_topic, "Orders", queues=1))
    for tag in ("paid", "placed"):
        portal.call(partial(client.send, "Orders", tag, tag=tag, keys=tag))
    opening = client.consumer("billing", {"Orders": "placed"}, from_="first")
    with portal.wrap_async_context_manager(opening) as consumer:
        portal.call(receive, consumer)
        tab.open("/messages?q=placed", "Finished")
        assert "filter" not in tab.text
        tab.open("/messages?q=paid", "Filtered out")
        tab.click("paid", "History")
        assert ("Filtered out" in tab.text, "Finished" in tab.text) == (True, False)
    tab.open("/messages?q=paid", "Finished or filtered out")


def test_a_delayed_message_is_listed_under_its_topic(tab, portal, client):
    for body, delay in (("sent now", None), ("sent later", 3600)):
        portal.call(partial(client.send, "Reminders", body, keys="reminder", delay=delay))
    for path in ("/messages?q=reminder", "/messages?q=reminder&topic=Reminders"):
        tab.open(path, "2 messages")
        assert ("Reminders Delayed" in tab.text, "rmq_sys" in tab.text) == (True, False)
    tab.inspect("messages-delayed")
    tab.click("sent later", "Delayed message")
    assert "rmq_sys" not in tab.text
    tab.inspect("message-delayed")


def test_a_transfer_happens_once_and_the_stable_address_follows(tab, portal, cluster):
    old = portal.call(cluster.wait_leader)
    new = "n1" if old == "n0" else "n0"
    tab.open(CONSENSUS, f"reaches {old}")
    tab.open(f"/consensus/transfer?broker=broker-a&node={new}", "What will happen")
    tab.double_click("Transfer leadership", f"was transferred to {new}")
    tab.wait(lambda: f"{new} is the leader" in tab.text and f"reaches {new}" in tab.text)


def test_the_timeline_keeps_an_outage_after_its_reporter_restarts(tab, portal, cluster):
    def outages_of(node):
        return tab.driver.find_elements(
            "xpath", f"//b[.='{node}']/following::*[1]/*[@class='down']"
        )

    leader = portal.call(cluster.wait_leader)
    follower = "n1" if leader == "n2" else "n2"
    tab.open(CONSENSUS, "3 of 3 voters")
    for node in (follower, leader):
        portal.call(cluster.kill, node)
        tab.wait(partial(outages_of, node))
        portal.call(cluster.start, node)
        tab.wait_text("3 of 3 voters")
    tab.open(CONSENSUS, "3 of 3 voters")
    assert outages_of(follower)
    assert "may be missing" not in tab.text
    with console_of(cluster) as (address, _):
        Tab(tab.driver, address).open(CONSENSUS, "may be missing")


def test_selected_text_stays_but_does_not_hide_a_failure(tab, portal, cluster):
    tab.open(CONSENSUS, "3 of 3 voters")
    tab.evaluate("getSelection().selectAllChildren(document.querySelector('.member h3'))")
    killed = portal.call(cluster.kill_leader)
    try:
        tab.wait_text("It is not refreshed while text is selected")
        tab.wait(lambda: "Degraded" in tab.driver.find_element("id", "state").text)
        assert "n0" == tab.evaluate("return getSelection().toString().trim()")
        tab.inspect("paused")
        tab.evaluate("getSelection().empty()")
        tab.wait(lambda: "2 of 3 voters" in tab.text and "out of date" not in tab.text)
    finally:
        portal.call(cluster.start, killed)


def test_every_page_names_a_broker_group_that_is_down(driver, tmp_path):
    with without_broker_b(tmp_path, "killed") as scene, console_at(scene.address) as (address, _):
        tab = Tab(driver, address)
        tab.sign_in(USER, SECRET)
        for number, (path, expected) in enumerate(SPANNING.items()):
            tab.open(path, NOTICE)
            assert expected in " ".join(tab.text.split()), path
            tab.inspect(f"group-down-{number}")
        tab.open("/group/resend?group=billing&all=1", "Resend 1 dead letter")
        tab.click("Resend", "Resent 1 dead letter")
        tab.open("/topic/delete?name=Both", "cannot be deleted everywhere")
