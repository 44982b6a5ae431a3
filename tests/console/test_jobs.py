"""Tests of the pages that list and manage a consumer group's jobs."""

import json
import re

import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import job_actions, jobs
from dledger_py.admin.messages import dead_letters
from dledger_py.client import connect
from dledger_py.console.formats import link
from dledger_py.console.pages import dead_letter_selection
from dledger_py.console.pages import jobs as job_pages
from dledger_py.worker import Worker
from tests.admin.task_bodies import celery, django
from tests.admin.two_groups import USER, open_two_groups
from tests.console.job_lists import DEAD, GROUP, RETRYING, SCHEDULED, add_jobs, follow, links
from tests.console.scenes import MARKUP, open_orders, signed_in
from tests.console.visitor import Visitor, confirm, open_console, preview

pytestmark = pytest.mark.usefixtures("patient_console")


def selection(path, page):
    ids = re.findall(r'name="id" value="([^"]*)"', page.body.decode())
    return link(path, group="billing", id=ids)


def make_unknown(monkeypatch, module, name):
    """Give a request a code that the brokers do not know, as if they were older."""
    unknown = type(name, (getattr(module, name),), {"code": 59_999, "__slots__": ()})
    monkeypatch.setattr(module, name, unknown)


async def test_the_group_page_shows_the_attempts_and_delays_of_its_worker():
    app = Worker()

    @app.handler("Orders", group="billing", attempts=50, backoff=[10, 90])
    async def bill(order: str): ...

    async with open_orders() as (visitor, admin), app.running(admin.name_servers):
        await visitor.wait_for(GROUP, "bill (attempts: 50; delays: 10s, 1m30s)")


async def test_tasks_are_shown_as_calls_and_selected_by_name():
    async with open_orders() as (visitor, admin):
        async with connect(admin.name_servers, timeout_s=30) as client:
            await client.send("Orders", celery("shop.mail", "(7,)"), tag="shop.mail", delay=3600)
            for task in ("shop.remind", "shop.charge", "shop.remind"):
                await client.send("Orders", django(task, 4711, MARKUP), tag=task)
            async with client.pop_consumer("billing", "Orders", from_="first") as consumer:
                for _ in range(3):
                    with pytest.raises(json.JSONDecodeError) as caught:
                        json.loads("")
                    (await anext(consumer)).reject(caught.value)
        await visitor.wait_for(DEAD, "Scheduled 1 Dead 3")

        scheduled = await visitor.get(SCHEDULED)
        for label in (r"mail\(7\)", "Cancel"):
            assert "mail(7)" in (await visitor.get(*links(scheduled, label))).text
        page = await visitor.get(links(await visitor.get(DEAD), "shop.remind")[0])
        assert (2, 0) == (page.text.count(f"remind(4711, '{MARKUP}')"), page.text.count("charge"))
        letter = await follow(visitor, await visitor.get(links(page, r"remind\(")[0]))
        assert b"<h1>shop.remind</h1>" in letter.body
        assert ("test_jobs.py" in letter.text, "decoder.py" in letter.text) == (True, False)
        assert "decoder.py" in (await visitor.get(*links(letter, "Show all frames"))).text
        assert "Resend 2 dead" in (await visitor.get(*links(page, "Resend all"))).text
        await confirm(visitor, "/group/discard", await visitor.get(*links(page, "Discard all")))
        assert ["shop.charge"] == [
            job.tag for job in (await jobs.list_jobs(admin, "billing", "dead")).jobs
        ]


