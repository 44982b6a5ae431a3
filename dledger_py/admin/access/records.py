"""Users and policy entries, as `Admin` accepts and returns them."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from attrs import frozen

from dledger_py.remoting.commands.access import AclInfo, PolicyEntryInfo, PolicyInfo


@frozen(kw_only=True, order=True)
class User:
    """A user of the cluster. Brokers never return a user's secret key."""

    name: str
    """The user name, which is also the access key."""
    super_user: bool = False
    """Whether the user has all permissions, regardless of its policies."""
    enabled: bool = True
    """Whether servers accept the user's requests."""
    has_two_secrets: bool = False
    """Whether a rotation of the user's secret has been started but not finished."""


@frozen(kw_only=True, order=True)
class PolicyEntry:
    """A rule that grants or denies a user permission to perform actions on a resource."""

    user: str
    """The name of the user to whom the entry applies."""
    default: bool = False
    """Whether the entry belongs to the Default policy.

    The Default policy is consulted only if no entry in the Custom policy matches.
    """
    resource: str
    r"""The resource or resource pattern, such as `Topic:orders*`."""
    actions: tuple[str, ...]
    """The actions, such as `Pub` and `Sub`."""
    allows: bool = True
    """True if the entry allows the actions, and False if it denies them."""
    source_ips: tuple[str, ...] = ()
    """The client addresses or networks to which the entry applies, or empty for all clients."""

    @property
    def key(self) -> tuple[bool, str]:
        """The policy and the resource. A user has at most one entry for each key."""
        return self.default, self.resource


def entries_for(
    user: str,
    resources: Sequence[str],
    actions: Sequence[str],
    source_ips: Sequence[str] = (),
    *,
    allows: bool,
    default: bool = False,
) -> list[PolicyEntry]:
    """Return one policy entry for each of *resources*."""
    return [
        PolicyEntry(
            user=user,
            default=default,
            resource=resource,
            actions=as_words(actions),
            allows=allows,
            source_ips=as_words(source_ips),
        )
        for resource in as_words(resources)
    ]


def as_acls(entries: Iterable[PolicyEntry]) -> list[AclInfo]:
    """Convert *entries* to the protocol's format, which has one record per user."""
    users: defaultdict[str, dict[bool, list[PolicyEntryInfo]]] = defaultdict(dict)
    for entry in entries:
        info = PolicyEntryInfo(
            resource=entry.resource,
            actions=entry.actions,
            source_ips=entry.source_ips,
            decision="Allow" if entry.allows else "Deny",
        )
        users[entry.user].setdefault(entry.default, []).append(info)
    return [
        AclInfo(
            subject=f"User:{user}",
            policies=tuple(
                PolicyInfo(policy_type=policy_type(default), entries=tuple(infos))
                for default, infos in policies.items()
            ),
        )
        for user, policies in users.items()
    ]


def policy_type(default: bool) -> str:
    """Return the protocol's name for the Default or the Custom policy."""
    return "Default" if default else "Custom"


def as_words(words: Sequence[str]) -> tuple[str, ...]:
    """Return the words as a tuple, treating a single string as one word.

    Otherwise the string would be split into characters, and one of them could be the wildcard `*`.
    """
    return (words,) if isinstance(words, str) else tuple(words)
