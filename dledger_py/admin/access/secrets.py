"""Replaces a user's secret without a pause, by letting the user have two secrets for a while.

Invariants: Nothing is changed unless every broker group responds. The old secret is dropped only
if all groups have the same new one, so a step that was interrupted never locks a client out.
"""

from collections.abc import Sequence
from typing import Final

from attrs import frozen

from dledger_py.access.users import check_secret
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.all_groups import GroupEndpoint, all_groups, change_all
from dledger_py.admin.requests.requester import (
    Requester,
    ask,
    decode_response,
    map_concurrently,
    try_concurrently,
)
from dledger_py.client.errors import ClientError, Refused
from dledger_py.remoting.commands.access import GetUser, UpdateUser, UserInfo
from dledger_py.remoting.commands.json_bodies import encode_body

SECRET_BYTES: Final = 20
"""The size of a generated secret, which matches the size of a SHA-1 digest."""


@frozen
class Rotation:
    """The secrets of one user in all broker groups."""

    user: str
    groups: Sequence[GroupEndpoint]
    _records: Sequence[UserInfo]

    @property
    def is_in_progress(self) -> bool:
        """Whether any broker group has two secrets for the user."""
        return any(record.has_two_secrets for record in self._records)

    async def add(self, secret_key: str) -> tuple[str, ...]:
        """Add a secret beside the user's oldest one, and return the broker groups that did."""
        check_secret(secret_key)
        return await self._update(UserInfo(added_password=secret_key))

    def check_finishable(self) -> None:
        """**Raises** Refused if the broker groups would be left with different secrets."""
        if len({record.newest_secret_fingerprint for record in self._records}) > 1:
            raise Refused(
                f"nothing was changed, because the broker groups have different new secrets for "
                f"{self.user}",
                hint="run `dledger admin repairDefinitions` first",
            )

    async def finish(self) -> tuple[str, ...]:
        """Drop the old secret, and return the broker groups that have only the new one."""
        self.check_finishable()
        return await self._update(UserInfo(drops_old_password=True))

    async def old_secret_sources(self) -> list[str]:
        """Return the addresses of clients that use the old secret, on the members that respond."""
        addresses = [address for group in self.groups for address in group.addresses]
        requester, request = self.groups[0].requester, _request(self.user)
        replies, _ = await try_concurrently(addresses, lambda at: ask(requester, at, request))
        records = [decode_response(UserInfo, r.body or b"{}", at) for at, r in replies.items()]
        return sorted({source for record in records for source in record.old_secret_sources or ()})

    async def _update(self, change: UserInfo) -> tuple[str, ...]:
        request, body = UpdateUser(username=self.user), encode_body(change)
        return tuple(await change_all(self.groups, lambda group: group.ask(request, body)))


async def read_rotation(requester: Requester, user: str, cluster: str | None = None) -> Rotation:
    """Read the state of a user's secrets.

    **Raises** UnknownName if the user does not exist, and Refused if a broker group does not
    respond, lacks the user, or cannot store two secrets.
    """
    groups = await all_groups(requester, cluster)

    async def read(group: GroupEndpoint) -> UserInfo:
        try:
            body = await group.ask(_request(user))
        except ClientError as error:
            raise Refused(
                f"nothing was changed, because the secrets in {group.name} are unknown: {error}"
            ) from error
        return decode_response(UserInfo, body or b"{}", group.name)

    records = await map_concurrently(groups, read)
    if not any(record.username for record in records):
        raise UnknownName(f"user {user!r} does not exist")
    for group, record in zip(groups, records, strict=True):
        if not record.username:
            raise Refused(
                f"user {user} is missing in {group.name}",
                hint="run `dledger admin repairDefinitions` first",
            )
        if record.newest_secret_fingerprint is None:
            raise Refused(f"{group.name} must be upgraded to release 0.12.0 to store two secrets")
    return Rotation(user, groups, records)


def _request(user: str) -> GetUser:
    return GetUser(username=user, with_rotation=True)
