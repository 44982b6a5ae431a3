"""The remarks that distinguish responses with the same code, for a client's retry policy."""

from typing import Final

from dledger_py.remoting.wire.codes import ResponseCode

QUOTA_WAIT_MS: Final = 1000
"""The longest time that a broker delays a request because of a quota.

This is half of the timeout for one attempt in this package's client and proxy, and a third of the
send timeout in Apache's clients.
"""


THROTTLED_REMARK: Final = "flow control, quota exceeded"
"""The start of the remark in the response to a throttled request."""
MESSAGE_NOT_FOUND: Final = "look message by offset failed"
"""The start of the remark if a send-back names a missing message, as in RocketMQ."""


def is_throttled(code: int, remark: str | None) -> bool:
    """Check whether a response reports that a quota was exceeded."""
    is_flow_control = code in (ResponseCode.SYSTEM_BUSY, ResponseCode.FLOW_CONTROL)
    return is_flow_control and (remark or "").startswith(THROTTLED_REMARK)
