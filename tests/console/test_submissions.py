"""A form acts once, on what its user saw. `browser/check_forms.py` has more cases."""

from unittest.mock import AsyncMock

import pytest
import trio

from dledger_py.admin import groups, jobs
from dledger_py.client import connect
from dledger_py.client.errors import Indefinite
from dledger_py.console import app, submissions
from dledger_py.console.pages import dead_letters
from tests.console.job_lists import DEAD, add_jobs, follow, links
from tests.console.scenes import open_orders
from tests.console.visitor import confirm

pytestmark = pytest.mark.usefixtures("patient_console")


async def test_a_repeated_form_gets_the_first_outcome_for_a_while(monkeypatch, changes):
    async with open_orders() as (visitor, _):
        fields = (await visitor.get("/topic/send")).fields | {"topic": "Orders", "body": "one"}
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(visitor.post, "/topic/send", fields)
        await visitor.get("/")  # This takes the notice.
        page = await follow(visitor, await visitor.post("/topic/send", fields))
        assert (1, True) == (len(changes), changes[0]["message_id"] in page.text)
        assert "The message was stored" in page.text

        monkeypatch.setattr(submissions, "REPEAT_S_MAX", -1)
        assert "has been submitted before" in (await visitor.post("/topic/send", fields)).text
        await visitor.submit("/topic/send", topic="Orders", body="one")
        assert 2 == len(changes)


async def test_a_change_is_refused_if_it_has_become_costly_since_its_preview():
    async with open_orders() as (visitor, admin):
        await groups.reset(admin, "billing", "Orders", at_ms=0)
        pages = {
            "/topic/delete": await visitor.get("/topic/delete?name=Orders"),
            "/group/unsubscribe": await visitor.get(
                "/group/unsubscribe?group=billing&topic=Orders"
            ),
            "/group/reset": await visitor.get("/group/reset?group=billing&topic=Orders&to=end"),
            "/group/purge": await visitor.get(
                "/group/purge?group=billing&topic=Orders&step=preview"
            ),
        }
        async with connect(admin.name_servers, timeout_s=30) as client:
            await client.send("Orders", b"after the previews")

        for path, page in pages.items():
            assert "the preview did not show this" in (await confirm(visitor, path, page)).text

        await visitor.wait_for("/group?name=billing", "Ready 1")
        assert 303 == (await visitor.submit("/topic/delete?name=Orders")).status


async def test_a_long_resend_outlives_its_request_and_shows_its_progress(monkeypatch):
    may_resend, resend_from = trio.Event(), dead_letters._resend_from

    async def wait_and_resend(ctx, *arguments):
        assert trio.current_effective_deadline() > trio.current_time() + app.REQUEST_TIMEOUT_S
        await may_resend.wait()
        await resend_from(ctx, *arguments)

    monkeypatch.setattr(dead_letters, "_resend_from", wait_and_resend)
    monkeypatch.setattr(submissions, "PATIENCE_S", 0)
    monkeypatch.setattr(submissions, "REPEAT_S_MAX", -1)
    async with open_orders() as (visitor, admin):
        await add_jobs(admin, visitor, dead=3)
        page = await visitor.get(*links(await visitor.get(DEAD), "Resend all"))

        address = (await visitor.start("/group/resend", page.fields)).headers["Location"]

        await visitor.wait_for(address, "Resending dead letters to billing 0 of 3")
        assert [address] == links(await visitor.get("/topics"), "Show the progress")
        may_resend.set()
        await visitor.wait_for(DEAD, "Dead 0")
        done = await follow(visitor, await visitor.post("/group/resend", page.fields))
        assert "Resent 3 dead letters" in done.text
        assert "Resent 3 dead letters" in (await follow(visitor, await visitor.get(address))).text


async def test_a_resend_that_cannot_list_its_dead_letters_says_that_nothing_changed(monkeypatch):
    async with open_orders() as (visitor, admin):
        await add_jobs(admin, visitor, dead=1)
        page = await visitor.get(*links(await visitor.get(DEAD), "Resend all"))
        monkeypatch.setattr(jobs, "list_jobs", AsyncMock(side_effect=Indefinite("no response")))

        refusal = await confirm(visitor, "/group/resend", page)

        assert (503, True) == (refusal.status, "Nothing was changed" in refusal.text)


async def test_a_setting_that_has_changed_since_its_preview_is_not_overwritten():
    async with open_orders() as (visitor, admin):
        await groups.update(admin, "billing", {"retry_max_times": 3})
        page = await visitor.get("/group/settings?name=billing&step=preview&retryMaxTimes=5")
        await groups.update(admin, "billing", {"retry_max_times": 8})

        refusal = await confirm(visitor, "/group/settings", page)

        assert "has changed to 8 since the preview" in refusal.text
        assert 8 == (await groups.settings(admin, "billing"))[0].config.retry_max_times
