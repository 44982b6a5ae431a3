"""The options of a pop consumer, and their validation."""

from typing import Final, Literal, get_args

from attrs import frozen

from dledger_py.client.arguments import PREFETCH_BYTES_MAX, From, checked_integer, checked_position
from dledger_py.client.consume.pull_budget import checked_limit
from dledger_py.client.messages import checked_number
from dledger_py.client.subscriptions import check_ordered

INVISIBLE_S_MAX: Final = 300.0
"""The maximum invisible time, which matches the Java client's limit. Brokers allow 12 hours."""

OrderBy = Literal["queue", "message_group"]
"""What an ordered pop consumer keeps in order."""


@frozen(kw_only=True)
class PopOptions:
    """The options of `Client.pop_consumer` and `Client.lite_consumer`."""

    concurrency: int
    invisible_s: float
    from_first: bool
    ordered: bool | None
    """None keeps order per message group in the topics that have the type FIFO."""
    keyed: bool
    """Whether order is kept per message group or lite topic, rather than per queue."""
    fair: bool
    """Whether the message groups of an unordered topic take turns."""
    prefetch_bytes_max: int


def pop_options(
    *,
    concurrency: int,
    invisible_s: float,
    from_: From = "first",
    ordered: bool | None = None,
    order_by: OrderBy = "queue",
    fair: bool = False,
    prefetch_bytes_max: int = PREFETCH_BYTES_MAX,
) -> PopOptions:
    """Return the options, or raise ValueError or TypeError if an argument is invalid."""
    checked_integer("concurrency", concurrency, 1)
    if not 1 <= checked_number("invisible_s", invisible_s) <= INVISIBLE_S_MAX:
        raise ValueError(
            f"invisible_s must be between 1 and {INVISIBLE_S_MAX:g} seconds, got {invisible_s}"
        )
    if checked_position(from_) not in ("first", "last"):
        raise ValueError(
            f"a pop consumer cannot start from a timestamp ({from_}); use from_='first' or "
            "'last', or call reset_offset()"
        )
    check_ordered(ordered)
    if order_by not in get_args(OrderBy):
        raise ValueError(f"order_by must be 'queue' or 'message_group', not {order_by!r}")
    if order_by != "queue" and not ordered:
        raise ValueError(f"order_by={order_by!r} requires ordered=True")
    if not isinstance(fair, bool):
        raise TypeError(f"fair must be True or False, not {fair!r:.80}")
    if fair and ordered and order_by == "queue":
        raise ValueError(
            "message groups cannot take turns in a queue that is ordered as a whole; "
            "remove fair=True, or add order_by='message_group'"
        )
    return PopOptions(
        concurrency=concurrency,
        invisible_s=invisible_s,
        from_first=from_ == "first",
        ordered=ordered,
        keyed=order_by == "message_group",
        fair=fair,
        prefetch_bytes_max=checked_limit(prefetch_bytes_max),
    )
