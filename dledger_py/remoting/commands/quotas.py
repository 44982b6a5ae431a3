"""The requests that set and list quotas.

These are extensions to RocketMQ. See docs/guide/features/quotas.md.
"""

from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

DIRECTIONS: Final[dict[str, tuple[str, ...]]] = {
    "topic": ("send",),
    "group": ("receive",),
    "user": ("send", "receive"),
}
"""The directions that each kind of quota can limit."""

RATE_MAX: Final = 2**63 - 1  # Header fields are Java longs.


@frozen(kw_only=True)
class SetQuota(Request[None]):
    """Replace the quota of a topic, a consumer group or a user. An absent rate is unlimited. Code
    59016.
    """

    code = RequestCode.SET_QUOTA
    kind: str
    name: str
    direction: str
    messages_per_second: int | None = None
    bytes_per_second: int | None = None
    ledger_version: int | None = None  # See `versions`. A user's quota needs none.


@frozen(kw_only=True)
class GetQuotas(Request[None]):
    """List the quotas of a broker group. The response body is a `QuotaList`. Code 59017."""

    code = RequestCode.GET_QUOTAS


@frozen(kw_only=True)
class QuotaStatus:
    """One quota in one broker group, and how often it has throttled requests."""

    kind: str
    """`topic`, `group` or `user`."""
    name: str
    direction: str
    """`send` or `receive`."""
    broker_name: str
    messages_per_second: int | None = None
    bytes_per_second: int | None = None
    throttled_requests: int = 0
    """The requests that the members have delayed or rejected since they started."""
    is_throttled: bool = False
    """Whether a request was delayed or rejected in the last ten seconds."""


@frozen(kw_only=True)
class QuotaList:
    """The quotas of a broker group."""

    quotas: tuple[QuotaStatus, ...] = ()
