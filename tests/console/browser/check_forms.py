"""`make suite NAME=console`: a form acts once, on what its user saw, and daily work is short."""

from functools import partial
from itertools import count

import pytest
from anyio.from_thread import start_blocking_portal
from selenium.webdriver.support.select import Select

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin, groups
from dledger_py.admin.messages import lookups
from dledger_py.client import Outgoing, connect
from dledger_py.cluster.local import LocalCluster
from tests.console.browser.chromium import Tab, start_driver
from tests.console.browser.shop import console_of

SECRET = "a secret"
NUMBERS = count()


@pytest.fixture(scope="module")
def portal():
    with start_blocking_portal("trio") as portal:
        yield portal


@pytest.fixture(scope="module")
def cluster(portal, tmp_path_factory):
    folder = tmp_path_factory.mktemp("forms")
    ClusterKeys.create(folder / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(folder / "key")}
    cluster = LocalCluster(folder / "cluster", groups=2, nodes=1, settings=settings)
    with portal.wrap_async_context_manager(cluster.running()):
        portal.call(cluster.wait_leaders)
        portal.call(partial(cluster.admin().create_user, "root", SECRET, super_user=True))
        yield cluster


@pytest.fixture(scope="module")
def client(portal, cluster):
    opening = connect(cluster.namesrv_address, timeout_s=30, access_key="root", secret_key=SECRET)
    with portal.wrap_async_context_manager(opening) as client:
        yield client


@pytest.fixture(scope="module")
def signed_out_tab(cluster):
    with console_of(cluster) as (address, _), start_driver() as driver:
        yield Tab(driver, address)


@pytest.fixture
def tab(signed_out_tab):
    signed_out_tab.sign_in("root", SECRET)
    return signed_out_tab


@pytest.fixture
def name(portal, cluster):
    """The name of a new topic, and of a consumer group."""
    name = f"shop{next(NUMBERS)}"
    portal.call(partial(cluster.admin().update_topic, name, read_queues=1, write_queues=1))
    portal.call(groups.update, cluster.admin(), name, {})
    return name


async def fail(client, name, *, dead=0, retrying=0):
    for number in range(0, dead + retrying, 100):
        await client.send_batch(name, [b"job"] * min(100, dead + retrying - number))
    async with client.pop_consumer(name, name, from_="first") as consumer:
        for number in range(dead + retrying):
            message = await anext(consumer)
            message.reject() if number < dead else message.nack(retry_after=3600)


def stored(portal, cluster, topic):
    return sum(queue.messages for queue in portal.call(cluster.admin().topic_status, topic))


def test_a_double_click_sends_one_message(tab, portal, cluster, name):
    tab.open(f"/topic/send?topic={name}", "Properties")
    tab.fill(body="once")
    tab.double_click("Send", "The message was stored")
    assert 1 == stored(portal, cluster, name)


def test_a_double_click_reports_the_change_that_succeeded(tab, portal, client, name):
    tab.open("/topic/create", "Read queues")
    tab.fill(name="Twice")
    tab.click("Preview", "What will happen")
    tab.double_click("Create topic", "The topic was created")
    tab.click("Delete", "What will happen")
    tab.double_click("Delete topic", "Twice was deleted")
    portal.call(partial(fail, client, name, retrying=1))
    tab.open(f"/group/jobs?group={name}", "Run now")
    tab.click("Run now", "What will happen")
    tab.double_click("Run now", "The job is ready to run")


def test_a_double_click_signs_in(tab):
    tab.click("Sign out", "You are signed out")
    tab.fill(user="root", secret=SECRET)
    tab.double_click("Sign in", "Broker groups")


