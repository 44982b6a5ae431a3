"""Tests that this version offers the complete public interface of every release."""

import json
from pathlib import Path

import pytest

from tests.released.surface import call_works, removals, surface

RELEASES = sorted(Path(__file__).parent.glob("*.json"))

WITHDRAWN = {
    "setting deduplication_not_in of broker",
    "dledger_py.worker.RunningWorker(): arguments",  # Only `Worker.running` creates one.
}
"""What was removed on purpose. The release notes give the upgrade step if a program needs one."""


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_nothing_is_removed_from_a_released_interface(release) -> None:
    assert set() == set(removals(json.loads(release.read_text()), surface())) - WITHDRAWN


def test_each_kind_of_removal_is_detected() -> None:
    offered = surface()
    left = json.loads(json.dumps(offered))
    del left["python"]["dledger_py.client"]["connect"]
    del left["python"]["dledger_py.client"]["Message"]["members"]["body"]
    left["python"]["dledger_py.client.errors"]["ClientError"]["bases"].clear()
    left["python"]["dledger_py.admin"]["Admin"]["members"]["topic_list"] = ["self", "more"]
    del left["commands"]["dledger cluster up"]
    left["commands"]["dledger admin clusterList"].remove("--json")
    left["settings"]["broker"].remove("ledger.peers")
    left["requests"].remove(10)

    assert [
        "dledger_py.admin.Admin.topic_list(): arguments",
        "dledger_py.client.Message.body",
        "dledger_py.client.connect",
        "dledger_py.client.errors.ClientError is not a subclass of Exception",
        "dledger cluster up",
        "dledger admin clusterList --json",
        "setting ledger.peers of broker",
        "request 10",
    ] == [loss for loss in removals(offered, left) if "BaseException" not in loss]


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
