"""Tests of the message states on the console's pages."""

import re
from datetime import timedelta

import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import groups, message_states
from dledger_py.client import connect
from dledger_py.console import states
from tests.console.scenes import MARKUP, open_orders, signed_in
from tests.losses import first_offset

pytestmark = pytest.mark.usefixtures("patient_console")

HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def _patient_states(monkeypatch):
    for name in ("TOTALS_TIMEOUT_S", "LOCATE_TIMEOUT_S"):
        monkeypatch.setattr(states, name, 30)


async def test_every_page_shows_the_states_that_the_brokers_report(monkeypatch):
    async with (
        open_orders(one_group=True) as (visitor, admin),
        connect(admin.name_servers, timeout_s=30) as client,
    ):
        await client.send("Orders", b"later", keys="later", delay=HOUR)
        for path in ("/topic?name=Orders", "/topic/queue?topic=Orders&broker=broker-a&queue=0"):
            text = (await visitor.get(path)).text
            assert ("1 delayed message is scheduled" in text, "empty" in text) == (True, False)
        assert "Orders 1 0 1 0 B" in (await visitor.get("/topics")).text
        await client.send("RMQ_SYS_TRACE_TOPIC", b"a trace", keys="traced")
        assert " sent " not in (await visitor.get("/messages?q=traced")).text
        assert "has not reached its topic" in (await visitor.get("/messages?q=later")).text

        receipts = [await client.send("Orders", key, keys=key) for key in ("dead", "retry")]
        async with client.pop_consumer("billing", "Orders", from_="first") as consumer:
            (await anext(consumer)).reject(f"{MARKUP}\nsecond line")
            (await anext(consumer)).nack(retry_after=3600)
        for _ in range(3):
            await client.send("Orders", b"new")

        figures = "Ready 3 In flight 0 Retrying 1 Blocked 0 Scheduled 1 Dead 1"
        await visitor.wait_for("/group?name=billing", figures)
        assert re.search(
            f"{figures} Oldest ready \\d+ sec.* billing", (await visitor.get("/")).text
        )
        for path in ("/groups", "/topic?name=Orders"):
            assert re.search(r"\d 3 0 1 0 1 1 \d+ second", (await visitor.get(path)).text)
        text = (await visitor.get("/topic/delete?name=Orders")).text
        assert "4 unfinished messages of billing (3 ready, 1 retrying) and 1 scheduled" in text
        first = receipts[0].queue_offset
        dead = f"billing Dead 1 failed attempt Last error: {MARKUP}"
        for path, pattern in [
            ("/messages?q=later&topic=Orders", "billing Scheduled Next delivery: .*, in .* min"),
            ("/messages?q=retry", "billing Retrying 1 failed attempt Next delivery: .*, in .* min"),
            (f"/messages?q={receipts[0].message_id}", dead),
            (f"/message?topic=Orders&broker=broker-a&queue=0&offset={first}", dead),
        ]:
            page = await visitor.get(path)
            assert re.search(pattern, page.text), page.text
            assert b"<i>" not in page.body

        await groups.update(admin, "shipping", {})
        monkeypatch.setattr(states, "GROUPS_MAX", 1)
        assert "Messages of 1 of 2 consumer groups" in (await visitor.get("/")).text


async def test_pages_show_offsets_if_the_brokers_cannot_count_states(monkeypatch):
    for request in (message_states.GetMessageCounts, message_states.GetRecordStates):
        unknown = type(request.__name__, (request,), {"code": 59_999, "__slots__": ()})
        monkeypatch.setattr(message_states, request.__name__, unknown)
    async with open_orders(one_group=True) as (visitor, admin):
        assert "may be scheduled" in (await visitor.get("/topic?name=Orders")).text
        await visitor.submit("/topic/send", topic="Orders", body="one", keys="k")
        await visitor.submit("/group/reset?group=billing&topic=Orders&to=oldest")
        first = await first_offset(admin)
        warnings = ["1 warning", "2 warnings"][len(await admin.masters(None, None)) - 1]
        for path, text in [
            ("/", f"is available, with {warnings}" if first else "is healthy"),
            ("/groups", "Offset lag Dead letters billing Orders Offline 0 1 0"),
            ("/group?name=billing", "Offset lag 1 In flight"),
            ("/messages?q=k", "billing Unknown"),
            (f"/message?topic=Orders&broker=broker-a&queue=0&offset={first}", "billing Waiting"),
        ]:
            page = await visitor.get(path)
            assert (True, False) == (text in page.text, "Ready" in page.text), page.text


async def test_a_user_sees_only_the_states_of_the_groups_that_it_may_view(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    async with open_orders(tmp_path / "key") as (visitor, admin):
        await admin.create_user("ada", "a secret")
        await admin.allow("ada", ["Topic:Orders", "Cluster:*"], ["Get", "Pub"])
        await groups.reset(admin, "billing", "Orders", at_ms=0)
        ada = await signed_in(visitor.port, "ada")
        await ada.submit("/topic/send", topic="Orders", body="one", keys="k")

        for path in ("/", "/topic?name=Orders", "/messages?q=k"):
            page = await ada.get(path)
            assert (200, False) == (page.status, "Ready" in page.text)
        await admin.allow("ada", ["Group:billing"], ["Get"])
        assert "billing Ready" in (await ada.get("/messages?q=k")).text
        assert "Ready 1 In flight" in (await ada.get("/group?name=billing")).text


async def test_a_dead_letter_that_a_user_may_not_read_is_not_shown_as_finished(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    async with open_orders(tmp_path / "key") as (visitor, admin):
        await admin.create_user("ada", "a secret")
        await admin.allow("ada", ["Topic:Orders", "Group:billing"], ["Pub", "Sub", "Get"])
        ada = await signed_in(visitor.port, "ada")
        keys = {"access_key": "ada", "secret_key": "a secret", "timeout_s": 30}
        for key, expected in (("good", "billing Finished"), ("bad", "finished or dead")):
            async with connect(admin.name_servers, **keys) as client:
                await client.send("Orders", b"x", keys=key)
                async with client.pop_consumer("billing", "Orders", from_="first") as consumer:
                    message = await anext(consumer)
                    message.ack() if key == "good" else message.reject()
            assert expected in (await ada.get(f"/messages?q={key}&topic=Orders")).text