def test_a_new_secret_is_shown_and_survives_a_reload(tab, portal, cluster):
    def check_secret():
        secret = tab.driver.find_element("css selector", ".secret").text
        user = Admin(cluster.namesrv_address, 30, access_key="ada", secret_key=secret)
        assert portal.call(user.users)
        return secret

    tab.open("/user/create?step=preview&name=ada&type=super", "What will happen")
    tab.double_click("Create user", "Secret key")
    first = check_secret()
    tab.click("Continue", "Policy entries")
    tab.click("Replace secret", "What will happen")
    tab.click("Replace secret", "Secret key")
    second = check_secret()
    tab.driver.refresh()
    assert first != second == check_secret()


def test_an_open_form_keeps_the_change_of_somebody_else(tab, portal, cluster, name):
    tab.open(f"/group/settings?name={name}", "Retry queues")
    portal.call(groups.update, cluster.admin(), name, {"retry_max_times": 3})
    tab.fill(retryQueueNums="2")
    tab.click("Preview", "from 1 to 2")
    tab.click("Save settings", "The settings were saved")
    config = portal.call(groups.settings, cluster.admin(), name)[0].config
    assert (3, 2) == (config.retry_max_times, config.retry_queue_nums)


def test_an_edited_policy_entry_replaces_the_old_one(tab, portal, cluster):
    def entries():
        return {(e.resource, e.actions) for e in portal.call(admin.policies, "bob")}

    admin = cluster.admin()
    portal.call(admin.create_user, "bob", SECRET)
    portal.call(admin.allow, "bob", ["Topic:old"], ["Pub", "Sub"])
    tab.open("/user?name=bob", "Topic:old")
    tab.click("Edit", "Source addresses")
    tab.fill(resource="Topic:new")
    tab.click("Preview", "This entry is removed: bob is allowed Pub, Sub on Topic:old")
    tab.click("Save entry", "The entry was saved")
    assert {("Topic:new", ("Pub", "Sub"))} == entries()

    tab.click("Edit", "Source addresses")
    Select(tab.driver.find_element("name", "decision")).select_by_value("deny")
    tab.click("Preview", "bob is denied")
    tab.click("Save entry", "The entry was saved")
    tab.click("Edit", "Source addresses")
    tab.click("Sub", "")
    tab.click("Preview", "bob is denied Pub on")
    tab.click("Save entry", "The entry was saved")
    assert {("Topic:new", ("Pub",))} == entries()

    tab.click("Edit", "Source addresses")
    tab.click("Get", "")
    tab.click("Preview", "What will happen")
    portal.call(partial(admin.revoke, "bob", ["Topic:new"], force=True))
    tab.click("Save entry", "was changed or removed after you opened it")
    assert set() == entries()


def test_a_pasted_text_is_never_cut_off(tab, portal, cluster, name):
    tab.open(f"/topic/send?topic={name}", "Properties")
    tab.paste("body", "x" * 70_000)
    tab.click("Send", "not 70,000")
    tab.fill(body="short")
    tab.paste("keys", "k" * 2_000)
    tab.click("Send", "at most 1,024 characters")
    assert 0 == stored(portal, cluster, name)


def test_a_send_does_not_create_a_topic_and_its_errors_name_the_fields(tab, portal, cluster, name):
    portal.call(partial(cluster.admin().update_topic, "Rooms", attributes="+message.type=LITE"))
    for fields, problem in [
        ({"topic": name + "x"}, "does not exist. Did you mean"),
        ({"priority": "3"}, "“Priority” needs a topic of type PRIORITY"),
        ({"topic": "Rooms"}, "Fill in “Lite topic”"),
    ]:
        tab.open(f"/topic/send?topic={name}", "Properties")
        tab.fill(body="x", **fields)
        tab.click("Send", problem)
        assert "code" not in tab.text
    assert name + "x" not in portal.call(cluster.admin().topic_list)
    tab.open(f"/group/settings?name={name}&step=preview&groupRetryPolicy=9d", "raise “Retries”")


