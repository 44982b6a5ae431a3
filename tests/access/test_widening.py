"""Tests of the one computation that decides whether a change of policies needs consent."""

import pytest

from dledger_py.admin import PolicyEntry
from dledger_py.admin.access.policy_changes import plan_change

OFFICE, DESK, HOME = "10.0.0.0/24", "10.0.0.7/32", "192.0.2.0/24"


def entry(text):
    decision, actions, resource, *sources = text.removeprefix("default ").split()
    return PolicyEntry(
        user="shop",
        default=text.startswith("default "),
        resource=resource,
        actions=tuple(actions.split(",")),
        allows=decision == "allow",
        source_ips=tuple(sources),
    )


def widened(change):
    return [str(cost).partition("also allowed ")[2].rstrip(".") for cost in change.costs]


@pytest.mark.parametrize(
    "existing, command, expected",
    [
        ("", "allow Pub,Sub,Create Topic:a*", ""),
        ("allow Sub Topic:a", "allow Pub Topic:a", ""),
        ("allow All *; deny Sub Topic:a", "deny Pub Topic:a", ""),
        ("deny Sub Topic:a", "allow Pub,Sub Topic:*", ""),
        ("allow All *; deny Sub Topic:a", "allow Pub Topic:a", "Sub on Topic:a"),
        ("deny Sub Topic:a*", "allow Pub,Sub Topic:ab", "Sub on Topic:ab"),
        ("default deny Sub Topic:a", "allow Sub Topic:*", "Sub on Topic:a"),
        ("allow Pub *; deny Pub Topic:a*", "revoke Topic:a*", "Pub on Topic:a*"),
        ("deny Pub Topic:a", "revoke Topic:a", ""),
        ("allow Get *; deny Sub Topic:a", "revoke Topic:a", "Get (reading messages) on Topic:a"),
        (f"allow Pub Topic:a {OFFICE}", "allow Pub Topic:a", "Pub on Topic:a"),
        (f"allow Pub Topic:* {OFFICE}", "allow Pub Topic:a", "Pub on Topic:a"),
        (f"allow Pub Topic:a {OFFICE}", f"allow Pub Topic:a {HOME}", ""),
        (f"deny Pub * {DESK}", f"allow Pub Topic:a {OFFICE}", f"Pub on Topic:a from {DESK}"),
        (f"allow All *; deny Pub Topic:a {HOME}", f"deny Pub Topic:a {OFFICE}", ""),
        ("allow All *; deny Pub Topic:a", f"deny Pub Topic:a {OFFICE}", ""),
        (
            f"allow All *; deny Pub Topic:a {HOME}",
            f"deny Sub Topic:a {OFFICE}",
            f"Pub on Topic:a from {HOME}",
        ),
    ],
)
def test_a_change_needs_consent_exactly_if_it_widens_a_right(existing, command, expected):
    stored = {entry(text): () for text in existing.split("; ") if text}
    if command.startswith("revoke "):
        change = plan_change(stored, removed=[e for e in stored if e.resource == command[7:]])
    else:
        change = plan_change(stored, [entry(command)])
    assert ([expected] if expected else []) == widened(change)


@pytest.mark.parametrize(
    "first, second, result",
    [
        ("Sub,Get *", "Pub *", "Sub,Get,Pub *"),
        ("All *", f"Pub * {HOME}", "All *"),
        (f"Pub * {HOME}", f"Pub * {OFFICE}", f"Pub * {HOME} {OFFICE}"),
        (f"Pub * {HOME}", "Pub,Sub *", "Pub,Sub *"),
        (f"Pub * {HOME}", "Sub *", "Sub *"),
    ],
)
def test_a_second_denial_adds_to_the_first_if_one_entry_expresses_both(first, second, result):
    change = plan_change({entry(f"deny {first}"): ()}, [entry(f"deny {second}")])
    assert (entry(f"deny {result}"),) == change.entries


def test_each_broker_group_is_judged_by_its_own_entries():
    stored = {entry("deny Pub Topic:*"): ("broker-a",), entry("allow Pub Topic:*"): ("broker-b",)}
    assert ["Pub on Topic:a"] == widened(plan_change(stored, [entry("allow Pub Topic:a")]))
