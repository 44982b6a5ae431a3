"""Decides whether a change to a user's policies allows more than the change says.

A change may allow what its own entries name. It *widens* a right if it allows anything else, if it
overrides or removes a denial, or if it lifts a restriction to certain addresses.

Invariant: The result is exact, apart from a network whose every address also has a smaller network.
Names that match the same entries get the same decision, so one name represents them all, and the
same is true of addresses.
"""

from collections.abc import Collection, Iterator
from ipaddress import IPv4Network, IPv6Network
from typing import Final

from attrs import evolve, frozen

from dledger_py.access.policies import ACTIONS, Policies, PolicyRule, parse_network

Network = IPv4Network | IPv6Network

_FALLBACKS: Final = {"Topic": [("Get", "Sub")], "Group": [("Create", "Update")]}
"""The pairs of actions that are decided together. See `policies.FallbackAction`."""


@frozen(order=True)
class Widening:
    """Actions that a change allows on a resource, although they were not allowed before."""

    resource: str
    source: str
    """The network from which they are allowed, or empty for the addresses that no entry names."""
    actions: tuple[str, ...]

    def __str__(self) -> str:
        source = f" from {self.source}" if self.source else ""
        return f"{','.join(self.actions)} on {self.resource}{source}"


def widenings(
    before: Collection[PolicyRule], after: Collection[PolicyRule], named: Collection[PolicyRule]
) -> list[Widening]:
    """Return what *after* allows beyond *before*, apart from the plain effect of *named*."""
    changed = {rule.resource for rule in set(before) ^ set(after)}
    resources = {rule.resource for rule in (*before, *after)}
    resources = {name for name in resources if any(_covers(other, name) for other in changed)}
    networks = {parse_network(source) for rule in (*before, *after) for source in rule.sources}
    named_networks = {parse_network(source) for rule in named for source in rule.sources}
    unrestricted = Policies(rule for rule in before if rule.allows)
    found: list[Widening] = []
    for network in (None, *networks):
        old, new, asked = (_from_network(rules, network) for rules in (before, after, named))
        for resource in resources:
            gained: list[str] = []
            for actions in _decisions(resource):
                if not new.allows(resource, actions, None) or old.allows(resource, actions, None):
                    continue
                is_denied = old.deciding_entry(resource, actions, None) is not None
                is_limited = not named_networks and unrestricted.allows(resource, actions, None)
                is_plain = not (is_denied or is_limited) and asked.allows(resource, actions, None)
                if not is_plain and set(actions).isdisjoint(gained):
                    gained.append(_label(actions))
            if gained:
                found.append(Widening(resource, str(network or ""), tuple(gained)))
    return sorted(item for item in found if not item.source or evolve(item, source="") not in found)


def combined_denial(old: PolicyRule, new: PolicyRule) -> PolicyRule:
    """Return one rule that denies what both do, or *new* if a single rule cannot express that."""
    if old.allows or new.allows:
        return new
    actions = tuple(dict.fromkeys(old.actions + new.actions))
    sources = tuple(dict.fromkeys(old.sources + new.sources)) if old.sources and new.sources else ()
    both = evolve(new, actions=("All",) if "All" in actions else actions, sources=sources)
    rules = (old, new)
    is_exact = (
        all(_has_actions(rule, both.actions) for rule in rules)
        or all(_has_sources(rule, sources) for rule in rules)
        or any(_has_actions(rule, both.actions) and _has_sources(rule, sources) for rule in rules)
    )
    return both if is_exact else new


def _has_actions(rule: PolicyRule, actions: tuple[str, ...]) -> bool:
    return "All" in rule.actions or set(actions) <= set(rule.actions)


def _has_sources(rule: PolicyRule, sources: tuple[str, ...]) -> bool:
    if not sources:
        return not rule.sources
    return all(_applies_to(rule, parse_network(source)) for source in sources)


def _decisions(resource: str) -> Iterator[tuple[str, ...]]:
    yield from ((action,) for action in ACTIONS if action != "All")
    yield from _FALLBACKS.get(resource.partition(":")[0], ())


def _label(actions: tuple[str, ...]) -> str:
    return "Get (reading messages)" if actions == ("Get", "Sub") else ",".join(actions)


def _covers(pattern: str, resource: str) -> bool:
    return resource.startswith(pattern[:-1]) if pattern.endswith("*") else resource == pattern


def _from_network(rules: Collection[PolicyRule], network: Network | None) -> Policies:
    """Return the policies that apply to a network, or to the addresses that no rule names."""
    return Policies(rule for rule in rules if _applies_to(rule, network))


def _applies_to(rule: PolicyRule, network: Network | None) -> bool:
    return not rule.sources or any(
        network is not None and network[0] in source and network[-1] in source
        for source in map(parse_network, rule.sources)
    )
