"""Tests the comparison of a user's rights on two servers."""

import random
from itertools import product

import pytest

from dledger_py.access.policies import Policies, parse_acl
from dledger_py.migration.live.rights import Dialect, Rights, find_difference
from tests.access.acls import acl

PATTERNS = ("*", "Topic:*", "Topic:a*", "Topic:ab*", "Topic:a", "Topic:ab", "Group:a*", "Cluster:C")
NETWORKS = ("", "", "10.0.0.0/30", "10.0.0.0/31", "10.0.0.2", "fd00::/127")
RESOURCES = (
    *(f"Topic:{name}" for name in ("a", "ab", "abc", "ac", "b")),
    *("Group:a", "Group:b", "Cluster:C"),
)
ADDRESSES = (*(f"10.0.0.{host}" for host in range(5)), "fd00::1", "fd00::2")
ACTIONS = {"Topic": ("Pub", "Sub", "Get", "List"), "Group": ("Sub", "Get", "List")}


def rules(*lines):
    return parse_acl(acl(*lines)) if lines else ()


def rights(entries, dialect=Dialect.OURS):
    return Rights(rules=tuple(entries), dialect=dialect, cluster="C")


def random_entries(rng, count):
    lines = (
        f"{rng.choice(('', '', 'Default '))}{rng.choice(('Allow', 'Deny'))} "
        f"{rng.choice(('All', 'Pub', 'Sub', 'Pub,Get'))} {rng.choice(PATTERNS)} "
        f"{rng.choice(NETWORKS)}"
        for _ in range(count)
    )
    return {rule.key: rule for line in lines for rule in rules(line)}


def allowed(entries):
    """Try every request."""
    policies = Policies(entries.values())
    return {
        (resource, action, address)
        for resource, address in product(RESOURCES, ADDRESSES)
        for action in ACTIONS.get(resource.partition(":")[0], ("Get", "List"))
        if policies.allows(resource, (action,), address)
    }


def test_a_difference_is_found_exactly_if_some_request_shows_one(pytestconfig):
    seed = pytestconfig.option.sample_seed
    print(f"seed: {seed}")
    rng, outcomes = random.Random(seed), set()
    for _ in range(200):
        source, before = random_entries(rng, 3), random_entries(rng, rng.randrange(2))
        after = before | source | random_entries(rng, rng.randrange(2))
        migrated = rng.sample(RESOURCES[:-1], 2)
        wanted, had, has = map(allowed, (source, before, after))
        kept = {request for request in had if request[0] not in (*migrated, "Cluster:C")}
        # The target may keep its own rights on all other resources, but not gain or lose any.
        is_same = has == wanted | kept and had <= has

        sides = (rights(entries.values()) for entries in (source, before, after))
        difference = find_difference(*sides, migrated)

        assert is_same == (difference is None), (source, before, after, migrated, difference)
        outcomes.add(is_same)
    assert {True, False} == outcomes


@pytest.mark.parametrize(
    ("source", "target", "entries", "expected"),
    [
        ("OURS", "APACHE", ("Allow Pub,Sub Topic:*", "Deny All Topic:T"), None),
        ("OURS", "APACHE", ("Allow Pub,Sub Topic:*", "Deny Pub Topic:T"), "would lose Sub, be"),
        ("APACHE", "OURS", ("Allow Pub,Sub Topic:*", "Deny Pub Topic:T"), None),
        ("APACHE_5_3", "OURS", ("Allow Pub Topic:*", "Deny Pub Topic:T"), None),
        ("APACHE_5_3", "OURS", ("Deny Pub Topic:T", "Allow Pub Topic:*"), "would lose Pub on"),
        ("APACHE_5_3", "OURS", ("Deny Pub Topic:T*", "Allow Pub Topic:Tx*"), "would gain Pub on"),
        (
            "APACHE_5_3",
            "OURS",
            ("Allow Pub Topic:*", "Allow Pub Topic:T*", "Deny Pub Topic:T"),
            "has overlapping entries",
        ),
    ],
)
def test_equal_entries_can_mean_different_rights(source, target, entries, expected):
    stored, dialect = rules(*entries), Dialect[target]
    difference = find_difference(
        rights(stored, Dialect[source]), rights((), dialect), rights(stored, dialect), ["Topic:T"]
    )
    assert (difference or "").startswith(expected) if expected else difference is None


def test_a_difference_at_the_end_of_a_network_is_found():
    source, after = (rights(rules(f"Allow Pub Topic:T 10.0.0.0/{bits}")) for bits in (24, 25))
    difference = find_difference(source, rights(()), after, ["Topic:T"])
    assert "would lose Pub on Topic:T from 10.0.0.128" == difference
