"""Decides whether a user's entries allow an action on a resource, as RocketMQ's ACL 2.0 does.

Of the entries that match resource, action and source address, the most specific one decides: the
name itself, then the longest prefix, then `*`. Default entries count only if no Custom entry
matches. Without a match the action is denied. Unlike RocketMQ, `allows_any` decides each of several
alternative actions separately, so that denying one of them does not deny the others.

Invariants: a user has one entry for each policy type and resource, so no two entries tie.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final, Self

from attrs import frozen

from dledger_py.remoting.commands.access import AclInfo, PolicyEntryInfo, PolicyInfo

POLICY_TYPES: Final = ("Custom", "Default")
RESOURCE_TYPES: Final = ("Topic", "Group", "Cluster", "Namespace")
ACTIONS: Final = ("All", "Pub", "Sub", "Create", "Update", "Delete", "Get", "List")

SOURCES_MAX: Final = 256  # of one entry; a network counts as one
_NAME: Final = re.compile(r"\*|[^*]{1,255}\*?")

EVERY_TOPIC: Final = "every topic"
"""A resource that is allowed only if all topics are, including those that do not exist yet."""


class Substitute(str):
    """An action that is accepted in place of another one, unless that one is denied."""

    deciding: tuple[str, str]

    def __new__(cls, action: str, instead_of: str) -> Self:
        substitute = super().__new__(cls, f"{action} (unless {instead_of} is denied)")
        substitute.deciding = (action, instead_of)
        return substitute


@frozen(kw_only=True)
class PolicyRule:
    """Allows or denies actions on a resource. It is stored: its fields never change."""

    policy_type: str
    resource: str
    actions: tuple[str, ...]
    sources: tuple[str, ...]
    """Addresses and networks; none: all."""
    allows: bool

    @property
    def key(self) -> tuple[str, str]:
        return self.policy_type, self.resource


class Policies:
    """The entries of one user, indexed so that their number does not slow a decision."""

    def __init__(self, entries: Iterable[PolicyRule]) -> None:
        self._entries = {entry.key: entry for entry in entries}
        lengths = {len(name) - 1 for _, name in self._entries if name.endswith("*")}
        self._prefix_lengths = sorted(lengths, reverse=True)

    def allows_any(self, resource: str, actions: Collection[str], source: str | None) -> bool:
        """Whether one of the actions is allowed from this address; None ignores addresses."""
        if resource == EVERY_TOPIC:
            named = (name for _, name in self._entries if name.startswith("Topic:"))
            return all(self.allows_any(name, actions, source) for name in ("Topic:*", *named))
        for action in actions:
            deciding = action.deciding if isinstance(action, Substitute) else (action,)
            if self.allows(resource, deciding, source):
                return True
        return False

    def allows(self, resource: str, actions: Collection[str], source: str | None) -> bool:
        """The decision of the most specific entry that names any of the actions."""
        patterns = [resource, *[resource[:length] + "*" for length in self._prefix_lengths]]
        for policy_type in POLICY_TYPES:
            for pattern in patterns:
                entry = self._entries.get((policy_type, pattern))
                if entry is not None and _applies(entry, actions, source):
                    return entry.allows
        return False


def _applies(entry: PolicyRule, actions: Collection[str], source: str | None) -> bool:
    for action in entry.actions:
        if action in actions or action == "All":
            return not entry.sources or source is None or _is_among(source, entry.sources)
    return False


@lru_cache(maxsize=4096)
def _is_among(source: str, networks: tuple[str, ...]) -> bool:
    address = ip_address(source)
    address = getattr(address, "ipv4_mapped", None) or address
    return any(address in _network(each) for each in networks)


def _network(text: str) -> IPv4Network | IPv6Network:
    try:
        if "%" not in text:  # an interface's name means nothing on another machine
            return ip_network(text, strict=False)
    except ValueError:
        pass
    raise ValueError(f"source {text[:64]!r}: 10.0.0.7 or 10.0.0.0/24 is expected")


# --- as requests spell them


def parse_acl(acl: AclInfo) -> tuple[PolicyRule, ...]:
    """The entries, with their words in the standard spelling. **Raises** ValueError."""
    entries: dict[tuple[str, str], PolicyRule] = {}
    for policy in acl.policies:
        for info in policy.entries:
            entry = _parse_entry(parse_policy_type(policy.policy_type), info)
            if entries.setdefault(entry.key, entry) != entry:
                raise ValueError(f"{entry.resource!r} has two entries: a policy holds one for it")
    if not entries:
        raise ValueError("the policies have no entries")
    return tuple(entries.values())


def _parse_entry(policy_type: str, info: PolicyEntryInfo) -> PolicyRule:
    resource = parse_resource(info.resource)
    if not info.actions:
        raise ValueError(f"the entry of {resource!r} has no actions")
    if len(info.source_ips) > SOURCES_MAX:
        raise ValueError(f"{len(info.source_ips)} sources, at most {SOURCES_MAX} are possible")
    sources = () if "*" in info.source_ips else tuple(each.strip() for each in info.source_ips)
    for source in sources:
        _network(source)
    return PolicyRule(
        policy_type=policy_type,
        resource=resource,
        actions=tuple(dict.fromkeys(parse_word("action", each, ACTIONS) for each in info.actions)),
        sources=sources,
        allows=parse_word("decision", info.decision, ("Allow", "Deny")) == "Allow",
    )


def parse_policy_type(text: str) -> str:
    """**Raises** ValueError."""
    return parse_word("policy type", text or "Custom", POLICY_TYPES)


def parse_resource(text: str) -> str:
    """**Raises** ValueError."""
    if text == "*":
        return text
    kind, _, name = text.partition(":")
    if not (_NAME.fullmatch(name) and name.isprintable() and name == name.strip()):
        raise ValueError(
            f"resource {text[:64]!r}: Topic:orders, Group:shop-*, Cluster:* or * is expected"
        )
    return f"{parse_word('resource type', kind, RESOURCE_TYPES)}:{name}"


def parse_word(what: str, text: str, words: Sequence[str]) -> str:
    """The one of `words` that `text` spells, in any case. **Raises** ValueError."""
    for word in words:
        if word.lower() == text.strip().lower():
            return word
    raise ValueError(f"{what} {text[:64]!r}: one of {', '.join(words)} is expected")


def acl_of(user: str, entries: Sequence[PolicyRule]) -> AclInfo:
    """The entries as answers hold them."""
    by_type: dict[str, list[PolicyEntryInfo]] = {}
    for entry in entries:
        by_type.setdefault(entry.policy_type, []).append(
            PolicyEntryInfo(
                resource=entry.resource,
                actions=entry.actions,
                source_ips=entry.sources,
                decision="Allow" if entry.allows else "Deny",
            )
        )
    policies = (PolicyInfo(policy_type=kind, entries=tuple(each)) for kind, each in by_type.items())
    return AclInfo(subject=f"User:{user}", policies=tuple(policies))
