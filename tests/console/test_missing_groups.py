"""Tests that every page which spans broker groups names one that is missing."""

import pytest
import structlog

from dledger_py.console.app import PAGES
from tests.admin.two_groups import OUTAGES, USER, without_broker_b
from tests.console.scenes import signed_in
from tests.console.spanning_pages import NOTICE, SPANNING
from tests.console.visitor import open_console

pytestmark = [
    pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster"),
    pytest.mark.usefixtures("patient_console"),
]

UNCONCERNED = (
    "/topic/settings?name=OnlyA",
    "/topic/queue?topic=OnlyA&broker=broker-a&queue=0",
    "/topic/send?name=OnlyA",
    "/group/reset?group=billing&topic=OnlyA&to=oldest",
    "/message/body?topic=Both&broker=broker-a&queue=0&offset=0",
    "/group/discard?group=billing&id=broker-a:d0.0",
    "/group/purge?group=billing&topic=OnlyA&step=preview",
    "/sign-in",
)

ANSWERED_BY_FOLLOWERS = (
    *("/users", "/user?name=ann", "/user/settings?name=ann", "/user/quotas?name=ann"),
    *("/user/secret?name=ann", "/user/delete?name=ann", "/user/policy?name=ann"),
    "/user/revoke?name=ann&resource=Topic:Both",
    "/user/create?step=preview&name=bob",
)

NOT_SPANNING = {
    # These show each broker group with its own state, or concern only one.
    *("/consensus", "/consensus/transfer", "/consensus/add", "/consensus/remove"),
    *("/servers", "/progress"),
    "/{unknown:path}",
}


def test_every_page_is_in_one_of_these_tables():
    urls = (*SPANNING, *ANSWERED_BY_FOLLOWERS, *UNCONCERNED, *NOT_SPANNING)
    paths = {url.partition("?")[0] for url in urls}
    assert set(PAGES) == paths


@pytest.fixture(scope="module", params=OUTAGES)
def cluster(request, tmp_path_factory):
    with (
        structlog.testing.capture_logs(),
        without_broker_b(tmp_path_factory.mktemp("two"), request.param) as scene,
    ):
        yield scene


async def test_a_page_names_the_missing_group_unless_that_cannot_concern_it(cluster):
    wrong = {}
    async with open_console(cluster.address) as port:
        visitor = await signed_in(port, USER)
        for url in (*SPANNING, *UNCONCERNED):
            page = await visitor.get(url)
            if (
                (NOTICE in page.text) != (url in SPANNING)
                or SPANNING.get(url, "") not in page.text
                or page.status not in ((200,) if SPANNING.get(url, "all") else (200, 503))
            ):
                wrong[url] = page.status, page.text

    assert {} == wrong


@pytest.mark.parametrize("cluster", ["killed"], indirect=True)
async def test_a_page_about_users_names_a_group_that_is_silent(cluster):
    async with open_console(cluster.address) as port:
        visitor = await signed_in(port, USER)
        pages = {url: await visitor.get(url) for url in ANSWERED_BY_FOLLOWERS}

    assert {} == {
        url: page.text
        for url, page in pages.items()
        if page.status != 200 or NOTICE not in page.text
    }


@pytest.mark.parametrize("cluster", ["killed"], indirect=True)
async def test_the_overview_shows_the_members_and_leaders_of_each_machine(cluster):
    async with open_console(cluster.address) as port:
        page = await (await signed_in(port, USER)).get("/")

    machines = page.text.partition("Machines")[2].partition("Disks")[0]
    assert "n0 127.0.0.1 1 of 1 broker-a leader" in " ".join(machines.split())


async def test_a_cached_list_keeps_its_notice(cluster):
    async with open_console(cluster.address) as port:
        visitor = await signed_in(port, USER)
        await visitor.get("/groups?q=nothing")
        page = await visitor.get("/groups?q=nothing", **{"X-Refresh": "1"})

    assert NOTICE in page.text


async def test_a_change_that_would_omit_a_group_is_not_reported_as_done(cluster):
    async with open_console(cluster.address) as port:
        visitor = await signed_in(port, USER)
        page = await visitor.submit(
            "/group/reset?group=audit&topic=Both&to=oldest",
            group="audit",
            topic="Both",
            to="oldest",
        )

    assert page.status in (409, 503), page.text
