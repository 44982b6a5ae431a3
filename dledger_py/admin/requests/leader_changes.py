"""Repeats an administrative request that has failed because a broker group changed its leader."""

from collections.abc import Awaitable, Callable
from typing import Final

from dledger_py.client.errors import ClientError, Indefinite, ResponseError
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, ResponseCode
from dledger_py.retries import Retries

RETRY_PAUSE_S: Final = 0.1  # An election takes a fraction of a second.


def is_leader_change(error: ClientError) -> bool:
    """Check whether a server had no leader for a request, or lost it before the outcome."""
    return isinstance(error, ResponseError) and (
        error.code == ResponseCode.SERVICE_NOT_AVAILABLE or is_outcome_unknown(error)
    )


def is_outcome_unknown(error: ClientError) -> bool:
    """Check whether a request that failed may have been carried out."""
    if isinstance(error, ResponseError):
        return OUTCOME_UNKNOWN in (error.remark or "")
    return isinstance(error, Indefinite)


async def retry[ResultT](
    attempt: Callable[[], Awaitable[ResultT]],
    *,
    when: Callable[[ClientError], bool],
    for_s: float,
) -> ResultT:
    """Repeat *attempt* at an interval that suits an election. See `Retries` for the arguments."""
    return await Retries(ClientError, when=when, for_s=for_s, pause_s=RETRY_PAUSE_S).run(attempt)
