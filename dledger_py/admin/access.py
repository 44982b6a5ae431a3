"""The methods of `Admin` for users and their policies.

Each broker group keeps its own copy, so every change goes to all groups of the cluster. Every
change may be repeated: after `PartlyChanged`, or for a group that was added. A new group knows no
user yet, so `Admin.with_cluster_key` is needed there.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from attrs import frozen

from dledger_py.access.users import check_secret
from dledger_py.admin.all_groups import GroupEndpoint, all_groups, change_all
from dledger_py.admin.requester import Requester, decoded, side_by_side
from dledger_py.remoting.commands.access import (
    AclInfo,
    CreateAcl,
    CreateUser,
    DeleteAcl,
    DeleteUser,
    ListAcls,
    ListUsers,
    PolicyEntryInfo,
    PolicyInfo,
    UpdateUser,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire.codes import ResponseCode

RecordT = TypeVar("RecordT", "User", "PolicyEntry")


@frozen(kw_only=True, order=True)
class User:
    """A user; no broker tells its secret."""

    name: str
    super_user: bool = False
    enabled: bool = True


@frozen(kw_only=True, order=True)
class PolicyEntry:
    """What a user may, or may not, do with a resource."""

    user: str
    default: bool = False
    """Whether it is of the Default policy, which counts where no Custom entry applies."""
    resource: str
    actions: tuple[str, ...]
    allows: bool = True
    source_ips: tuple[str, ...] = ()


@frozen
class AccessAdmin(Requester):
    """Changes return the names of the broker groups; *cluster* is needed if there are several."""

    async def users(self, *, cluster: str | None = None) -> dict[User, tuple[str, ...]]:
        """Every user, with the broker groups that lack it or have it otherwise."""
        return await _compared(await all_groups(self, cluster), _users_of)

    async def policies(
        self, user: str | None = None, *, cluster: str | None = None
    ) -> dict[PolicyEntry, tuple[str, ...]]:
        """The entries of one user or of all, with the broker groups that lack them."""
        found = await _compared(await all_groups(self, cluster), _entries_of)
        return {entry: lacking for entry, lacking in found.items() if user in (None, entry.user)}

    async def create_user(
        self,
        name: str,
        secret_key: str,
        *,
        super_user: bool = False,
        enabled: bool = True,
        cluster: str | None = None,
    ) -> tuple[str, ...]:
        """Create a user. One that exists gets this secret, type and status, and keeps its
        policies."""
        body = _user_body(name, secret_key, super_user, enabled)

        async def change(group: GroupEndpoint) -> None:
            if not await group.ask_unless(
                ResponseCode.USER_NOT_EXIST, UpdateUser(username=name), body
            ):
                await group.ask(CreateUser(username=name), body)

        return tuple(await change_all(await all_groups(self, cluster), change))

    async def update_user(
        self,
        name: str,
        *,
        secret_key: str | None = None,
        super_user: bool | None = None,
        enabled: bool | None = None,
        cluster: str | None = None,
    ) -> tuple[str, ...]:
        """Change what is given. **Raises** ResponseError with code 3001 without such a user."""
        request, body = UpdateUser(username=name), _user_body(name, secret_key, super_user, enabled)
        groups = await all_groups(self, cluster)
        return tuple(await change_all(groups, lambda group: group.ask(request, body)))

    async def delete_user(self, name: str, *, cluster: str | None = None) -> tuple[str, ...]:
        """Delete a user with its policies; returns the groups that had it, which may be none."""

        async def change(group: GroupEndpoint) -> bool:
            before = await _users_of(group)  # brokers also confirm the deletion of a missing user
            await group.ask_unless(ResponseCode.USER_NOT_EXIST, DeleteUser(username=name))
            return any(user.name == name for user in before)

        had = await change_all(await all_groups(self, cluster), change)
        return tuple(group for group in had if had[group])

    async def allow(
        self,
        user: str,
        resources: Sequence[str],
        actions: Sequence[str],
        *,
        source_ips: Sequence[str] = (),
        cluster: str | None = None,
    ) -> tuple[str, ...]:
        """Allow *actions* on *resources*, such as `Topic:orders*`, in place of their entries."""
        entries = entries_for(user, resources, actions, source_ips, allows=True)
        return await self.set_entries(entries, cluster=cluster)

    async def deny(
        self,
        user: str,
        resources: Sequence[str],
        actions: Sequence[str],
        *,
        source_ips: Sequence[str] = (),
        cluster: str | None = None,
    ) -> tuple[str, ...]:
        """Deny *actions* on *resources*, in place of their entries."""
        entries = entries_for(user, resources, actions, source_ips, allows=False)
        return await self.set_entries(entries, cluster=cluster)

    async def set_entries(
        self, entries: Iterable[PolicyEntry], *, cluster: str | None = None
    ) -> tuple[str, ...]:
        """Add *entries*; each replaces the one with the same user, policy and resource."""
        acls = as_acls(entries)

        async def change(group: GroupEndpoint) -> None:
            for acl in acls:
                await group.ask(CreateAcl(subject=acl.subject), encode_body(acl))

        return tuple(await change_all(await all_groups(self, cluster), change))

    async def revoke(
        self,
        user: str,
        resources: Sequence[str],
        *,
        default: bool = False,
        cluster: str | None = None,
    ) -> tuple[str, ...]:
        """Remove the entries for *resources*, where there are some."""
        if not all(map(str.strip, _several(resources))):  # to a broker, none means all
            raise ValueError("an empty resource: one such as Topic:orders is expected")

        async def change(group: GroupEndpoint) -> None:
            for resource in _several(resources):
                request = DeleteAcl(
                    subject=f"User:{user}", policy_type=policy_type(default), resource=resource
                )
                await group.ask_unless(ResponseCode.POLICY_NOT_EXIST, request)

        return tuple(await change_all(await all_groups(self, cluster), change))


def entries_for(
    user: str,
    resources: Sequence[str],
    actions: Sequence[str],
    source_ips: Sequence[str] = (),
    *,
    allows: bool,
    default: bool = False,
) -> list[PolicyEntry]:
    """The same entry for each of *resources*."""
    return [
        PolicyEntry(
            user=user,
            default=default,
            resource=resource,
            actions=_several(actions),
            allows=allows,
            source_ips=_several(source_ips),
        )
        for resource in _several(resources)
    ]


def as_acls(entries: Iterable[PolicyEntry]) -> list[AclInfo]:
    """*entries* as the protocol has them: one record for each user."""
    users: defaultdict[str, dict[bool, list[PolicyEntryInfo]]] = defaultdict(dict)
    for each in entries:
        info = PolicyEntryInfo(
            resource=each.resource,
            actions=each.actions,
            source_ips=each.source_ips,
            decision="Allow" if each.allows else "Deny",
        )
        users[each.user].setdefault(each.default, []).append(info)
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
    """The name of a policy in the protocol."""
    return "Default" if default else "Custom"


def _several(words: Sequence[str]) -> tuple[str, ...]:
    """A single text is one word: among its letters might be the resource `*`."""
    return (words,) if isinstance(words, str) else tuple(words)


def _user_body(
    name: str, secret_key: str | None, super_user: bool | None, enabled: bool | None
) -> bytes:
    if secret_key is not None:
        check_secret(secret_key)
    user_type = {None: None, True: "Super", False: "Normal"}[super_user]
    status = {None: None, True: "enable", False: "disable"}[enabled]
    return encode_body(
        UserInfo(username=name, password=secret_key, user_type=user_type, user_status=status)
    )


async def _compared(
    groups: Sequence[GroupEndpoint], read: Callable[[GroupEndpoint], Awaitable[set[RecordT]]]
) -> dict[RecordT, tuple[str, ...]]:
    found = await side_by_side(groups, read)
    return {
        record: tuple(
            group.name for group, has in zip(groups, found, strict=True) if record not in has
        )
        for record in sorted({record for has in found for record in has})
    }


async def _users_of(group: GroupEndpoint) -> set[User]:
    body = await group.ask(ListUsers()) or b"[]"
    return {
        User(
            name=each.username or "",
            super_user=each.user_type == "Super",
            enabled=each.user_status != "disable",
        )
        for each in decoded(tuple[UserInfo, ...], body, group.name)
    }


async def _entries_of(group: GroupEndpoint) -> set[PolicyEntry]:
    body = await group.ask(ListAcls()) or b"[]"
    return {
        PolicyEntry(
            user=acl.subject.removeprefix("User:"),
            default=policy.policy_type == "Default",
            resource=each.resource,
            actions=each.actions,
            allows=each.decision == "Allow",
            source_ips=each.source_ips,
        )
        for acl in decoded(tuple[AclInfo, ...], body, group.name)
        for policy in acl.policies
        for each in policy.entries
    }
