"""Converts between users' quotas and their entries in a definitions file.

See also: `definitions` exports and imports the entries.
"""

from collections.abc import Iterator
from typing import Any

from dledger_py.admin.access.quotas import quota_request
from dledger_py.admin.definitions.definition_files import USER, DefinitionsError, Settings
from dledger_py.admin.requests.requester import Requester, decode_response
from dledger_py.remoting.commands.access import ListUsers, UserInfo
from dledger_py.remoting.commands.quotas import (
    DIRECTIONS,
    RATE_MAX,
    GetQuotas,
    QuotaList,
    SetQuota,
)
from dledger_py.remoting.wire.codes import ResponseCode as Code


async def read_user_quotas(requester: Requester, address: str) -> dict[str, Settings]:
    """Return the entries of the users that have a quota in a broker group.

    The caller must already have needed Get on the cluster. A denial then means that the broker has
    no quotas, and requires more for a request that it does not know.
    """
    accept = (Code.SUCCESS, Code.REQUEST_CODE_NOT_SUPPORTED, Code.NO_PERMISSION)
    reply = await requester.ask(address, GetQuotas(), accept=accept)
    entries: dict[str, Settings] = {}
    for row in () if reply.code else decode_response(QuotaList, reply.body, address).quotas:
        if row.kind == "user":
            rates = (row.messages_per_second or 0, row.bytes_per_second or 0)
            entry = entries.get(row.name) or _unlimited(row.name)
            entries[row.name] = {**entry, **dict(zip(_keys(row.direction), rates, strict=True))}
    return entries


async def read_users(requester: Requester, address: str) -> dict[str, Settings]:
    """Return an entry without limits for each user. A broker without a cluster key has no users."""
    accept = (Code.SUCCESS, Code.REQUEST_CODE_NOT_SUPPORTED, Code.SYSTEM_ERROR)
    reply = await requester.ask(address, ListUsers(), accept=accept)
    if reply.code or not reply.body:
        return {}
    users = decode_response(tuple[UserInfo, ...], reply.body, address)
    return {user.username: _unlimited(user.username) for user in users if user.username}


def check_rates(entry: Settings) -> None:
    """**Raises** DefinitionsError if a rate is out of range."""
    for key, rate in entry.items():
        if key != USER.name_key and not 0 <= rate <= RATE_MAX:
            raise DefinitionsError(
                f"user {entry[USER.name_key]!r}: {key} is {rate}; expected 0 (no limit) or more"
            )


def quota_requests(old: Settings, new: Settings) -> Iterator[SetQuota]:
    """Yield a request for each direction in which two entries of a user differ."""
    for direction in DIRECTIONS["user"]:
        messages, size = keys = _keys(direction)
        if any(old[key] != new[key] for key in keys):
            name = new[USER.name_key]
            yield quota_request("user", name, direction, new[messages] or None, new[size] or None)


def _keys(direction: str) -> tuple[str, str]:
    return f"{direction}MessagesPerSecond", f"{direction}BytesPerSecond"


def _unlimited(user: str) -> dict[str, Any]:
    return {**USER.example, USER.name_key: user}
