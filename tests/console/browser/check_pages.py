"""`make suite NAME=console`: checks each page in Chromium, with two broker groups under load."""

import subprocess
import sys
from unittest.mock import patch

import pytest
from anyio.from_thread import start_blocking_portal
from selenium.webdriver import Keys

from dledger_py.cluster.local import LocalCluster
from dledger_py.console.formats import link
from tests.console.browser.chromium import Tab, start_driver
from tests.console.browser.shop import MARKUP, ODD_TOPIC, console_of, open_shop

CONSENSUS = "/consensus?broker=broker-a"
PAGES = {
    "group": ("/group?name=analytics", "paid || refunded"),
    "group-ordered": ("/group?name=bookkeeping", "Blocked message groups"),
    "groups": ("/groups", "billing"),
    "topics": ("/topics", "Shipments"),
    "topic": ("/topic?name=Orders", "analytics"),
    "topic-empty": ("/topic?name=Shipments", "is empty"),
    "topic-scheduled": ("/topic?name=Reminders", "1 delayed message is scheduled"),
    "topic-odd": (link("/topic", name=ODD_TOPIC), MARKUP),
    "queue": ("/topic/queue?topic=Orders&broker=broker-b&queue=1", "at offsets"),
    "messages": ("/messages?topic=Orders&q=order-7", '"order": 7'),
    "messages-blocked": ("/messages?q=account-1", "Next delivery"),
    "message": ("/message?topic=Orders&broker=broker-a&queue=0&offset={}", "tea-250"),
    "send": ("/topic/send?topic=Orders", "Body"),
    "reset": ("/group/reset?group=analytics&topic=Orders", "Continue from"),
    "add-member": ("/consensus/add?broker=broker-a", "Peer address"),
    "not-found": ("/topic?name=Absent", "Not found"),
    "consensus": ("/consensus", "voters ready"),
    "servers": ("/servers", "Tasks of"),
    "overview": ("/", "messages/s"),
}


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
    with portal.wrap_async_context_manager(open_shop(tmp_path_factory.mktemp("shop"))) as cluster:
        queues = portal.call(cluster.admin().topic_status, "Orders")
        (first,) = [q.min_offset for q in queues if (q.broker_name, q.queue_id) == ("broker-a", 0)]
        path, text = PAGES["message"]
        with patch.dict(PAGES, message=(path.format(first), text)):
            yield cluster


@pytest.fixture(scope="module")
def address(cluster):
    with console_of(cluster) as (address, _):
        yield address


@pytest.fixture
def tab(driver, address):
    tab = Tab(driver, address)
    tab.open("/", "Healthy")
    return tab


def test_each_page_works_without_javascript(tab):
    tab.allow_scripts(False)
    for page in PAGES.values():
        tab.open(*page)
    assert "Refresh this page" not in tab.text
    tab.click("Reload", "Overview")


@pytest.mark.parametrize(
    "key, label, shown",
    [("markup", "bold", MARKUP), ("binary", "binary", "00 01 02"), ("large", "0123", "64 KiB")],
)
def test_unusual_bodies_are_shown_as_text(tab, key, label, shown):
    tab.open(link("/messages", topic=ODD_TOPIC, q=key), "1 message")
    tab.click(label, "History")
    assert shown in tab.text
    tab.inspect(f"message-{key}")


def test_a_dead_letter_can_be_traced_and_resent(tab):
    tab.allow_scripts(False)
    tab.open("/topic/queue?topic=%25DLQ%25billing&broker=broker-a&queue=0", "tea-250")
    tab.inspect("dead-letters")
    tab.click("tea-250", "Retry 2")
    tab.wait(lambda: tab.driver.refresh() or "Failed after" in tab.text)
    tab.inspect("dead-letter")
    tab.click("Resend", "What will happen")
    tab.inspect("resend")
    tab.click("Resend", "Resent 1 dead letter")


def test_a_message_can_be_sent_with_the_keyboard_and_a_refresh_keeps_the_focus(tab):
    tab.tab_to("Topics")
    tab.press(Keys.ENTER)
    tab.wait_text("Shipments")
    tab.tab_to("Orders")
    before = tab.text
    tab.wait(lambda: tab.text != before)
    assert "Orders" == tab.focused
    tab.press(Keys.ENTER)
    tab.wait_text("Newest messages")
    tab.tab_to("Send a message…")
    tab.press(Keys.ENTER)
    tab.wait_text("Properties")
    tab.tab_to("body")
    tab.press("typed by keyboard", Keys.TAB, Keys.ENTER)
    tab.wait_text("The message was stored")


@pytest.mark.parametrize("name", sorted(PAGES))
def test_a_page_fits_each_width_and_is_readable(tab, name):
    tab.open(*PAGES[name])
    tab.inspect(name)


