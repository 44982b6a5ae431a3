"""Tests that the API reference shows what applications need, and no plumbing.

The functions here select names as `docs/conf.py` does, so the tests do not need Sphinx.
"""

import inspect

import pytest

from dledger_py import client, ledger, worker
from dledger_py.client import errors, sync

POPPING = "receive_nowait stop wait_ready"
LITE = f"{POPPING} subscribe subscriptions unsubscribe"

MEMBERS = {
    client.Consumer: "queues seek stop",
    client.PopConsumer: POPPING,
    client.LiteConsumer: LITE,
    sync.Consumer: "queues receive seek stop",
    sync.PopConsumer: f"{POPPING} receive",
    sync.LiteConsumer: f"{LITE} receive",
    ledger.Ledger: """
        propose propose_all commit read_barrier read_barrier_nowait trim
        log first_position committed_position applied_index
        view current alone wait_current wait_replayed on_role_change peer_address statistics
        members on_members_change add_member remove_member replace_member
        transfer_leadership best_successor set_electable
    """,
}
"""The classes that the library itself calls as much as applications do."""


def shown_members(cls):
    return {
        name
        for name, member in inspect.getmembers(cls)
        if not name.startswith("_") and ":meta private:" not in (inspect.getdoc(member) or "")
    }


@pytest.mark.parametrize("cls", MEMBERS, ids=lambda cls: f"{cls.__module__}.{cls.__name__}")
def test_a_class_shows_only_the_members_for_applications(cls):
    assert set(MEMBERS[cls].split()) == shown_members(cls)


def test_the_constructors_that_only_the_library_calls_are_hidden():
    clients = (client.Client, client.Message, client.Transaction, sync.Client, sync.Message)
    classes = (*MEMBERS, *clients, worker.RunningWorker)

    assert [] == [cls for cls in classes if ":meta private-constructor:" not in cls.__doc__]


def test_the_module_of_errors_shows_all_its_exceptions_and_nothing_else():
    exceptions = inspect.getmembers(
        errors, lambda value: inspect.isclass(value) and issubclass(value, Exception)
    )

    assert [name for name, _ in exceptions] == sorted(errors.__all__)


def test_the_blocking_client_shows_only_counterparts_of_the_async_one():
    assert set(sync.__all__) <= set(client.__all__)
