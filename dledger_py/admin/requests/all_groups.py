"""Sends requests to all broker groups in a cluster, for state that each group stores separately.

Invariants:

- If one broker group fails, the others still apply the change. The error lists which groups
  succeeded and which failed.
- Every broker group listed by a name server is contacted, even if it is down, so no group is
  silently skipped.
- Requests are safe to repeat. A request that fails because of an election is retried on the next
  member.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import cycle
from typing import Final

from attrs import frozen

from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.membership import merge_cluster_info
from dledger_py.admin.requests.missing_groups import (
    NOT_RESPONDING,
    NOT_RUNNING,
    GroupsMissing,
    describe_missing,
    report_missing,
    unrouted_groups,
)
from dledger_py.admin.requests.requester import (
    Requester,
    ask,
    ask_for,
    map_concurrently,
    probe,
    try_concurrently,
)
from dledger_py.client.errors import ClientError, Indefinite, ResponseError
from dledger_py.client.transport.retry import LONGEST_PAUSE_S
from dledger_py.remoting.commands.route_requests import GetClusterInfo
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request
from dledger_py.retries import Retries

RETRY_TIMEOUT_FACTOR: Final = 3
"""How long to keep retrying a broker group, as a multiple of the request timeout.

This gives the group time to elect a leader.
"""


class PartlyChanged(Indefinite):
    """Raised when some broker groups applied a change but others did not confirm it.

    Retry the call to complete the change.
    """


@frozen
class GroupEndpoint:
    """Sends requests to a broker group, using whichever member responds."""

    requester: Requester
    name: str
    addresses: tuple[str, ...]
    """The stable address if there is one, or else the member addresses with the leader first."""

    async def ask(self, request: Request[None], body: bytes = b"") -> bytes:
        """Send a request, retrying temporary failures, and return the response body.

        **Raises** ClientError if the request fails.
        """
        if not self.addresses:
            raise GroupsMissing({self.name: NOT_RUNNING})
        addresses = cycle(self.addresses)
        indefinite_errors: list[Indefinite] = []

        def should_retry(error: ClientError) -> bool:
            if isinstance(error, Indefinite) and error.retryable:
                indefinite_errors.append(error)
            return _is_temporary(error)

        for_s = RETRY_TIMEOUT_FACTOR * self.requester.timeout_s
        retries = Retries(ClientError, when=should_retry, for_s=for_s, pause_s=LONGEST_PAUSE_S)
        try:
            reply = await retries.run(lambda: ask(self.requester, next(addresses), request, body))
        except ClientError as error:
            if indefinite_errors:  # A refusal does not undo an earlier attempt.
                raise indefinite_errors[-1] from error
            raise
        return reply.body

    async def try_request(self, request: Request[None], *codes: int, body: bytes = b"") -> bool:
        """Send a request like `ask`, and return whether it succeeded.

        Return False if the response code is one of *codes*. Other errors are raised.
        """
        try:
            await self.ask(request, body)
        except ResponseError as error:
            if error.code not in codes:
                raise
            return False
        return True


def _is_temporary(error: ClientError) -> bool:
    if isinstance(error, ResponseError):
        return error.code in (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SYSTEM_BUSY)
    return error.retryable


async def all_groups(requester: Requester, cluster: str | None) -> list[GroupEndpoint]:
    """Return the broker groups of *cluster*, or of the only cluster.

    **Raises** UnknownName if no broker is registered, or if *cluster* is None and there are several
    clusters.
    """
    responses = await read_registrations(requester)
    info = merge_cluster_info(list(responses.values()))
    groups_by_name = {**unrouted_groups(info), **info.broker_addr_table}
    clusters = sorted({group.cluster for group in groups_by_name.values()})
    if cluster is None and len(clusters) > 1:
        raise UnknownName(f"there are several clusters; specify one of {', '.join(clusters)}")
    groups = [
        GroupEndpoint(
            requester, name, tuple(address for _, address in sorted(group.broker_addrs.items()))
        )
        for name, group in sorted(groups_by_name.items())
        if cluster in (None, group.cluster)
    ]
    if not groups:
        suffix = "" if cluster is None else f" of cluster {cluster!r}"
        raise UnknownName(f"no broker{suffix} has registered with the name server")
    return groups


async def responding(groups: Sequence[GroupEndpoint]) -> list[GroupEndpoint]:
    """Return the groups of which a member responds, and report the others as missing."""

    async def probe_members(group: GroupEndpoint) -> str:
        reason = NOT_RESPONDING
        for address in group.addresses:
            if (reason := await probe(group.requester, address)) != NOT_RESPONDING:
                break
        return reason

    results = await map_concurrently(groups, probe_members)
    if all(results):  # The requests wait for an election, and then report their own errors.
        return list(groups)
    pairs = list(zip(groups, results, strict=True))
    report_missing({group.name: reason for group, reason in pairs if reason})
    return [group for group, reason in pairs if not reason]


async def read_registrations(
    requester: Requester, timeout_s: float | None = None
) -> dict[str, ClusterInfo]:
    """Return the responses of all name servers. **Raises** an error only if there is none.

    A name server that has just started may list only some of the broker groups.
    """
    responses, failures = await try_concurrently(
        await expand_names(requester.name_servers),
        lambda at: ask_for(requester, at, GetClusterInfo(), ClusterInfo, timeout_s=timeout_s),
    )
    if not responses:
        raise min(failures.values(), key=_is_temporary)
    return responses


async def change_all[ResultT](
    groups: Sequence[GroupEndpoint], change: Callable[[GroupEndpoint], Awaitable[ResultT]]
) -> dict[str, ResultT]:
    """Apply *change* to every broker group, and return the results by group name.

    **Raises** PartlyChanged if only some groups failed. If all groups failed, one of their
    errors is raised. A result of False means that the group had nothing to change.
    """
    by_name = {group.name: group for group in groups}
    results, failures = await try_concurrently(by_name, lambda name: change(by_name[name]))
    if not failures:
        return dict(sorted(results.items()))
    if not results:
        error = max(failures.values(), key=lambda error: isinstance(error, Indefinite))
        silent = [name for name, failure in failures.items() if _is_temporary(failure)]
        if 0 < len(silent) < len(groups):  # A refusal such as "no such user" may not apply there.
            error.hint = describe_missing(dict.fromkeys(silent, NOT_RESPONDING))
        raise error
    failed = "; ".join(f"failed in {name}: {error}" for name, error in sorted(failures.items()))
    changed = ", ".join(sorted(name for name, result in results.items() if result is not False))
    outcome = f"the change was applied only in {changed}" if changed else "no change was confirmed"
    raise PartlyChanged(f"{outcome}; {failed}", hint="run the command again")
