"""`make suite NAME=console`: an operator's tasks in Chromium, on a cluster with access control."""

import pytest
from anyio.from_thread import start_blocking_portal
from selenium.webdriver.support.select import Select

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import groups
from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from tests.console.browser.chromium import Tab, start_driver
from tests.console.browser.shop import MARKUP, console_of, order

KEYS = {"access_key": "root", "secret_key": "a secret"}
REASONS = [
    "PaymentDeclined: the card has expired\nTraceback (most recent call last):\n"
    '  File "shop.py", line 14, in bill\n    await gateway.charge(order.total)',
    f"{MARKUP} {'x' * 300}",
    None,
]


@pytest.fixture(scope="module")
def portal():
    with start_blocking_portal("trio") as portal:
        yield portal


@pytest.fixture(scope="module")
def cluster(portal, tmp_path_factory):
    folder = tmp_path_factory.mktemp("changes")
    ClusterKeys.create(folder / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(folder / "key")}
    cluster = LocalCluster(folder / "cluster", groups=2, nodes=1, settings=settings)
    with portal.wrap_async_context_manager(cluster.running()):
        portal.call(prepare, cluster)
        yield cluster


async def prepare(cluster):
    await cluster.wait_leaders()
    admin = cluster.admin()
    await admin.create_user("root", KEYS["secret_key"], super_user=True)
    await admin.update_topic("Orders", read_queues=1, write_queues=1, force=True)
    await groups.update(admin, "billing", {})


@pytest.fixture(scope="module")
def tab(cluster):
    with console_of(cluster) as (address, _), start_driver() as driver:
        tab = Tab(driver, address)
        tab.allow_scripts(False)
        tab.open("/topics", "Secret key")
        tab.fill(user="root", secret=KEYS["secret_key"])
        tab.click("Sign in", "Orders")
        yield tab


def choose(tab, name, text):
    Select(tab.driver.find_element("name", name)).select_by_visible_text(text)


def test_a_topic_is_created_changed_and_deleted(tab, portal, cluster):
    async def send_and_make_the_groups_differ():
        async with connect(cluster.namesrv_address, timeout_s=30, **KEYS) as client:
            await client.send("Refunds", order(1), queue=7)
        address = (await cluster.admin().masters(None, None))[1]
        await cluster.admin().update_topic("Refunds", broker_address=address, perm=4, force=True)

    tab.open("/topics", "Orders")
    tab.click("Create a topic", "Read queues")
    tab.fill(name="Refunds", readQueueNums=MARKUP)
    tab.click("Preview", "is not a whole number")
    tab.inspect("topic-create")
    tab.fill(readQueueNums="8")
    tab.click("Preview", "created on broker-a, broker-b")
    tab.inspect("topic-create-preview")
    tab.click("Create topic", "The topic was created")
    portal.call(send_and_make_the_groups_differ)
    tab.click("Settings", "Read only on broker-b")
    tab.inspect("topic-settings")
    tab.fill(readQueueNums="4")
    tab.click("Preview", "strands 1 unconsumed message")
    tab.inspect("topic-settings-preview")
    tab.click("Cancel", "Lite topic expiration")
    tab.fill(writeQueueNums="4")
    tab.click("Preview", "“Read queues” changes from 8 to 4")
    tab.click("Save settings", "Read and write on broker-a, Read only on broker-b")
    tab.inspect("topic-with-settings")
    tab.click("Delete", "together with 1 message")
    tab.inspect("topic-delete")
    tab.click("Delete topic", "Refunds was deleted")
    assert 1 == tab.text.count("Refunds")


def test_the_settings_of_a_group_are_changed(tab):
    tab.open("/group?name=billing", "Retry delays")
    tab.click("Settings", "unless the consumer")
    tab.fill(
        retryMaxTimes="5", groupRetryPolicy="10s, 5 min", **{"quota.bytes.per.second": "10MiB"}
    )
    choose(tab, "consumeBroadcastEnable", "No")
    tab.inspect("group-settings")
    tab.click("Preview", "from 16 to 5")
    tab.inspect("group-settings-preview")
    tab.click("Save settings", "The settings were saved")
    tab.inspect("group-with-settings")


