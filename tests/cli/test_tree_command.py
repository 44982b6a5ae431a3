"""Tests of `dledger tree` against a real name server, and a broker that lacks the request."""

import json

import pytest
from attrs import evolve

from dledger_py.actors.incarnation import State
from dledger_py.namesrv.app import NameServer

UNSUPPORTED = "it does not report its tasks, because it runs release 0.11 or Apache RocketMQ"


@pytest.fixture
def _failing_chore(monkeypatch):
    def tree(name_server):
        root = name_server.supervisor.tree()
        server, chores = root.children
        expiry, *others = chores.children
        expiry = evolve(
            expiry,
            state=State.BACKING_OFF,
            incarnations=5,
            is_failing=True,
            last_error="Bug('\x1b')",
        )
        return evolve(root, children=(server, evolve(chores, children=(expiry, *others))))

    monkeypatch.setattr(NameServer, "tree", tree)


@pytest.mark.usefixtures("_failing_chore")
def test_every_server_is_listed_with_its_tasks_or_the_reason_for_having_none(dledger, fake):
    ended = dledger("tree", "-n", fake.name_server, "--crashed")
    old, down, name_server = ended.out.split("\n\n")

    assert 1 == ended.code
    assert f"n0 of broker-a: {UNSUPPORTED}" == old
    assert down.startswith("n3 of broker-a: ")
    assert "cannot be reached" in down
    assert [
        f"name server {fake.name_server}",
        "#Task            #State                #Restarts  #Last Error",
        "chores           running                       0",
        "  broker expiry  backing off, failing          4  Bug(' ')",
    ] == name_server.splitlines()


def test_trees_as_json(dledger, fake):
    old, _down, name_server = json.loads(dledger("tree", "-n", fake.name_server, "--json").out)

    assert ["member", "n0", UNSUPPORTED] == [old[key] for key in ("kind", "node", "error")]
    assert ("name server", None) == (name_server["kind"], name_server["error"])
    assert {
        "name": "broker expiry",
        "parents": ["chores"],
        "state": "running",
        "failing": False,
        "restarts": 0,
        "lastError": "",
    } == name_server["tasks"][2]


def test_members_can_be_selected(dledger, fake):
    selected = dledger("tree", "-n", fake.name_server, "-b", "broker-a", "--node", "n0")
    misspelt = dledger("tree", "-n", fake.name_server, "--node", "m0")

    assert (0, f"n0 of broker-a: {UNSUPPORTED}\n") == (selected.code, selected.out)
    assert 1 == misspelt.code
    assert "no such member (members: n0 of broker-a, n3 of broker-a)" in misspelt.err
