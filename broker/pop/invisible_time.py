"""Limits on the invisible time, during which a popped message is hidden from the consumer group.

The consumer chooses the time by setting `invisibleTime` in each pop request. Our client requests 1
to 300 s, with a default of 60 s (see `dledger_py.client.client`). The broker accepts 1 ms to 12
hours, and also accepts 0 in a request to change the invisible time. The invisible time is added to
the leader's timestamp for the pop. The resulting deadline is part of the replicated state (see
`state.pops`).

The invisible time ends early if the consumer acknowledges the message, sets a new time
(`AckHandler.change`), or leaves the consumer group (see `owners`). If the time expires before the
message is acknowledged, the message is redelivered (see `redelivery`).
"""

from typing import Final

from dledger_py.broker.errors import InvalidParameter

INVISIBLE_MS_MAX: Final = 12 * 3_600_000
"""The maximum invisible time. The log cannot be trimmed past a message that is in flight, so this
limit bounds how long trimming is delayed. The Java clients and our client request at most five
minutes.
"""


def check_invisible_time(invisible_ms: int, *, least_ms: int = 1) -> None:
    """Validate an invisible time.

    **Raises** `InvalidParameter` if it is less than `least_ms` or more than `INVISIBLE_MS_MAX`.
    """
    if not least_ms <= invisible_ms <= INVISIBLE_MS_MAX:
        raise InvalidParameter(
            f"invisibleTime must be between {least_ms} and {INVISIBLE_MS_MAX} ms, got "
            f"{invisible_ms}"
        )
