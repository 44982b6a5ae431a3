"""Tests of the console's changes to topics, groups and users, and of searches in all topics."""

import html
import re

import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin, PolicyEntry, User, groups
from dledger_py.broker.store.key_ranges import hash_of, hashes_in
from dledger_py.client import AccessDenied, connect
from dledger_py.console import app, settings
from dledger_py.console.pages.settings_editor import field_for
from dledger_py.remoting.wire import properties as props
from tests.console.scenes import (
    MARKUP,
    open_orders,
    run,
    signed_in,
)
from tests.console.visitor import Visitor, change, confirm, open_console, preview
from tests.losses import first_offset
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("patient_console")

LETTERS = "topic=%25DLQ%25billing&broker=broker-a&queue=0"


@pytest.fixture
def log(request):
    return request.getfixturevalue("changes")


async def test_a_topic_is_created_edited_and_deleted_after_previews(log):
    async with open_orders() as (visitor, admin):
        address = (await admin.masters(None, None))[-1]
        for fields, problem in [
            ({"name": MARKUP}, "Invalid topic name"),
            ({"name": "Orders"}, "already exists"),
            ({"name": "Jobs", "readQueueNums": "many"}, "'many' is not a whole number"),
            ({"name": "Jobs", "message.type": "MIXED"}, "mixed topics are not enabled"),
        ]:
            page = await preview(visitor, "/topic/create", **fields)
            assert 400 <= page.status < 500
            assert problem in page.text
            assert all(f'value="{html.escape(v)}"'.encode() in page.body for v in fields.values())
        page = await preview(visitor, "/topic/create", name="Jobs", **{"message.type": "FIFO"})
        assert (None, []) == (await admin.topic_config(address, "Jobs"), log)
        created = await confirm(visitor, "/topic/create", page)
        assert "Message type FIFO" in (await visitor.get(created.headers["Location"])).text

        async with connect(admin.name_servers, timeout_s=30) as client:
            for queue in (0, 5, 7):
                await client.send("Jobs", b"job", queue=queue)
        page = await preview(visitor, "/topic/settings", name="Jobs", readQueueNums=4, perm=6)
        assert "stop reading queues 4 to 7 on broker-a" in page.text
        assert "strands 2 unconsumed messages" in page.text
        await admin.update_topic("Jobs", perm=4, attributes="+lite.topic.expiration=5")
        await confirm(visitor, "/topic/settings", page)
        await change(visitor, "/topic/settings", name="Jobs", **{"lite.topic.expiration": ""})
        config = await admin.topic_config(address, "Jobs")
        assert (4, 8, 4) == (config.read_queue_nums, config.write_queue_nums, config.perm)
        assert {"message.type": "FIFO"} == config.attributes

        await admin.update_topic("Jobs", write_queues=4, force=True)
        assert "broker-a / 7 Not read 1" in (await visitor.get("/topic?name=Jobs")).text

        assert "system topic" in (await visitor.get("/topic/delete?name=TBW102")).text
        page = await visitor.get("/topic/delete?name=Jobs")
        assert "together with 3 messages" in page.text
        await confirm(visitor, "/topic/delete", page)
        assert await admin.topic_config(address, "Jobs") is None
        actions = ["create_topic", "change_topic", "change_topic", "delete_topic"]
        assert actions == [entry["action"] for entry in log if entry["event"] == "console.changed"]


def test_a_setting_that_differs_between_broker_groups_starts_empty():
    by_broker = {"a": {"readQueueNums": 4}, "b": {"readQueueNums": 8}}
    field = field_for(settings.READ_QUEUES, by_broker)
    assert ("", True) == (field.initial, "4 on a, 8 on b" in field.hint)


