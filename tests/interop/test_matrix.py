"""Tests that the table of clients and features is complete and matches the manual."""

from pathlib import Path

from tests.interop.matrix import CLIENTS, FEATURES, SCENARIOS, table

PAGE = Path(__file__).parents[2] / "docs/reference/clients.md"


def test_the_manual_contains_the_table_that_drives_the_runs() -> None:
    assert table(CLIENTS) in PAGE.read_text(), "python tests/interop/run.py --list"


def test_exactly_the_untested_features_have_a_reason() -> None:
    proofs = set(FEATURES.values())

    assert {client.name: proofs for client in CLIENTS} == {
        client.name: client.proven ^ set(client.lacks) for client in CLIENTS
    }
    assert [] == [
        (client.name, proof)
        for client in CLIENTS
        for proof in client.remarks
        if proof not in client.proven
    ]


def test_a_scenario_without_a_leader_kill_has_a_reason() -> None:
    for client in CLIENTS:
        assert client.undisturbed_only <= SCENARIOS & client.proven & set(client.remarks), (
            client.name
        )
