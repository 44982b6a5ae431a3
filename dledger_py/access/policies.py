"""Decides whether a user's policy entries allow an action, following RocketMQ's ACL 2.0.

Among the entries that match the resource, action and source address, the most specific one wins:
first the exact name, then the longest prefix, then `*`. Default entries apply only if no Custom
entry matches. If nothing matches, the action is denied. Unlike RocketMQ, `allows_any` evaluates
alternative actions separately, so denying one of them does not deny the others.

Invariant: a user has at most one entry per policy type and resource, so entries never tie.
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

SOURCES_MAX: Final = 256  # Per entry. A network counts as one source.
_NAME: Final = re.compile(r"\*|[^*]{1,255}\*?")

EVERY_TOPIC: Final = "every topic"
"""A pseudo-resource that requires access to all topics, including those created later."""


class FallbackAction(str):
    """An action that is accepted in place of another, unless the other is explicitly denied."""

    deciding_actions: tuple[str, str]

    def __new__(cls, action: str, instead_of: str) -> Self:
        substitute = super().__new__(cls, f"{action} (unless {instead_of} is denied)")
        substitute.deciding_actions = (action, instead_of)
        return substitute


@frozen(kw_only=True)
class PolicyRule:
    """A rule that allows or denies actions on a resource.

    Rules are stored on disk, so the field names must not change.
    """

    policy_type: str
    resource: str
    actions: tuple[str, ...]
    sources: tuple[str, ...]
    """The addresses and networks to which the rule applies. Empty means all addresses."""
    allows: bool

    @property
    def key(self) -> tuple[str, str]:
        return self.policy_type, self.resource


class Policies:
    """The policy entries of one user, indexed so that lookups stay fast with many entries."""

    def __init__(self, entries: Iterable[PolicyRule]) -> None:
        self._entries = {entry.key: entry for entry in entries}
        lengths = {len(name) - 1 for _, name in self._entries if name.endswith("*")}
        self._prefix_lengths = sorted(lengths, reverse=True)

    def allows_any(self, resource: str, actions: Collection[str], source: str | None) -> bool:
        """Check whether any action is allowed from `source` (from any address if None)."""
        if resource == EVERY_TOPIC:
            topic_patterns = (name for _, name in self._entries if name.startswith("Topic:"))
            return all(
                self.allows_any(name, actions, source) for name in ("Topic:*", *topic_patterns)
            )
        for action in actions:
            deciding_actions = (
                action.deciding_actions if isinstance(action, FallbackAction) else (action,)
            )
            if self.allows(resource, deciding_actions, source):
                return True
        return False

    def allows(self, resource: str, actions: Collection[str], source: str | None) -> bool:
        """Return the decision of the most specific entry that lists any of the actions."""
        entry = self.deciding_entry(resource, actions, source)
        return entry is not None and entry.allows

    def deciding_entry(
        self, resource: str, actions: Collection[str], source: str | None
    ) -> PolicyRule | None:
        """Return the most specific entry that lists any of the actions, if there is one."""
        patterns = [resource, *[resource[:length] + "*" for length in self._prefix_lengths]]
        for policy_type in POLICY_TYPES:
            for pattern in patterns:
                entry = self._entries.get((policy_type, pattern))
                if entry is not None and _applies(entry, actions, source):
                    return entry
        return None


def _applies(entry: PolicyRule, actions: Collection[str], source: str | None) -> bool:
    for action in entry.actions:
        if action in actions or action == "All":
            return not entry.sources or source is None or _is_in_networks(source, entry.sources)
    return False


@lru_cache(maxsize=4096)
def _is_in_networks(source: str, networks: tuple[str, ...]) -> bool:
    address = ip_address(source)
    address = getattr(address, "ipv4_mapped", None) or address
    return any(address in parse_network(network) for network in networks)


@lru_cache(maxsize=4096)
def parse_network(text: str) -> IPv4Network | IPv6Network:
    """Parse a source of an entry. **Raises** ValueError if it is invalid."""
    try:
        if "%" not in text:  # An interface name has no meaning on another machine.
            return ip_network(text, strict=False)
    except ValueError:
        pass
    raise ValueError(
        f"invalid source {text[:64]!r}: expected an address or a network, such as 10.0.0.7 or "
        "10.0.0.0/24"
    )


# --- conversion from and to the wire format


def parse_acl(acl: AclInfo) -> tuple[PolicyRule, ...]:
    """Parse the entries of an ACL and normalise their keywords.

    **Raises** ValueError if an entry is invalid, if two entries conflict, or if there are none.
    """
    entries: dict[tuple[str, str], PolicyRule] = {}
    for policy in acl.policies:
        for info in policy.entries:
            entry = _parse_entry(parse_policy_type(policy.policy_type), info)
            if entries.setdefault(entry.key, entry) != entry:
                raise ValueError(
                    f"duplicate entry for {entry.resource!r}; a policy allows only one per resource"
                )
    if not entries:
        raise ValueError("the ACL must contain at least one policy entry")
    return tuple(entries.values())


def _parse_entry(policy_type: str, info: PolicyEntryInfo) -> PolicyRule:
    resource = parse_resource(info.resource)
    if not info.actions:
        raise ValueError(f"the entry for {resource!r} has no actions")
    if len(info.source_ips) > SOURCES_MAX:
        raise ValueError(
            f"too many sources in one entry ({len(info.source_ips)}, maximum {SOURCES_MAX})"
        )
    sources = (
        () if "*" in info.source_ips else tuple(address.strip() for address in info.source_ips)
    )
    for source in sources:
        parse_network(source)
    return PolicyRule(
        policy_type=policy_type,
        resource=resource,
        actions=tuple(
            dict.fromkeys(parse_word("action", action, ACTIONS) for action in info.actions)
        ),
        sources=sources,
        allows=parse_word("decision", info.decision, ("Allow", "Deny")) == "Allow",
    )


def parse_policy_type(text: str) -> str:
    """Parse a policy type, which defaults to Custom. **Raises** ValueError if it is unknown."""
    return parse_word("policy type", text or "Custom", POLICY_TYPES)


def parse_resource(text: str) -> str:
    """Parse and normalise a resource name. **Raises** ValueError if it is invalid."""
    if text == "*":
        return text
    kind, _, name = text.partition(":")
    if not (_NAME.fullmatch(name) and name.isprintable() and name == name.strip()):
        raise ValueError(
            f"invalid resource {text[:64]!r}: expected a form such as Topic:orders, "
            "Group:shop-*, Cluster:* or *"
        )
    return f"{parse_word('resource type', kind, RESOURCE_TYPES)}:{name}"


def parse_word(label: str, text: str, words: Sequence[str]) -> str:
    """Return the word that matches `text`, ignoring case. **Raises** ValueError if none does."""
    for word in words:
        if word.lower() == text.strip().lower():
            return word
    raise ValueError(f"invalid {label} {text[:64]!r}: expected one of {', '.join(words)}")


def to_acl_info(user: str, entries: Sequence[PolicyRule]) -> AclInfo:
    """Convert a user's policy entries to their wire form."""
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
    policies = (
        PolicyInfo(policy_type=kind, entries=tuple(infos)) for kind, infos in by_type.items()
    )
    return AclInfo(subject=f"User:{user}", policies=tuple(policies))
