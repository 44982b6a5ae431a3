"""The methods of `Admin` that manage users and their policies.

Each broker group stores a separate copy of this data, so every change is sent to all broker groups
in the cluster. Changes are idempotent. You can safely retry them after a `PartlyChanged` error, or
reapply them after adding a broker group. A new broker group has no users, so requests to that group
must be signed with the cluster key (see `Admin.with_cluster_key`).
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

from attrs import frozen

from dledger_py.access.policies import parse_resource
from dledger_py.access.users import check_secret
from dledger_py.admin.access.policy_changes import plan_change
from dledger_py.admin.access.records import (
    PolicyEntry,
    User,
    as_acls,
    as_words,
    entries_for,
    policy_type,
)
from dledger_py.admin.costs.check import require_harmless
from dledger_py.admin.requests.all_groups import GroupEndpoint, all_groups, change_all, responding
from dledger_py.admin.requests.requester import Requester, decode_response, map_concurrently
from dledger_py.remoting.commands.access import (
    AclInfo,
    CreateAcl,
    CreateUser,
    DeleteAcl,
    DeleteUser,
    ListAcls,
    ListUsers,
    UpdateUser,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire.codes import ResponseCode


@frozen
class AccessAdmin(Requester):
    """Manages users and policies.

    Methods that make a change return the names of the broker groups that applied it. The *cluster*
    argument is required if there are several clusters.
    """

    async def users(self, *, cluster: str | None = None) -> dict[User, tuple[str, ...]]:
        """Return all users.

        The result maps each user to the broker groups where that user is missing or has different
        attributes.
        """
        return await _compare_groups(await all_groups(self, cluster), _users_of)

    async def policies(
        self, user: str | None = None, *, cluster: str | None = None
    ) -> dict[PolicyEntry, tuple[str, ...]]:
        """Return the policy entries of one user, or of all users.

        The result maps each entry to the broker groups where that entry is missing.
        """
        entries = await _compare_groups(await all_groups(self, cluster), _entries_of)
        return {
            entry: missing_in for entry, missing_in in entries.items() if user in (None, entry.user)
        }

    async def create_user(
        self,
        name: str,
        secret_key: str,
        *,
        super_user: bool = False,
        enabled: bool = True,
        cluster: str | None = None,
        based_on: Collection[User] | None = None,
    ) -> tuple[str, ...]:
        """Create a user, and return the names of the broker groups that applied the change.

        If the user already exists, its secret key, type and status are replaced, and its policies
        are kept. *based_on* has the user's records from `users`, if the other arguments depend on
        them. A simultaneous change is then not undone: a value that they all have is not written
        again, and if there are none, an existing user makes the call fail.

        **Raises** PartlyChanged if only some broker groups confirmed the change.
        """
        body = _user_body(name, secret_key, super_user, enabled)
        update_body = _user_body(
            name,
            secret_key,
            None if {user.super_user for user in based_on or ()} == {super_user} else super_user,
            None if {user.enabled for user in based_on or ()} == {enabled} else enabled,
        )
        is_new = based_on is not None and not based_on

        async def change(group: GroupEndpoint) -> None:
            update, none_code = UpdateUser(username=name), ResponseCode.USER_NOT_EXIST
            if is_new or not await group.try_request(update, none_code, body=update_body):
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
        """Update a user, and return the names of the broker groups that applied the change.

        Attributes that are passed as None keep their current values.

        **Raises** ResponseError with code USER_NOT_EXIST (3001) if the user does not exist.
        """
        request, body = UpdateUser(username=name), _user_body(name, secret_key, super_user, enabled)
        groups = await all_groups(self, cluster)
        return tuple(await change_all(groups, lambda group: group.ask(request, body)))

    async def delete_user(self, name: str, *, cluster: str | None = None) -> tuple[str, ...]:
        """Delete a user and its policies, and return the broker groups that had the user.

        The result is empty if the user did not exist.
        """

        async def change(group: GroupEndpoint) -> bool:
            # Brokers also report success if the user does not exist.
            existing_users = await _users_of(group)
            await group.try_request(DeleteUser(username=name), ResponseCode.USER_NOT_EXIST)
            return any(user.name == name for user in existing_users)

        had_user = await change_all(await all_groups(self, cluster), change)
        return tuple(group for group in had_user if had_user[group])

    async def allow(
        self,
        user: str,
        resources: Sequence[str],
        actions: Sequence[str],
        *,
        source_ips: Sequence[str] = (),
        cluster: str | None = None,
        force: bool = False,
    ) -> tuple[str, ...]:
        """Allow a user to perform *actions* on *resources*, such as `Topic:orders*`.

        This replaces the user's existing entries for these resources. If *source_ips* is not empty,
        the entries apply only to clients at those addresses. Return the names of the broker groups
        that applied the change.

        **Raises** NeedsForce if this lifts a denial or a restriction to certain addresses, unless
        *force* is true.
        """
        entries = entries_for(user, resources, actions, source_ips, allows=True)
        return await self._add_entries(user, entries, cluster, force=force)

    async def deny(
        self,
        user: str,
        resources: Sequence[str],
        actions: Sequence[str],
        *,
        source_ips: Sequence[str] = (),
        cluster: str | None = None,
        force: bool = False,
    ) -> tuple[str, ...]:
        """Deny a user permission to perform *actions* on *resources*.

        This adds to an existing denial of the same resource, if one entry can express both. The
        arguments, the result and the errors are the same as for `allow`.
        """
        entries = entries_for(user, resources, actions, source_ips, allows=False)
        return await self._add_entries(user, entries, cluster, force=force)

    async def _add_entries(
        self, user: str, entries: Sequence[PolicyEntry], cluster: str | None, *, force: bool
    ) -> tuple[str, ...]:
        change = plan_change(await self.policies(user, cluster=cluster), entries)
        if not force:
            require_harmless(change.costs)
        return await self.set_entries(change.entries, cluster=cluster)

    async def set_entries(
        self, entries: Iterable[PolicyEntry], *, cluster: str | None = None
    ) -> tuple[str, ...]:
        """Store policy entries, and return the names of the broker groups that stored them.

        Each entry replaces any existing entry with the same user, policy and resource, even if
        that widens a right.
        """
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
        force: bool = False,
    ) -> tuple[str, ...]:
        """Remove a user's entries for *resources*.

        Resources without an entry are ignored. If *default* is true, the entries are removed from
        the Default policy instead of the Custom policy. Return the names of the broker groups that
        applied the change.

        **Raises** ValueError if a resource is an empty string, and NeedsForce if this lifts a
        denial, unless *force* is true.
        """
        # A broker treats an empty resource as all resources.
        if not all(map(str.strip, as_words(resources))):
            raise ValueError("a resource must not be empty; expected a value such as Topic:orders")
        if not force:
            stored = await self.policies(user, cluster=cluster)
            keys = {(default, parse_resource(resource)) for resource in as_words(resources)}
            removed = [entry for entry in stored if entry.key in keys]
            require_harmless(plan_change(stored, removed=removed).costs)

        async def change(group: GroupEndpoint) -> None:
            for resource in as_words(resources):
                request = DeleteAcl(
                    subject=f"User:{user}", policy_type=policy_type(default), resource=resource
                )
                await group.try_request(request, ResponseCode.POLICY_NOT_EXIST)

        return tuple(await change_all(await all_groups(self, cluster), change))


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


async def _compare_groups[RecordT: (User, PolicyEntry)](
    groups: Sequence[GroupEndpoint], read: Callable[[GroupEndpoint], Awaitable[set[RecordT]]]
) -> dict[RecordT, tuple[str, ...]]:
    groups = await responding(groups)
    records_by_group = await map_concurrently(groups, read)
    return {
        record: tuple(
            group.name
            for group, records in zip(groups, records_by_group, strict=True)
            if record not in records
        )
        for record in sorted(
            {record for group_records in records_by_group for record in group_records}
        )
    }


async def _users_of(group: GroupEndpoint) -> set[User]:
    body = await group.ask(ListUsers()) or b"[]"
    return {
        User(
            name=user.username or "",
            super_user=user.user_type == "Super",
            enabled=user.user_status != "disable",
            has_two_secrets=bool(user.has_two_secrets),
        )
        for user in decode_response(tuple[UserInfo, ...], body, group.name)
    }


async def _entries_of(group: GroupEndpoint) -> set[PolicyEntry]:
    body = await group.ask(ListAcls()) or b"[]"
    return {
        PolicyEntry(
            user=acl.subject.removeprefix("User:"),
            default=policy.policy_type == "Default",
            resource=entry.resource,
            actions=entry.actions,
            allows=entry.decision == "Allow",
            source_ips=entry.source_ips,
        )
        for acl in decode_response(tuple[AclInfo, ...], body, group.name)
        for policy in acl.policies
        for entry in policy.entries
    }