def test_only_a_topic_that_can_be_deleted_offers_that(tab):
    for topic in ("TBW102", "DefaultCluster", "broker-a", "DefaultCluster_REPLY_TOPIC"):
        tab.open(f"/topic?name={topic}", "Stored messages")
        assert "Delete" not in tab.text
    tab.open("/topic/create?step=preview&name=rmq_sys_mine", "reserved for a system topic")
    tab.open("/topic/create?step=preview&name=RMQ_SYS_mine", "What will happen")
    tab.click("Create topic", "The topic was created")
    tab.click("Delete", "What will happen")
    tab.click("Delete topic", "RMQ_SYS_mine was deleted")


def test_dead_letters_are_reached_from_the_overview_and_handled_together(tab, portal, client, name):
    portal.call(partial(fail, client, name, dead=30))
    tab.open("/", "Dead\n30")
    tab.driver.find_element("css selector", "[aria-label$='show dead jobs']").click()
    tab.wait_text("Dead 30")
    tab.driver.find_element("css selector", "[data-select-all]").click()
    tab.inspect("jobs-all-selected")
    tab.click("Resend selected", "Resend 25 dead letters")
    tab.click("Resend", "Dead 5")
    tab.click("Discard all", "Discard 5 dead letters")
    portal.call(partial(fail, client, name, dead=1))
    tab.click("Discard", "Discarded 5 dead letters")
    tab.click("Discard all", "Discard 1 dead letter")
    tab.click("Discard", "There are no dead letters")


def test_a_long_resend_shows_its_progress(tab, portal, cluster, client, name):
    portal.call(partial(fail, client, name, dead=10_000))
    tab.open(f"/group/jobs?group={name}&state=dead", "Dead 10,000")
    tab.click("Resend all", "What will happen")
    tab.click("Resend", "of 10,000")
    cluster.pause("n0")  # The page must stay while it is inspected.
    try:
        tab.inspect("progress")
    finally:
        cluster.resume("n0")
    tab.wait_text("Resent 10,000 dead letters")
    tab.open(f"/group?name={name}", "Ready\n10,000")


def test_a_search_ignores_the_case_of_an_id_and_has_pages(tab, portal, cluster, client, name):
    async def send():
        for first in (0, 70):  # The messages of a batch have the same store time.
            bodies = [f"body-{number}-" for number in range(first, first + 70)]
            await client.send_batch(name, [Outgoing(body=body, keys="common") for body in bodies])
        return (await lookups.search(cluster.admin(), name, "common")).messages[0]

    newest = portal.call(send)
    tab.open(f"/messages?q={newest.message_id.lower()}", "body-139-")
    tab.open("/messages?q=common", "50 messages on this page")
    assert tab.text.index("Search results") < tab.text.index(newest.message_id)
    tab.inspect("messages-paged")
    text = tab.text
    for expected in ("body-60-", "body-0-"):
        tab.click("Next", expected)
        text += tab.text
    assert [1] * 140 == [text.count(f"body-{number}-") for number in range(140)]


def test_a_user_with_few_permissions_does_its_own_work(tab, portal, cluster, client, name):
    admin = cluster.admin()
    portal.call(partial(fail, client, name, dead=2))
    portal.call(admin.create_user, "cleo", SECRET)
    portal.call(admin.allow, "cleo", [f"Topic:{name}", f"Topic:%DLQ%{name}"], ["Get"])
    portal.call(admin.allow, "cleo", [f"Group:{name}"], ["Get", "Sub"])
    tab.sign_in("cleo", SECRET)
    for path in ("/", "/topics", "/groups"):
        tab.open(path, "Open by name")
    for path in ("/consensus", "/servers", "/users", "/groups/jobs", "/topic?name=TBW102"):
        tab.open(path, "Not permitted")
    tab.open(f"/topic/send?topic={name}", "Properties")
    tab.fill(body="x")
    tab.click("Send", "Pub on")
    tab.open(f"/group/jobs?group={name}&state=dead", "Dead 2")
    tab.inspect("few-permissions")
    tab.click("Discard all", "Not permitted")
    tab.driver.back()
    tab.click("Resend all", "Resend 2 dead letters")
    tab.click("Resend", "Resent 2 dead letters")