def test_a_rule_and_a_quota_are_set_and_their_effects_are_shown(tab, portal, cluster):
    async def send(count):
        async with connect(cluster.namesrv_address, timeout_s=30, **KEYS) as client:
            for _ in range(count):
                await client.send("Clicks", bytes(3000), group="one")

    tab.open("/topic/create", "Retention")
    tab.fill(name="Clicks", readQueueNums="1", writeQueueNums="1", retention="until consumed, 30d")
    tab.click("Preview", "Retention: until consumed, 30d")
    tab.click("Create topic", "The topic was created")
    portal.call(send, 20)
    tab.click("Settings", "Quota")
    tab.fill(retention="7 minutes", **{"quota.messages.per.second": "2"})
    tab.click("Preview", "not a valid retention rule")
    tab.inspect("topic-retention")
    tab.fill(retention="7d, 16KiB")
    tab.click("Preview", "to '7d, 16KiB' deletes 1")
    tab.inspect("topic-retention-preview")
    tab.click("Save settings", "Within quota")
    portal.call(send, 5)
    tab.open("/topic?name=Clicks", "A quota is throttling requests")
    tab.inspect("topic-throttled")


def test_dead_letters_show_reasons_and_resends_and_are_found_by_id(tab, portal, cluster):
    async def reject_orders():
        async with connect(cluster.namesrv_address, timeout_s=30, **KEYS) as client:
            receipts = [await client.send("Orders", order(n), group="one") for n in range(3)]
            async with client.consumer("billing", "Orders", from_="first") as consumer:
                for reason in REASONS:
                    (await anext(aiter(consumer))).reject(reason)
        return receipts[0]

    receipt = portal.call(reject_orders)
    tab.open(f"/topic/queue?topic=%25DLQ%25billing&broker={receipt.broker}&queue=0", "3 messages")
    tab.click("Resend selected", "Select the dead letters")
    tab.click('"order": 0', "gateway.charge")
    tab.click("Resend", "What will happen")
    tab.click("Resend", "Resent 1 dead letter")
    tab.click(receipt.broker, "Dead-letter queue")
    tab.click("Resend selected", "Select the dead letters")
    tab.inspect("dead-letters-marked")
    tab.click('"order": 0', "Resent once")
    tab.inspect("dead-letter-reason")
    tab.click("Messages", "Message id or key")
    tab.fill(q=receipt.message_id)
    tab.click("Find", "2 messages")
    tab.inspect("messages-by-id")


def test_a_user_is_created_given_a_policy_and_deleted(tab):
    tab.open("/users", "(you)")
    tab.click("Create a user", "the access key")
    tab.fill(name="shop")
    tab.inspect("user-create")
    tab.click("Preview", "shown once")
    tab.click("Create user", "will not be shown again")
    secret = tab.driver.find_element("css selector", ".secret").text
    tab.inspect("user-secret")
    tab.click("Continue", "no policy entries")
    assert secret not in tab.driver.page_source + tab.driver.current_url
    tab.click("Quotas", "bytes received")
    tab.fill(**{"send.quota.messages.per.second": "500", "receive.quota.bytes.per.second": "2MiB"})
    tab.inspect("user-quotas")
    tab.click("Preview", "from not set to 2 MiB")
    tab.click("Save quotas", "Receiving")
    tab.click("Add an entry", "Source addresses")
    tab.fill(resource="Topic:Orders*", sources="10.0.0.0/24")
    tab.click("Preview", "Select at least one action")
    tab.click("Pub", "")
    tab.click("Get", "")
    tab.inspect("user-policy")
    tab.click("Preview", "allowed Pub, Get on Topic:Orders* from 10.0.0.0/24")
    tab.click("Save entry", "The entry was saved")
    tab.inspect("user")
    tab.click("Edit", "Source addresses")
    choose(tab, "decision", "Deny")
    tab.click("Preview", "denied Pub, Get on Topic:Orders* from 10.0.0.0/24")
    tab.inspect("user-policy-preview")
    tab.click("Save entry", "Deny")
    tab.click("Settings", "Status")
    choose(tab, "status", "Disabled")
    tab.inspect("user-settings")
    tab.click("Preview", "stop working")
    tab.click("Save user", "Disabled")
    tab.click("Users", "(you)")
    tab.inspect("users")
    tab.click("shop", "Policy entries")
    tab.click("Delete", "1 policy entry")
    tab.inspect("user-delete")
    tab.click("Delete user", "shop was deleted")
    tab.open("/user/delete?name=root", "lock you out")
    tab.inspect("user-lockout")
