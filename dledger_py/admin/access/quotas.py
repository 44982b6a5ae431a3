"""Sets and lists quotas. Each broker group stores and enforces its own copy of a quota."""

from attrs import frozen

from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.all_groups import all_groups, change_all
from dledger_py.admin.requests.requester import (
    Requester,
    ask_for_optional,
    map_concurrently,
    preferred_address,
)
from dledger_py.remoting.commands.quotas import (
    DIRECTIONS,
    RATE_MAX,
    GetQuotas,
    QuotaList,
    QuotaStatus,
    SetQuota,
)
from dledger_py.remoting.wire.codes import ResponseCode

_MISSING_CODES = (
    ResponseCode.TOPIC_NOT_EXIST,
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    ResponseCode.USER_NOT_EXIST,
)


@frozen
class QuotaAdmin(Requester):
    """Manages quotas."""

    async def quotas(self, *, cluster: str | None = None) -> list[QuotaStatus]:
        """Return each broker group's quotas, and how often they have throttled requests."""
        none_code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED  # Apache's brokers
        addresses = map(preferred_address, await self.broker_groups(cluster))
        parts = await map_concurrently(
            addresses, lambda at: ask_for_optional(self, at, GetQuotas(), QuotaList, none_code)
        )
        return sorted(
            (row for part in filter(None, parts) for row in part.quotas),
            key=lambda row: (row.kind, row.name, row.direction, row.broker_name),
        )

    async def set_quota(
        self,
        kind: str,
        name: str,
        direction: str | None = None,
        *,
        messages_per_second: int | None = None,
        bytes_per_second: int | None = None,
        cluster: str | None = None,
    ) -> tuple[str, ...]:
        """Replace a quota, and return the names of the broker groups that store it.

        *kind* is `topic`, `group` or `user`. A user's quota needs a *direction*, `send` or
        `receive`. A rate of None is unlimited, so a call without rates removes the quota.

        **Raises** ValueError if an argument is invalid, UnknownName if no broker group has *name*,
        and PartlyChanged if only some broker groups confirmed the change.
        """
        request = quota_request(kind, name, direction, messages_per_second, bytes_per_second)
        return await store_quota(self, request, cluster)


def quota_request(
    kind: str,
    name: str,
    direction: str | None,
    messages_per_second: int | None,
    bytes_per_second: int | None,
) -> SetQuota:
    """Build the request for `store_quota`. **Raises** ValueError if an argument is invalid."""
    directions = DIRECTIONS.get(kind)
    if directions is None:
        raise ValueError(f"invalid kind of quota {kind!r} (expected topic, group or user)")
    if direction is None and len(directions) == 1:
        direction = directions[0]
    if direction is None or direction not in directions:
        raise ValueError(f"the direction of a {kind}'s quota must be {' or '.join(directions)}")
    for rate in (messages_per_second, bytes_per_second):
        if rate is not None and not (type(rate) is int and 1 <= rate <= RATE_MAX):
            raise ValueError(f"invalid rate {rate!r} (expected a whole number of 1 or more)")
    return SetQuota(
        kind=kind,
        name=name,
        direction=direction,
        messages_per_second=messages_per_second,
        bytes_per_second=bytes_per_second,
    )


async def store_quota(
    requester: Requester, request: SetQuota, cluster: str | None
) -> tuple[str, ...]:
    """Send the request to every broker group, like `QuotaAdmin.set_quota`."""
    groups = await all_groups(requester, cluster)
    results = await change_all(groups, lambda group: group.try_request(request, *_MISSING_CODES))
    if not any(results.values()):
        subject = "consumer group" if request.kind == "group" else request.kind
        raise UnknownName(f"{subject} {request.name!r} does not exist")
    return tuple(name for name, exists in results.items() if exists)
