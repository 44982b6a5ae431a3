"""Fills the lists of a consumer group's jobs, and follows their links."""

import html
import re

from dledger_py.admin import jobs
from dledger_py.client import connect
from tests.console.scenes import MARKUP

GROUP = "/group?name=billing"
RETRYING, SCHEDULED, DEAD = (
    f"/group/jobs?group=billing&state={state.key}" for state in jobs.LISTED_STATES
)


async def add_jobs(admin, visitor, *, retrying=0, scheduled=0, dead=0, expected="", **keys):
    """Add jobs with bodies such as `dead-0`, and wait until the group's page counts them."""
    async with connect(admin.name_servers, timeout_s=30, **keys) as client:
        for state, count in {"retrying": retrying, "dead": dead, "scheduled": scheduled}.items():
            for number in range(count):
                delay = 3600 * (number + 1) if state == "scheduled" else None
                await client.send("Orders", f"{state}-{number} {MARKUP}", tag=MARKUP, delay=delay)
        async with client.pop_consumer("billing", "Orders", from_="first") as consumer:
            for _ in range(retrying + dead):
                message = await anext(consumer)
                try:
                    raise KeyError(MARKUP)
                except KeyError as error:
                    if message.body.startswith(b"dead"):
                        message.reject(error)
                    else:
                        message.nack(retry_after=3600, reason=error)
    await visitor.wait_for(
        DEAD, expected or f"Retrying {retrying} Scheduled {scheduled} Dead {dead}"
    )


def links(page, label):
    """Return the addresses of the links whose text starts with *label*."""
    assert b"<i>" not in page.body
    found = re.findall(rf'<a [^>]*href="([^"]*)"[^>]*>{label}', page.body.decode())
    return [html.unescape(address) for address in found]


async def follow(visitor, page):
    assert 303 == page.status, page.text
    return await visitor.get(page.headers["Location"])
