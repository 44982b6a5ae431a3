"""Saving a form does not undo what somebody else has changed since it was opened."""

import html
import re

import pytest

from dledger_py.admin import User, groups
from tests.admin.two_groups import SECRET, USER, open_two_groups
from tests.console.visitor import Visitor, change, open_console

pytestmark = [
    pytest.mark.usefixtures("patient_console"),
    pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster"),
]


async def open_form(visitor, path):
    """Return the fields that a browser would submit if nothing were edited."""
    body = (await visitor.get(path)).body.decode()
    inputs = re.findall(r'<input (?:type="hidden" )?name="([^"]+)" value="([^"]*)"', body)
    selections = re.findall(r'<select name="([^"]+)">.*?value="([^"]*)" selected', body, re.DOTALL)
    return {name: html.unescape(value) for name, value in (*inputs, *selections)}


async def test_only_the_edited_fields_are_saved(tmp_path):
    async with open_two_groups(tmp_path) as scene, open_console(scene.address) as port:
        admin, visitor = scene.admin, Visitor(port)
        await visitor.submit("/sign-in", user=USER, secret=SECRET)
        settings = await open_form(visitor, "/group/settings?name=audit")
        attributes = await open_form(visitor, "/group/attributes?group=audit")
        user = await open_form(visitor, "/user/settings?name=ann")
        quotas = await open_form(visitor, "/user/quotas?name=ann")
        await groups.update(admin, "audit", {"retry_max_times": 3}, attributes="+priority.factor=9")
        await admin.update_user("ann", enabled=False)
        await admin.set_quota("user", "ann", "send", bytes_per_second=4096)
        rate = "send.quota.messages.per.second"

        await change(visitor, "/group/settings", **settings | {"retryQueueNums": "2"})
        await visitor.post("/group/attributes", attributes | {"priority.retries": "last"})
        await change(visitor, "/user/settings", **user | {"type": "super"})
        await change(visitor, "/user/quotas", **quotas | {rate: "5"})

        config = (await groups.settings(admin, "audit"))[0].config
        assert (3, 2) == (config.retry_max_times, config.retry_queue_nums)
        assert {"priority.factor": "9", "priority.retries": "last"} == config.attributes
        assert User(name="ann", super_user=True, enabled=False) in await admin.users()
        quota = (await admin.quotas())[0]
        assert (5, 4096) == (quota.messages_per_second, quota.bytes_per_second)