async def test_jobs_are_listed_in_pages_and_shown_as_text(monkeypatch):
    monkeypatch.setattr(job_pages, "PAGE_JOBS", 2)
    async with open_orders() as (visitor, admin):
        assert "There are no dead letters" in (await visitor.get(DEAD)).text
        await add_jobs(admin, visitor, retrying=3, scheduled=3, dead=3)
        assert [RETRYING, SCHEDULED, DEAD] == links(await visitor.get(GROUP), "3<")

        opened = {}
        for state, path in {"retrying": RETRYING, "scheduled": SCHEDULED, "dead": DEAD}.items():
            first = await visitor.get(path)
            second = await visitor.get(*links(first, "Next"))
            assert ([], [path]) == (links(second, "Next"), links(second, "First page"))
            numbers = re.findall(rf"{state}-(\d)", first.text + second.text)
            assert ["0", "1", "2"] == sorted(numbers)
            assert (state != "scheduled") == (f"KeyError: '{MARKUP}'" in second.text)
            opened[state] = await visitor.get(*links(second, f"{state}-"))

        assert f"1 failed attempt Last error KeyError: '{MARKUP}'" in opened["retrying"].text
        assert f"{MARKUP} · Due in 3 hours" in opened["scheduled"].text
        download = await visitor.get(*links(opened["scheduled"], "Download"))
        assert f"scheduled-2 {MARKUP}".encode() == download.body
        letter = await follow(visitor, opened["dead"])
        assert (1, [DEAD]) == (letter.text.count("in add_jobs"), links(letter, "Dead letters"))
        assert "does not exist" in (await visitor.get(f"{DEAD}&topic=Other")).text

        for path, status in [
            (f"{DEAD}&cursor=x", 400),
            ("/group/jobs?group=absent", 404),
            ("/group/job?group=billing&id=x", 400),
            ("/group/run?group=billing&id=broker-a:d0.0", 400),
            ("/group/resend?group=billing&id=broker-a:d9999999999.0", 400),
            ("/group/discard?group=billing&id=broker-a:Orders:p0.0.1.1", 400),
        ]:
            assert status == (await visitor.get(path)).status, path
        async with open_console(admin.name_servers[0], read_only=True) as port:
            for path in (RETRYING, DEAD, links(await visitor.get(RETRYING), "retrying-")[0]):
                page = await Visitor(port).get(path)
                assert (200, False) == (page.status, "…" in page.text)


async def test_waiting_jobs_are_run_cancelled_and_purged_after_previews(changes):
    async with open_orders() as (visitor, admin):
        await add_jobs(admin, visitor, retrying=3, scheduled=2, dead=1)
        run = links(await visitor.get(RETRYING), "Run now")[0]
        page, other_tab = await visitor.get(run), await visitor.get(run)
        assert f"Tag {MARKUP} Body retrying-" in page.text
        assert ("delivered to billing now" in page.text, b"<i>" in page.body) == (True, False)
        await visitor.wait_for(RETRYING, "Retrying 3")
        done = await follow(visitor, await confirm(visitor, "/group/run", page))
        assert "The job is ready to run" in done.text
        await visitor.wait_for(GROUP, "Ready 1 In flight 0 Retrying 2")
        assert "is not waiting" in (await confirm(visitor, "/group/run", other_tab)).text

        page = await visitor.get(links(await visitor.get(SCHEDULED), "Cancel")[0])
        assert "dropped for every consumer group of Orders" in page.text
        done = await follow(visitor, await confirm(visitor, "/group/cancel", page))
        assert ["scheduled-1"] == re.findall(r"scheduled-\d", done.text)

        assert 200 == (await visitor.get(*links(await visitor.get(GROUP), "Purge"))).status
        for choice, effect, left in [
            ("keep", "1 ready, 0 in flight, 2 retrying and 0 blocked. Scheduled messages are", 1),
            ("drop", "Every consumer group of Orders loses 1 scheduled message", 0),
        ]:
            fields = {"group": "billing", "topic": "Orders", "scheduled": choice}
            page = await preview(visitor, "/group/purge", **fields)
            assert effect in page.text
            await confirm(visitor, "/group/purge", page)
            await visitor.wait_for(DEAD, f"Retrying 0 Scheduled {left} Dead 1")
        actions = [entry["action"] for entry in changes if entry["event"] == "console.changed"]
        assert ["run_job", "cancel_job", "purge_queue", "purge_queue"] == actions


async def test_dead_letters_are_resent_once_or_discarded(monkeypatch):
    monkeypatch.setattr(job_pages, "PAGE_JOBS", 2)
    monkeypatch.setattr(dead_letter_selection, "PAGE_JOBS_MAX", 2)
    async with open_orders() as (visitor, admin):
        await add_jobs(admin, visitor, dead=5)
        hint = await follow(visitor, await visitor.get("/group/discard?group=billing"))
        assert "Select some dead letters" in hint.text
        discarded = links(hint, "dead-")[0]
        page = await visitor.get(selection("/group/discard", hint))
        await visitor.wait_for(DEAD, "Dead 5")
        done = await follow(visitor, await confirm(visitor, "/group/discard", page))
        assert "Discarded 2 dead letters. Retrying 0 Scheduled 0 Dead 3" in done.text
        assert "cannot be resent" in (await visitor.get(selection("/group/resend", hint))).text
        letter = await follow(visitor, await visitor.get(discarded))
        assert ("has been discarded" in letter.text, links(letter, "Resend")) == (True, [])
        queues = [await visitor.get(path) for path in links(done, "broker-")]
        assert 2 == sum(queue.text.count("Discarded") for queue in queues)

        resent = links(done, "dead-")[0]
        with monkeypatch.context() as patch:
            patch.setattr(dead_letter_selection, "PREVIEW_S_MAX", 0)
            page = await visitor.get(*links(done, "Resend all"))
        assert "Resend at least 2 dead letters" in page.text
        await add_jobs(admin, visitor, dead=1, expected="Dead 4")
        done = await follow(visitor, await confirm(visitor, "/group/resend", page))
        assert ("Resent 3 dead letters." in done.text, len(links(done, "dead-"))) == (True, 1)
        await visitor.wait_for(GROUP, "Ready 3 In flight")

        monkeypatch.setattr(dead_letters, "SEARCH_TIMEOUT_S", 0)  # Only the mark is found.
        letter = await follow(visitor, await visitor.get(resent))
        await visitor.submit(*links(letter, "Resend again"))
        await visitor.wait_for(GROUP, "Ready 4 In flight")


