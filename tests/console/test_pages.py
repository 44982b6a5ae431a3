"""Tests the console over HTTP, on an embedded cluster. `make suite NAME=console` adds Chromium."""

from itertools import product

import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client import connect
from dledger_py.console import app, page_request
from dledger_py.console.formats import link
from tests.console.scenes import MARKUP, open_orders, signed_in
from tests.console.visitor import Visitor, open_console
from tests.losses import first_offset

pytestmark = pytest.mark.usefixtures("patient_console")

QUEUE = "topic=Orders&broker=broker-a&queue=0"


async def test_a_sent_message_is_logged_found_and_shown_as_text(changes):
    async with open_orders(one_group=True) as (visitor, admin):
        fields = {"body": MARKUP, "tag": MARKUP, "keys": "o-1", "properties": f"{MARKUP}={MARKUP}"}
        address = (await visitor.submit("/topic/send", topic="Orders", **fields)).headers[
            "Location"
        ]

        (change,) = changes
        assert ("console.changed", "send_message") == (change["event"], change["action"])
        searches = [f"/messages?topic=Orders&q={query}" for query in ("o-1", change["message_id"])]
        for path in (*searches, "/topic?name=Orders", f"/topic/queue?{QUEUE}", address):
            page = await visitor.wait_for(path, MARKUP)
            assert b"<i>" not in page.body
        offset_id = page.text.partition("Offset message id")[2].split()[0]
        assert address == (await visitor.get(f"/messages?q={offset_id}")).headers["Location"]
        download = await visitor.get(f"/message/body?{QUEUE}&offset={await first_offset(admin)}")
        assert MARKUP.encode() == download.body
        assert "application/octet-stream" == download.headers["Content-Type"]


async def test_a_dead_letter_can_be_traced_and_resent_to_its_group(changes):
    async with (
        open_orders(one_group=True) as (visitor, admin),
        connect(admin.name_servers, timeout_s=30) as client,
    ):
        first = (await client.send("Orders", b"unpaid")).queue_offset
        async with client.consumer("billing", "Orders", from_="first") as consumer:
            (await anext(aiter(consumer))).reject()
            await visitor.wait_for(f"/message?{QUEUE}&offset={first}", "Dead letter · billing")
        letters = "topic=%25DLQ%25billing&broker=broker-a&queue=0"
        await visitor.wait_for(f"/topic/queue?{letters}", "Resend all")

        page = await visitor.submit(f"/group/resend?{letters}&first={first}&count=2")

        progress = f"Stopped at offset {first + 1}, after resending 1 dead letter"
        assert progress in page.text
        assert progress in changes[-1]["reason"]
        await visitor.wait_for("/topic?name=%25RETRY%25billing", "unpaid")


async def test_an_offset_reset_matches_its_preview():
    async with open_orders() as (visitor, _):
        await visitor.submit("/topic/send", topic="Orders", body="one")
        for target, preview, lag in [
            ("end", "0 messages again and skips 1 message", 0),
            ("time&time=2020-01-01T10:00", "1 message again and skips 0 messages", 1),
        ]:
            path = f"/group/reset?group=billing&topic=Orders&to={target}"
            assert preview in (await visitor.get(path)).text
            await visitor.submit(path)
            assert f"Ready {lag} In flight" in (await visitor.get("/group?name=billing")).text


async def test_lists_are_paged_and_filtered(monkeypatch):
    monkeypatch.setattr(page_request, "ROWS_MAX", 1)
    async with open_orders() as (visitor, admin):
        await admin.update_topic("Payments")
        page = await visitor.wait_for("/topics?page=9", "2 to 2 of 2")
        assert "Orders" not in page.text
        assert "Payments" in (await visitor.get("/topics?q=PAY")).text
        assert "Application 1 " in (await visitor.get("/groups")).text


