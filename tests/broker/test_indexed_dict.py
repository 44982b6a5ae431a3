"""Tests that an `IndexedDict` finds the same keys as a scan of a plain dictionary."""

import copy

from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.indexed_dict import IndexedDict

KEYS = st.tuples(st.sampled_from("ab"), st.sampled_from("ab"))
STEPS = st.sampled_from(["set", "setdefault", "pop", "search", "copy", "clear"])


@given(st.lists(st.tuples(STEPS, KEYS)))
def test_the_indexes_follow_every_change(steps):
    indexed, plain = IndexedDict(), {}
    for number, (step, key) in enumerate([*steps, ("search", ("a", "b"))]):
        match step:
            case "set":
                indexed[key] = plain[key] = number
            case "setdefault" | "pop":
                assert getattr(plain, step)(key, number) == getattr(indexed, step)(key, number)
            case "search":
                for at, part in enumerate(key):
                    assert [k for k in plain if k[at] == part] == indexed.keys_with(at, part)
            case "copy":
                indexed = copy.deepcopy(indexed)
            case "clear":
                indexed.clear()
                plain.clear()
        assert plain == indexed
