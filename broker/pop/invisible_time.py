"""The invisible time: for how long a popped message stays hidden from other consumers of its group.

The consumer chooses it: each pop request names an `invisibleTime` for its messages. Our client asks
for 1 to 300 s, by default 60 (`dledger_py.client.client`). The broker accepts 1 ms to 12 hours, and
0 in a change of the time. The deadline is the leader's stamp of the pop plus this time, and is part
of the replicated state (`state.pops`).

It ends early if the consumer acknowledges the message, sets another time for it
(`acknowledging.change`), or leaves the group (`owners`). When it is over and the message is not
acknowledged, `redelivery` delivers the message again.
"""

from typing import Final

from dledger_py.broker.errors import InvalidParameter

INVISIBLE_MS_MAX: Final = 12 * 3_600_000
"""The log cannot be trimmed while messages in it are in flight; this limits that delay. Java's
clients and ours ask for five minutes at most."""


def check_invisible_time(invisible_ms: int, *, least_ms: int = 1) -> None:
    """**Raises** InvalidParameter if a consumer asks for less or more than is possible."""
    if not least_ms <= invisible_ms <= INVISIBLE_MS_MAX:
        raise InvalidParameter(
            f"invisibleTime {invisible_ms}: {least_ms} to {INVISIBLE_MS_MAX} ms are possible"
        )