async def test_invalid_form_fields_are_explained():
    good = {"topic": "Orders", "group": "billing", "broker": "broker-a", "queue": 0, "to": "time"}
    bad = [
        dict.fromkeys(("name", "topic", "q", "node"), "订单 <i>"),
        dict.fromkeys(("name", "offset", "page", "time", "count"), "9" * 18),
        dict.fromkeys(("queue", "kind", "span", "q"), "-1\0"),
    ]
    async with open_orders() as (visitor, _):
        for path, fields in product(app.PAGES, bad):
            page = await visitor.get(link(path, **good | fields))
            assert page.status < 500, (path, fields, page.text)
            assert b"<i>" not in page.body
        page = await visitor.submit("/topic/send", topic="no blanks", body="what was typed")
        assert (409, True) == (page.status, "what was typed" in page.text)


@pytest.mark.not_awkward("follower", reason="it needs a broker group of one member")
async def test_the_only_voter_cannot_be_removed():
    async with open_orders() as (visitor, _):
        await visitor.wait_for("/consensus/remove?broker=broker-a&node=n0", "the only voter")


async def test_foreign_hosts_and_cross_site_forms_are_rejected(changes):
    async with open_orders() as (visitor, _):
        for host, status in [("other.test", 421), ("console.test:1", 200), ("[::1]:1", 200)]:
            page = await visitor.get("/topic/send", Host=host)
            assert status == page.status
            assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        form = page.fields | {"topic": "Orders", "body": "x"}
        for path in app.FORMS.keys() - {"/sign-out"}:  # Without a session, that does nothing.
            assert 403 == (await Visitor(visitor.port).post(path, form)).status
        assert 403 == (await visitor.post("/topic/send", form, Origin="http://other.test")).status
        assert 413 == (await visitor.post("/topic/send", form | {"body": "x" * 300_000})).status
        assert [] == changes


async def test_each_user_can_view_and_change_only_what_its_policies_allow(
    tmp_path, monkeypatch, changes
):
    ClusterKeys.create(tmp_path / "key")
    monkeypatch.setenv("DLEDGER_ACCESS_KEY", "root")  # Visitors must not get this key.
    monkeypatch.setenv("DLEDGER_SECRET_KEY", "a secret")
    async with open_orders(tmp_path / "key", one_group=True) as (visitor, admin):
        await admin.create_user("ada", "a secret")
        await admin.allow("ada", ["Topic:Orders"], ["Get"])
        await admin.create_user("root", "a secret", super_user=True)
        root, ada = await signed_in(visitor.port, "root"), await signed_in(visitor.port, "ada")
        await root.submit("/topic/send", topic="Orders", body="for ada")

        for path, private in [
            ("/", "broker-a"),
            ("/consensus", "broker-a"),
            ("/topics", "Orders"),
            ("/groups", "billing"),
            ("/group?name=billing", "Ready"),
        ]:
            assert private in (await root.get(path)).text
            assert private not in (await ada.get(path, **{"X-Refresh": "1"})).text
            assert (await visitor.get(path)).headers["Location"].startswith("/sign-in")
        await ada.wait_for(f"/message?{QUEUE}&offset={await first_offset(admin)}", "for ada")
        assert 403 == (await ada.submit("/topic/send", topic="Orders", body="x")).status
        assert ("console.change_refused", "ada") == (changes[-1]["event"], changes[-1]["user"])
        assert 403 == (await visitor.submit("/sign-in", user="root", secret="a typo")).status

        await admin.update_user("ada", enabled=False)
        await admin.wait_applied()
        assert 303 == (await ada.get("/topic?name=Orders")).status
        same_cookie = Visitor(visitor.port, root.cookie)
        assert 403 == (await root.post("/sign-out", {"token": "forged"})).status
        await root.post("/sign-out", (await root.get("/")).fields)
        assert 303 == (await same_cookie.get("/")).status


async def test_pages_report_that_no_name_server_responds(reserved_port):
    async with open_console(f"127.0.0.1:{reserved_port}") as port:
        assert "cannot be reached" in (await Visitor(port).get("/")).text
        assert 503 == (await Visitor(port).get("/topics")).status
