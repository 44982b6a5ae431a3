"""Sends a change with the version of its subject, so that a late copy cannot undo a later change.

See also: `remoting.commands.versions` describes the protocol.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from attrs import evolve

from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.versions import UNKNOWN_VERSION, reported_version
from dledger_py.retries import Retries

CONFLICTS_MAX: Final = 100
"""After the first conflict, each one means that another request has changed the same subject."""

ResultT = TypeVar("ResultT")


# Any: a request of any class, which may have the field `ledger_version`.
async def send_with_version(request: Any, send: Callable[[Any], Awaitable[ResultT]]) -> ResultT:
    """Send a request, and repeat it with the version that each refusal reports.

    Only a sender that is still waiting learns the current version. An attempt that it has given up
    therefore has no effect after any later change.

    A request that cannot have a version, or that already has one, is sent once as it is.
    """
    if not hasattr(request, "ledger_version") or request.ledger_version is not None:
        return await send(request)
    retries = Retries(
        ResponseError,
        when=lambda error: reported_version(error.remark) is not None,
        retries_max=CONFLICTS_MAX,
        pause_s=0,
    )

    async def attempt() -> ResultT:
        refusal = retries.last_error
        version = UNKNOWN_VERSION if refusal is None else reported_version(refusal.remark)
        return await send(evolve(request, ledger_version=version))

    return await retries.run(attempt)