async def test_group_settings_are_shown_and_changed_but_not_by_a_read_only_console(log):
    async with open_orders() as (visitor, admin):
        await groups.update(admin, "billing", {}, attributes="+priority.factor=80")
        path = "/group/settings"
        for policy, problem in [
            (MARKUP, "not a valid duration"),
            ('{"type": 1}', "or EXPONENTIAL"),
        ]:
            page = await preview(visitor, path, name="billing", groupRetryPolicy=policy)
            assert problem in page.text
        page = await preview(visitor, path, name="billing", retryMaxTimes=3, consumeEnable="false")
        assert "“Retries” changes from 16 to 3" in page.text
        assert "stop receiving messages" in page.text
        await confirm(visitor, path, page)
        shown = (await visitor.get("/group?name=billing")).text
        assert "May consume No Retries 3" in shown
        assert "priority.factor 80" in shown
        assert {"retryMaxTimes": "3", "consumeEnable": "false"} == log.pop()["settings"]
        assert "does not enforce access control" in (await visitor.get("/users")).text

        async with open_console(admin.name_servers[0], read_only=True) as port:
            reader, paths = Visitor(port), app.FORMS.keys() - {"/sign-in", "/sign-out"}
            for page in ("/consensus", "/topics", "/topic?name=Orders", "/group?name=billing"):
                for browser, has_changes in [(visitor, True), (reader, False)]:
                    body = (await browser.get(page)).body.decode()
                    assert has_changes == any(f'href="{path}' in body for path in paths)
            fields = (await reader.get("/sign-in")).fields | {"name": "Orders"}
            for path in paths:
                assert "cannot change anything" in (await reader.post(path, fields)).text
        assert [] == log


async def test_dead_letters_show_their_reasons_and_resends_from_any_tool():
    async with (
        open_orders(one_group=True) as (visitor, admin),
        connect(admin.name_servers, timeout_s=30) as client,
    ):
        receipts = [await client.send("Orders", f"order-{n}", keys="k") for n in range(3)]
        async with client.consumer("billing", "Orders", from_="first") as consumer:
            for count in range(1, 4):
                (await anext(aiter(consumer))).reject(f"{MARKUP}\nsecond line")
                page = await visitor.wait_for(f"/topic/queue?{LETTERS}", f"{count} message")
        assert f"{MARKUP} order-0" in page.text
        assert "Resent" not in page.text
        assert b"<i>" not in page.body
        assert f"{MARKUP} second line order-0" in await run(admin, "deadLetters -g billing")
        listed = await run(admin, "deadLetters -g billing --json")
        assert f'"reason": "{MARKUP}\\nsecond line"' in listed
        found = (await visitor.get(f"/messages?q={receipts[0].message_id}")).text
        assert "2 messages" in found
        assert "Orders order-0" in found

        first = await first_offset(admin, "%DLQ%billing")
        hint = await visitor.get(f"/group/resend?{LETTERS}&shown={first}")
        assert "Select the dead letters" in (await visitor.get(hint.headers["Location"])).text
        await visitor.submit(f"/group/resend?{LETTERS}&offset={first}")
        await visitor.submit(f"/group/resend?{LETTERS}&offset={first}&offset={first + 2}")
        await run(admin, f"resendDeadLetters -g billing --offset {first + 2} --to Orders --again")

        async with open_console(admin.name_servers[0]) as port:
            text = (await Visitor(port).get(f"/topic/queue?{LETTERS}")).text
        marks = re.findall(r"(Resent(?: 2 times)?)? broker-a / 0 ([\d,]+)", text)
        offsets = [f"{first + number:,}" for number in range(3)]
        assert list(zip(("Resent", "", "Resent 2 times"), offsets, strict=True)) == marks
        page = await visitor.get(f"/message?{LETTERS}&offset={first}")
        assert f"Reason {MARKUP} second line Resent once" in page.text
        assert b"<i>" not in page.body
        page = await visitor.get(f"/group/resend?{LETTERS}&first={first}&count=3")
        assert "2 dead letters have been resent before" in page.text
        assert "Resend again" in (await visitor.get(f"/group/resend?{LETTERS}&offset={first}")).text
        resent = await client.pull("Orders", 0, receipts[-1].queue_offset + 1)
        assert ("k",) == resent.messages[0].keys


def test_the_key_index_includes_the_keys_of_a_resent_copy():
    assert hash_of("resent-1") == hashes_in(props.encode({props.RESEND_KEYS: "resent-1"}).encode())


