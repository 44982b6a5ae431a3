"""Turns a name that does not exist into an error that lists similar names.

Invariant: only a response shows that a name does not exist. A user who may not look the name up
gets no error from here, and a missing broker group is reported as for any other call.
"""

from collections.abc import Collection
from contextlib import suppress
from enum import StrEnum

from dledger_py.admin import groups
from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.missing_groups import (
    missing_so_far,
    partial_results,
    report_missing,
    unrouted_groups,
)
from dledger_py.admin.requests.requester import absent_groups
from dledger_py.client.errors import AccessDenied, ClientError, NoRoute
from dledger_py.values.similar_names import similar_names


class Kind(StrEnum):
    """What a name stands for."""

    TOPIC = "topic"
    CONSUMER_GROUP = "consumer group"
    USER = "user"
    BROKER_GROUP = "broker group"
    MEMBER = "member"


async def require(admin: BaseAdmin, kind: Kind, name: str) -> None:
    """**Raises** UnknownName, with a hint that lists similar names, if *name* does not exist."""
    with suppress(AccessDenied):
        if not await _exists(admin, kind, name):
            hint = did_you_mean(await alternatives(admin, kind, name))
            raise UnknownName(f"{kind} {name!r} does not exist", hint=hint)


async def alternatives(admin: BaseAdmin, kind: Kind, name: str) -> list[str]:
    """Return the existing names that may have been meant, or none if *name* may be right."""
    if missing_so_far():
        return []
    with suppress(ClientError), partial_results() as missing:
        existing = await _existing(admin, kind)
        if not missing and name not in existing:
            # The internal topics of a consumer group would crowd out an application's topics.
            is_internal = name.startswith("%")
            return similar_names(name, (n for n in existing if n.startswith("%") == is_internal))
    return []


def did_you_mean(similar: Collection[str]) -> str:
    """Return a question that offers these names, or an empty string if there are none."""
    return f"did you mean {' or '.join(map(repr, similar))}?" if similar else ""


async def _exists(admin: BaseAdmin, kind: Kind, name: str) -> bool:
    """Look up one name. A topic or a consumer group needs no permission to list the others."""
    if kind is Kind.CONSUMER_GROUP:
        return await groups.is_known(admin, name)
    if kind is not Kind.TOPIC:
        return name in await _existing(admin, kind)
    try:
        await admin.topic_route(name)
    except NoRoute:
        report_missing(absent_groups(await admin.cluster_routes(), None))
        return False
    return True


async def _existing(admin: BaseAdmin, kind: Kind) -> Collection[str]:
    match kind:
        case Kind.TOPIC:
            return await admin.topic_list()
        case Kind.CONSUMER_GROUP:
            return await groups.names(admin)
        case Kind.USER:
            return {user.name for user in await admin.users()}
        case Kind.MEMBER:
            return {member.node for member in await admin.cluster_list()}
        case Kind.BROKER_GROUP:
            info = await admin.cluster_routes()
            return {*info.broker_addr_table, *unrouted_groups(info), *(info.removed_groups or ())}