@pytest.mark.parametrize("is_enforcing", [False, True])
async def test_a_broker_without_jobs_still_shows_dead_letters(monkeypatch, tmp_path, is_enforcing):
    """With access control, a broker denies the requests that it does not know."""
    ClusterKeys.create(tmp_path / "key")
    key_file = tmp_path / "key" if is_enforcing else None
    async with open_orders(key_file, one_group=True) as (visitor, admin):
        keys = {}
        if is_enforcing:
            keys = {"access_key": "ada", "secret_key": "a secret"}
            await admin.create_user("ada", "a secret")
            await admin.allow("ada", ["Topic:Orders", "Group:billing"], ["All"])
            await admin.allow("ada", ["Topic:%DLQ%billing"], ["Get"])
            visitor = await signed_in(visitor.port, "ada")
        await add_jobs(admin, visitor, dead=1, **keys)
        for module, name in [
            (jobs, "ListJobs"),
            (job_actions, "PurgeQueue"),
            (dead_letters, "GetDeadLetterMarks"),
            (dead_letters.job_requests, "GetDeadLetterMarks"),
        ]:
            make_unknown(monkeypatch, module, name)

        assert "cannot list jobs" in (await visitor.get(RETRYING)).text
        queue = await follow(visitor, await visitor.get(DEAD))
        letter = await visitor.get(*links(queue, "dead-0"))
        assert [] == links(letter, "Discard")
        done = await visitor.submit(*links(letter, "Resend"))
        assert "Resent 1 dead letter" in (await follow(visitor, await follow(visitor, done))).text
        page = await preview(visitor, "/group/purge", group="billing", topic="Orders")
        assert (403 if is_enforcing else 409) == page.status

        monkeypatch.setattr(jobs, "ListJobs", jobs.ListJobs.__base__)  # As below feature level 8.
        assert "Resent Newest first" in (await visitor.get(DEAD)).text


@pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster")
async def test_dead_letters_of_two_broker_groups_are_listed_or_linked(monkeypatch, tmp_path):
    async with open_two_groups(tmp_path) as scene, open_console(scene.address) as port:
        visitor = await signed_in(port, USER)
        page = await visitor.get(selection("/group/discard", await visitor.get(DEAD)))
        done = await follow(visitor, await confirm(visitor, "/group/discard", page))
        assert "Discarded 2 dead letters" in done.text
        make_unknown(monkeypatch, jobs, "ListJobs")
        assert 2 == len(links(await visitor.wait_for(DEAD, "cannot list jobs"), "broker-"))


async def test_a_user_sees_and_changes_only_the_jobs_that_its_policies_allow(tmp_path):
    ClusterKeys.create(tmp_path / "key")
    async with open_orders(tmp_path / "key") as (visitor, admin):
        await admin.create_user("root", "a secret", super_user=True)
        await admin.create_user("ada", "a secret")
        root, ada = await signed_in(visitor.port, "root"), await signed_in(visitor.port, "ada")
        await add_jobs(admin, root, retrying=1, dead=1, access_key="root", secret_key="a secret")
        assert 403 == (await ada.get(RETRYING)).status

        await admin.allow("ada", ["Group:billing"], ["Get"])
        assert "retrying-0" not in (await ada.wait_for(RETRYING, "not permitted to read")).text
        assert 403 == (await ada.get(DEAD)).status

        await admin.allow("ada", ["Topic:Orders", "Topic:%DLQ%billing"], ["Get"])
        page, letters = (
            await ada.wait_for(RETRYING, "retrying-0"),
            await ada.wait_for(DEAD, "dead-0"),
        )
        for path in (*links(page, "(?:Run now|Cancel)"), selection("/group/discard", letters)):
            assert 403 == (await ada.get(path)).status
            fields = (await root.get(path)).fields | {"token": page.fields["token"]}
            assert 403 == (await ada.post(path.partition("?")[0], fields)).status