async def test_users_and_policies_are_managed_without_leaks_or_lockouts(tmp_path, log):
    ClusterKeys.create(tmp_path / "key")
    async with open_orders(tmp_path / "key") as (visitor, admin):
        await admin.create_user("ada", "a secret")
        await admin.allow("ada", ["Cluster:*"], ["Get", "Update"])
        await admin.create_user("root", "a secret", super_user=True)
        root, ada = await signed_in(visitor.port, "root"), await signed_in(visitor.port, "ada")

        assert "letters, digits" in (await preview(root, "/user/create", name=MARKUP)).text
        page, other_tab = [await preview(root, "/user/create", name="shop") for _ in range(2)]
        (first,) = re.findall(r"Secret key (\w+)", (await confirm(root, "/user/create", page)).text)
        assert 409 == (await confirm(root, "/user/create", other_tab)).status
        page = await change(ada, "/user/secret", name="shop")
        (secret,) = re.findall(r"Secret key (\w+)", page.text)
        assert 1 == page.body.count(secret.encode())
        entry = {"name": "shop", "resource": f"Topic:{MARKUP}", "actions": ["Pub", "Get"]}
        page = await preview(root, "/user/policy", **entry, sources=",")
        assert (400, True) == (page.status, b'value="Pub" checked' in page.body)
        await change(root, "/user/policy", **entry)
        page = await root.get("/user?name=shop")
        assert f"Allow Pub, Get on Topic:{MARKUP}" in page.text
        assert b"<i>" not in page.body
        assert not any(key in f"{page.text} {log}" for key in (first, secret))
        await change(root, "/user/revoke", name="shop", resource=entry["resource"])
        await change(root, "/user/policy", name="shop", resource="Topic:Orders", actions="Get")
        allowed = PolicyEntry(user="shop", resource="Topic:Orders", actions=("Get",))
        assert [allowed] == list(await admin.policies("shop"))
        shop = Admin(admin.name_servers, 30, access_key="shop", secret_key=secret)
        await wait_until(lambda: shop.topic_status("Orders"), retry_on=AccessDenied)

        denial = {"name": "shop", "resource": "Topic:Ord*", "decision": "deny"}
        for action in ("Sub", "Pub"):
            await change(root, "/user/policy", **denial, actions=action)
        page = await preview(root, "/user/policy", **entry | {"resource": "Topic:Orders"})
        assert "also allowed Pub on Topic:Orders" in page.text
        assert ("Sub", "Pub") in [stored.actions for stored in await admin.policies("shop")]

        del log[:]
        own_entry = {"resource": "Cluster:DefaultCluster", "decision": "deny", "actions": "All"}
        for user, path, fields in [
            (root, "/user/delete", {"name": "root"}),
            (root, "/user/secret", {"name": "root"}),
            (root, "/user/settings", {"name": "root", "type": "normal"}),
            (ada, "/user/settings", {"name": "ada", "status": "disabled"}),
            (ada, "/user/revoke", {"name": "ada", "resource": "Cluster:*"}),
            (ada, "/user/policy", {"name": "ada", **own_entry}),
        ]:
            page = await preview(user, path, **fields)
            assert "lock you out" in page.text
            assert 409 == (await user.post(path, {"token": page.fields["token"]} | fields)).status
        assert [] == log
        assert "super user" in (await change(ada, "/user/delete", name="root")).text
        assert ("console.change_refused", "ada") == (log[-1]["event"], log[-1]["user"])
        assert 403 == (await preview(ada, "/topic/create", name="Jobs")).status
        await change(root, "/user/settings", name="shop", status="disabled")
        assert User(name="shop", enabled=False) in await admin.users()
        await change(root, "/user/delete", name="shop")
        assert "shop" not in (await root.get("/users?q=SH")).text.partition("Filter")[2]

        sent = await root.submit("/topic/send", topic="Orders", body="private", keys="k")
        assert 303 == sent.status
        for query in (log[-1]["message_id"], "k"):
            assert "private" in (await root.get(f"/messages?q={query}")).text
            assert "No message that you may read" in (await ada.get(f"/messages?q={query}")).text
        await admin.allow("ada", ["Topic:Orders"], ["Get", "Delete"])
        assert "private" in (await ada.get("/messages?q=k")).text
        assert 303 == (await change(ada, "/topic/delete", name="Orders")).status
        await root.wait_for("/topics", "no application topics")


async def test_attributes_that_strand_a_backlog_are_saved_only_after_a_confirmation():
    async with open_orders() as (visitor, admin):
        await groups.update(admin, "idle", {})
        await groups.reset(admin, "idle", "Orders", at_ms=0)
        async with connect(admin.name_servers, timeout_s=30) as client:
            await client.send("Orders", b"order")

        async def attributes():
            return (await groups.settings(admin, "idle"))[0].config.attributes

        page = await visitor.submit("/group/attributes?group=idle", **{"lite.bind.topic": "Rooms"})
        assert "Changing lite.bind.topic of idle strands" in page.text
        assert {} == await attributes()
        await confirm(visitor, "/group/attributes", page)
        assert {"lite.bind.topic": "Rooms"} == await attributes()