def test_refreshing_can_be_turned_off(tab):
    tab.click("Refresh this page", "")
    tab.evaluate("""
        window.ticks = window.fetches = 0;
        const [schedule, request] = [setTimeout, fetch];
        window.setTimeout = (...all) => (ticks++, schedule(...all));
        window.fetch = (...all) => (fetches++, request(...all));
    """)
    tab.wait(lambda: tab.evaluate("return ticks") >= 2)
    assert 0 == tab.evaluate("return fetches")
    tab.click("Refresh this page", "")
    tab.wait(lambda: tab.evaluate("return fetches"))


def test_offsets_are_reset_after_a_preview(tab):
    tab.allow_scripts(False)
    tab.open(*PAGES["reset"])
    tab.click("The end of each queue", "")
    tab.click("Preview", "skips")
    tab.inspect("reset-preview")
    tab.click("Reset offsets", "were reset in 4 queues")


def test_an_open_page_updates_after_the_leader_is_killed(tab, portal, cluster):
    tab.open(CONSENSUS, "3 of 3 voters")
    killed = portal.call(cluster.kill_leader)
    try:
        tab.wait(lambda: "2 of 3 voters" in tab.text and "is the leader in term" in tab.text)
        for name, page in PAGES.items():
            tab.open(*page)
            tab.inspect(f"killed-{name}")
        tab.open(CONSENSUS, "2 of 3 voters")
        tab.wait(lambda: tab.driver.find_elements("css selector", ".timeline .down"))
        tab.inspect("killed-leader")
    finally:
        portal.call(cluster.start, killed)
    tab.wait_text("3 of 3 voters")


def test_pages_work_while_members_hang_and_there_is_no_leader(tab, portal, cluster):
    for node in ("n0", "n1"):
        portal.call(cluster.pause, node)
    try:
        tab.wait_text("lost its quorum")
        for name, page in PAGES.items():
            tab.open(*page)
            if name in ("overview", "consensus"):
                tab.inspect(f"hanging-{name}")
    finally:
        for node in ("n0", "n1"):
            portal.call(cluster.resume, node)
    tab.wait_text("Healthy")


def test_members_are_changed_after_a_preview(tab, reserved_port):
    # n0 is the preferred leader, so no leadership transfer follows.
    tab.open(CONSENSUS, "n0 is the leader")
    tab.allow_scripts(False)
    tab.open(*PAGES["add-member"])
    tab.fill(node="n3", address=f"127.0.0.1:{reserved_port}")
    tab.click("Preview", "4 voters")
    tab.inspect("add-member-preview")
    tab.click("Add n3", "n3 was added")
    tab.open("/consensus/remove?broker=broker-a&node=n3", "3 voters")
    tab.inspect("remove-member")
    tab.click("Remove n3", "n3 was removed")
    tab.click("Make leader", "What will happen")
    tab.inspect("transfer")
    tab.click("Transfer leadership", "was transferred to")
    tab.inspect("transferred")


@pytest.mark.not_awkward("follower", "gap", reason="it needs one member per site, and no warning")
def test_a_standby_site_is_shown_before_during_and_after_a_disaster(driver, portal, tmp_path):
    local = LocalCluster(tmp_path, nodes=1, standby=1, stable_address=True)
    with portal.wrap_async_context_manager(local.running()), console_of(local) as (address, _):
        tab = Tab(driver, address)
        tab.open("/", "The cluster is healthy")
        tab.inspect("standby-overview")
        for server in ("n0", "namesrv"):
            local.pause(server)
        tab.open(CONSENSUS, "since the last contact")
        tab.inspect("standby-alone")
        admin = local.admin()
        (group,) = portal.call(admin.site_status)
        portal.call(lambda: admin.promote_site(group, "west", accept_data_loss=True))
        for server in ("n0", "namesrv"):
            local.resume(server)
        tab.open(CONSENSUS, "Its log predates the promotion")
        tab.inspect("standby-superseded")


def test_a_page_shows_when_it_is_out_of_date(driver, cluster):
    with console_of(cluster) as (address, process):
        tab = Tab(driver, address)
        tab.open("/", "Overview")
    assert 0 == process.returncode
    tab.wait_text("The console is not responding")
    tab.inspect("out-of-date")


def test_a_user_signs_in_and_out(driver, portal, tmp_path):
    key = tmp_path / "cluster.key"
    subprocess.run([sys.executable, "-m", "dledger_py.cli", "access", "keygen", key], check=True)
    settings = {"access.mode": "enforcing", "access.key_file": str(key)}
    closed = LocalCluster(tmp_path / "closed", nodes=1, settings=settings)
    with portal.wrap_async_context_manager(closed.running()), console_of(closed) as (address, _):
        portal.call(closed.wait_leader)
        portal.call(closed.admin().create_user, "ada", "her secret")
        tab = Tab(driver, address)
        tab.open("/topics", "Secret key")
        tab.fill(user="ada", secret="a typo")
        tab.click("Sign in", "does not accept")
        tab.inspect("sign-in")
        tab.fill(secret="her secret")
        tab.click("Sign in", "Open by name")
        tab.inspect("by-name")
        tab.click("Sign out", "You are signed out")
