"""Tests that a late change of a topic or a consumer group does not undo a later command."""

import pytest

from dledger_py.admin import Admin, groups
from dledger_py.client.errors import Indefinite, ResponseError
from dledger_py.remoting.commands.versions import UNKNOWN_VERSION
from tests.broker.peers.cluster import A, open_cluster

TOPIC = (lambda admin: admin.update_topic("x"), lambda admin: admin.delete_topic("x"), "topics")
GROUP = (
    lambda admin: groups.update(admin, "x", {}),
    lambda admin: groups.delete(admin, "x", clean=True),
    "groups",
)


async def give_up(monkeypatch, admin, command):
    """Run a command whose change is held back, and return a function that delivers that change."""
    held_back, ask_once = [], Admin._ask_once

    async def hold_back(admin, address, request, *arguments):
        if getattr(request, "ledger_version", UNKNOWN_VERSION) == UNKNOWN_VERSION:
            return await ask_once(admin, address, request, *arguments)
        held_back.append((address, request, *arguments))
        raise Indefinite("there was no response")

    with monkeypatch.context() as patch:
        patch.setattr(Admin, "_ask_once", hold_back)
        with pytest.raises(Indefinite):
            await command(admin)
    return lambda: ask_once(admin, *held_back[0])


@pytest.mark.parametrize(("create", "delete", "table"), [TOPIC, GROUP], ids=["topic", "group"])
async def test_a_late_change_does_not_undo_the_next_command(
    tmp_path, monkeypatch, create, delete, table
):
    async with open_cluster(tmp_path, A) as cluster:
        admin, definitions = cluster.admin, getattr(cluster.leader(A).state, table)

        for late, later, exists in ((create, delete, False), (delete, create, True)):
            deliver = await give_up(monkeypatch, admin, late)
            await later(admin)

            with pytest.raises(ResponseError, match="'x' has changed"):
                await deliver()
            assert exists == ("x" in definitions)


async def test_a_late_change_takes_effect_if_only_other_topics_have_changed(tmp_path, monkeypatch):
    async with open_cluster(tmp_path, A) as cluster:
        deliver = await give_up(monkeypatch, cluster.admin, TOPIC[0])
        await cluster.admin.update_topic("y")

        await deliver()

        assert "x" in cluster.leader(A).state.topics
