"""Tests for the rules that compare definitions and choose the cluster's version."""

import msgspec
import pytest

from dledger_py.remoting.commands.definitions import Definition, DefinitionPage, GetDefinitions
from dledger_py.remoting.definition_tables import (
    Table,
    decide,
    describe_difference,
    differences,
    read_table,
)

OLD, NEW, DEFAULT = {"secret": "1"}, {"secret": "2"}, {}


def table(fingerprint=None, changed_s=None, **properties):
    changed_ms = None if changed_s is None else int(changed_s * 1000)
    row = Definition(name="x", fingerprint=fingerprint, changed_ms=changed_ms)
    return Table(definitions={} if row == Definition(name="x") else {"x": row}, **properties)


CASES = {
    "the newest change wins": (table(OLD, 10), table(NEW, 20), "b"),
    "a deletion wins over an older change": (table(OLD, 10), table(None, 20), "b"),
    "a deletion wins immediately": (table(OLD, 10), table(None, 10.1), "b"),
    "a re-creation wins over a deletion": (table(NEW, 30), table(None, 20), "a"),
    "a recorded change wins over an unrecorded one": (table(OLD), table(NEW, 1), "b"),
    "a recorded change wins over an absence": (table(), table(NEW, 1), "b"),
    "one command reached equal versions": (table(NEW, 20.1), table(NEW, 20), "a"),
    "one command reached different versions": (table(OLD, 20.1), table(NEW, 20), None),
    "unrecorded versions agree": (table(OLD), table(OLD), "a"),
    "unrecorded versions disagree": (table(OLD), table(NEW), None),
    "an unrecorded absence may be a deletion": (table(OLD), table(), None),
    "a new group has deleted nothing": (table(is_adopting=True), table(OLD), "b"),
    "a default would be created anyway": (table(creates_missing=True), table(DEFAULT), "b"),
    "settings would not be created": (table(creates_missing=True), table(OLD), None),
}


@pytest.mark.parametrize(("a", "b", "expected"), CASES.values(), ids=CASES)
def test_which_broker_group_has_the_clusters_version(a, b, expected):
    assert expected == decide("x", {"a": a, "b": b})


@pytest.mark.parametrize(
    ("kind", "a", "b", "expected"),
    [
        ("user", table(OLD), table(OLD, 5), None),
        ("user", table(OLD), table(NEW), "secret"),
        ("user", table(OLD), table(), "missing in b"),
        ("user", table(None, 5), table(), None),
        ("group", table(DEFAULT), table(creates_missing=True), None),
        ("group", table(DEFAULT), table(None, 5, creates_missing=True), "missing in b"),
        ("group", table(DEFAULT, 9), table(None, 5, creates_missing=True), None),
        ("topic", table({"order": "1"}), table(None, 5), None),
        ("topic", table(None, 5), table(None, 5), None),
        ("group", table(DEFAULT), table(), "missing in b"),
        ("topic", table({"order": "1"}), table(), None),
        ("topic", table({"order": "1"}), table(DEFAULT), "order"),
    ],
)
def test_what_counts_as_a_difference(kind, a, b, expected):
    tables = differences(kind, {"a": a, "b": b}).get("x")

    assert expected == (tables and describe_difference("x", tables))


async def test_times_are_compared_as_ages_because_clocks_differ():
    async def read(fingerprint, now_s, age_s):
        row = Definition(name="x", fingerprint=fingerprint, changed_ms=(now_s - age_s) * 1000)
        flags = {"is_last": True, "is_adopting": False, "creates_missing": False}

        async def ask(request):
            page = DefinitionPage(definitions=(row,), now_ms=now_s * 1000, **flags)
            return msgspec.json.encode(page)

        return await read_table(ask, GetDefinitions(kind="user"), lambda: 0)

    tables = {"fast": await read(OLD, 9_000, 60), "slow": await read(None, 1_000, 5)}

    assert "slow" == decide("x", tables)
