"""Asks every broker group of a cluster, for state of which each group has a copy.

Invariants:
- A group that fails does not keep a change from the others, and the error names both kinds.
- A group that a name server has lost counts as well: a change never passes it over silently.
- Requests may be repeated safely. One that meets an election is repeated, at the next member.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

import anyio
from attrs import frozen

from dledger_py.admin.addresses import expand_names
from dledger_py.admin.membership import merged
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requester import Requester, decoded, side_by_side
from dledger_py.client.errors import ClientError, Indefinite, ResponseError
from dledger_py.client.transport import retry
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.commands.routing import GetClusterInfo
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

ResultT = TypeVar("ResultT")

PATIENCE_TIMEOUTS: Final = 3
"""For how many timeouts of one request a group is tried: it may have to elect a leader."""


class PartlyChanged(Indefinite):
    """Some broker groups have made a change and others have not confirmed it; repeat the call."""


@frozen
class GroupEndpoint:
    """One broker group; any of its members takes a request."""

    requester: Requester
    name: str
    addresses: tuple[str, ...]
    """The stable address, or else the members, beginning with the leader."""

    async def ask(self, request: Request[None], body: bytes = b"") -> bytes:
        """The body of the answer. **Raises** ClientError."""
        due = anyio.current_time() + PATIENCE_TIMEOUTS * self.requester.timeout_s
        uncertain: Indefinite | None = None
        failures = 0
        while True:
            address = self.addresses[failures % len(self.addresses)]
            try:
                return (await self.requester.ask(address, request, body)).body
            except ClientError as error:
                if not _may_pass(error) or anyio.current_time() >= due:
                    if uncertain is not None:
                        raise uncertain from error
                    raise
                if isinstance(error, Indefinite):
                    uncertain = error
            failures += 1
            await anyio.sleep(retry.LONGEST_PAUSE_S)

    async def ask_unless(self, code: int, request: Request[None], body: bytes = b"") -> bool:
        """As `ask`; False if the answer has the result *code*."""
        try:
            await self.ask(request, body)
        except ResponseError as error:
            if error.code != code:
                raise
            return False
        return True


def _may_pass(error: ClientError) -> bool:
    if isinstance(error, ResponseError):
        return error.code in (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY)
    return error.retryable


async def all_groups(requester: Requester, cluster: str | None) -> list[GroupEndpoint]:
    """The groups of *cluster*, or of the only one. **Raises** UnknownName."""
    info = await _registered(requester)
    known = {**(info.lost_groups or {}), **info.broker_addr_table}
    clusters = sorted({group.cluster for group in known.values()})
    if cluster is None and len(clusters) > 1:
        raise UnknownName(f"which cluster? there are {', '.join(clusters)}")
    groups = [
        GroupEndpoint(
            requester, name, tuple(each for _, each in sorted(group.broker_addrs.items()))
        )
        for name, group in sorted(known.items())
        if cluster in (None, group.cluster)
    ]
    if not groups:
        which = "" if cluster is None else f" of cluster {cluster!r}"
        raise UnknownName(f"no broker{which} has registered with the name server")
    return groups


async def _registered(requester: Requester) -> ClusterInfo:
    """What any name server knows: one that has just started may know only some groups."""
    failures: list[ClientError] = []

    async def ask(address: str) -> ClusterInfo | None:
        try:
            reply = await requester.ask(address, GetClusterInfo())
            return decoded(ClusterInfo, reply.body, address)
        except ClientError as error:
            failures.append(error)
            return None

    addresses = await expand_names(requester.name_servers)
    answers = [info for info in await side_by_side(addresses, ask) if info]
    if not answers:
        raise min(failures, key=_may_pass)
    return merged(answers)


async def change_all(
    groups: Sequence[GroupEndpoint], change: Callable[[GroupEndpoint], Awaitable[ResultT]]
) -> dict[str, ResultT]:
    """The results by group. **Raises** PartlyChanged, or a group's error if all have failed."""
    results: dict[str, ResultT] = {}
    failures: dict[str, ClientError] = {}

    async def attempt(group: GroupEndpoint) -> None:
        try:
            results[group.name] = await change(group)
        except ClientError as error:
            failures[group.name] = error

    await side_by_side(groups, attempt)
    if not failures:
        return dict(sorted(results.items()))
    if not results:
        raise max(failures.values(), key=lambda error: isinstance(error, Indefinite))
    failed = "; ".join(f"not in {name}: {error}" for name, error in sorted(failures.items()))
    raise PartlyChanged(f"done in {', '.join(sorted(results))}; {failed}", hint="repeat it")
