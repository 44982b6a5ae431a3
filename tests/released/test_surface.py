"""Tests that the release notes announce every removal from the previous release's interface."""

import json

import pytest

from tests.released.freeze import frozen_files
from tests.released.release_notes import CURRENT, PREVIOUS, SECTIONS, is_announced
from tests.released.surface import call_works, removals, surface


def test_the_release_notes_name_everything_that_is_removed() -> None:
    interface, _data = frozen_files(PREVIOUS)

    removed = removals(json.loads(interface.read_text()), surface())

    assert {} == {what: names for what, names in removed.items() if not is_announced(names)}


@pytest.mark.parametrize(
    "notes, announces",
    [
        ("- `Admin.health` is removed.", True),
        ("- `Admin` has lost\n  `probe` and `health()`.", True),
        ("- `Admin` is faster.\n- `dledger health` is faster.", False),
        ("`Admin` is faster.\n\n`dledger health` is faster.", False),
        ("- `Admin` reports the health.", False),
        ("- `Admin.health_of` is removed.", False),
    ],
)
def test_only_one_passage_of_this_release_announces_a_removal(
    notes, announces, monkeypatch
) -> None:
    monkeypatch.setitem(SECTIONS, PREVIOUS, "- `Admin.health` is removed.")
    monkeypatch.setitem(SECTIONS, CURRENT, notes)

    assert announces == is_announced(["Admin", "health"])


def test_each_kind_of_removal_is_detected() -> None:
    offered = surface()
    left = json.loads(json.dumps(offered))
    del left["python"]["dledger_py.client"]["connect"]
    del left["python"]["dledger_py.client"]["Message"]["members"]["body"]
    left["python"]["dledger_py.client.errors"]["ClientError"]["bases"].remove("Exception")
    left["python"]["dledger_py.admin"]["Admin"]["members"]["topic_list"] = ["self", "more"]
    del left["python"]["dledger_py.worker"]
    del left["commands"]["dledger cluster up"]
    left["commands"]["dledger admin clusterList"].remove("--json")
    left["settings"]["broker"].remove("ledger.peers")
    left["requests"].remove(10)

    assert {
        "dledger_py.admin.Admin.topic_list(): arguments": ["Admin", "topic_list"],
        "dledger_py.client.Message.body": ["Message", "body"],
        "dledger_py.client.connect": ["connect"],
        "dledger_py.client.errors.ClientError is not a subclass of Exception": [
            "ClientError",
            "Exception",
        ],
        "dledger_py.worker": ["worker"],
        "dledger cluster up": ["up"],
        "dledger admin clusterList --json": ["clusterList", "--json"],
        "setting ledger.peers of broker": ["ledger", "peers"],
        "request 10": ["10"],
    } == removals(offered, left)


@pytest.mark.parametrize(
    "old, new, works",
    [
        ("a b=", "a b=", True),
        ("a b=", "a b= *c=", True),
        ("a b=", "a b= c=", True),
        ("a *b=", "a b=", True),
        ("a *b=", "a **kwargs", True),
        ("a", "a *args **kwargs", True),
        ("a b", "b a", False),
        ("a b=", "a b", False),
        ("a b=", "a", False),
        ("a b=", "a *b=", False),
        ("a", "a b", False),
        ("a", "a *b", False),
        ("*args", "a=", False),
    ],
)
def test_signature_compatibility_is_evaluated_correctly(old, new, works) -> None:
    assert works == call_works(old.split(), new.split())
