"""The longest acceptable pauses for Apache's clients, derived from their built-in timeouts.

A limit is the time that the client itself waits, plus time for the cluster to recover.

See also: docs/reference/failover.md, which cites the source lines.
"""

from collections.abc import Mapping
from typing import Final, Literal, get_args

from attrs import evolve, frozen

from chaos.checkers.streams import Limit

Fault = Literal["kill", "stop", "pause"]
FAULTS: Final[tuple[Fault, ...]] = get_args(Fault)

PAUSE_S: Final = 5.0
"""The duration of the `pause` fault. It is longer than both an election and a client's send
timeout.
"""

ALLOWANCES: Final[Mapping[Fault, Limit]] = {
    "kill": Limit(send_s=1.0, consumer_s=1.0),
    "stop": Limit(send_s=0.3, consumer_s=0.5),
    "pause": Limit(send_s=PAUSE_S + 1, consumer_s=PAUSE_S + 1),
}
"""The time allowed for the cluster to recover from each fault.

A paused leader keeps its connections open, so clients may wait until it resumes.
"""

ROUTE_REFRESH_INTERVAL_S: Final = 30.0
"""Every client refreshes its routes from the name server at this interval."""

HEARTBEAT_INTERVAL_S: Final = 30.0
"""Every client sends heartbeats at this interval."""

REBALANCE_INTERVAL_S: Final = 20.0
"""An ordered consumer renews its queue locks at this interval. The locks may expire during a long
pause.
"""

SEND_TIMEOUT_S: Final = 3.0
PULL_TIMEOUT_S: Final = 30.0
"""How long a pending pull waits on a broken connection, unless the client fails fast."""

RELOCK_DELAY_S: Final = 1.0
"""How long an ordered consumer takes to lock its queues again after restarting its pulls."""

OFFSET_COMMIT_INTERVAL_S: Final = 5.0
"""The interval between offset commits. A disconnected consumer reconnects at its next commit."""


@frozen(kw_only=True)
class Behaviour:
    """How a client with default settings behaves when its broker fails."""

    pull_retry_s: float
    """How long the client waits after a failed pull."""
    fails_fast: bool
    """Whether pending requests fail as soon as their connection breaks, instead of timing out."""
    restarts_pulls: bool = False
    """Whether a broker behind a stable address can prompt the client to resend its lost pulls."""
    heartbeat_delay_s: float = 0.0
    """How long the producer may wait after a reconnect before it sends a heartbeat.

    The new broker needs that heartbeat before it can deliver replies to the producer.
    """
    retries_sends: bool = True
    retries_ordered_sends: bool = True
    """Whether the client retries an ordered send on the same broker group after its connection
    breaks.
    """


_JAVA: Final = Behaviour(pull_retry_s=1.0, fails_fast=True, retries_ordered_sends=False)
_GO: Final = Behaviour(pull_retry_s=3.0, fails_fast=False, restarts_pulls=True)
BEHAVIOURS: Final[Mapping[str, Behaviour]] = {
    "java": _JAVA,
    "java55": _JAVA,
    "java551": _JAVA,
    "java49": evolve(_JAVA, heartbeat_delay_s=HEARTBEAT_INTERVAL_S),
    "go": _GO,
    "go213": _GO,
    "node": Behaviour(
        pull_retry_s=3.0, fails_fast=True, retries_sends=False, retries_ordered_sends=False
    ),
    "python": Behaviour(pull_retry_s=0.0, fails_fast=False),
}


@frozen(kw_only=True)
class Setup:
    """The cluster's routing options. They determine how a client recovers from a broker failure."""

    stable_address: bool = True
    groups: int = 1
    write_only_names: bool = False


def limit(client: str, fault: Fault, setup: Setup, *, ordered: bool = False) -> Limit:
    """Return the limits for a client. If `ordered` is true, the producer cannot switch queues."""
    behaviour, allowance = BEHAVIOURS[client], ALLOWANCES[fault]
    send_s, consumer_s = 0.0, behaviour.pull_retry_s
    # During shutdown, a broker responds to every request before it closes a connection. However, a
    # consumer without a retry delay has already sent its next pull when the connection closes.
    is_drained = fault == "stop" and setup.stable_address
    if not behaviour.fails_fast and not is_drained:
        send_s += SEND_TIMEOUT_S
    if not behaviour.fails_fast and not (is_drained and behaviour.pull_retry_s):
        restarts_pulls = behaviour.restarts_pulls and setup.stable_address
        consumer_s += OFFSET_COMMIT_INTERVAL_S if restarts_pulls else PULL_TIMEOUT_S
        if restarts_pulls and ordered:
            consumer_s += RELOCK_DELAY_S
    if not setup.stable_address:
        consumer_s = max(consumer_s, ROUTE_REFRESH_INTERVAL_S + behaviour.pull_retry_s)
        if ordered:
            consumer_s += REBALANCE_INTERVAL_S
        if ordered or not (setup.groups > 1 or setup.write_only_names):
            send_s = ROUTE_REFRESH_INTERVAL_S
    return Limit(
        send_s=send_s + allowance.send_s,
        consumer_s=consumer_s + allowance.consumer_s,
        failed_sends=_failed_sends(behaviour, fault, ordered) if setup.stable_address else None,
    )


def _failed_sends(behaviour: Behaviour, fault: Fault, ordered: bool) -> int | None:
    """Return the number of sends that may fail, or None if there is no limit.

    If a client does not retry, its in-flight send fails when the broker is killed.
    """
    if fault == "pause":
        return None
    retries = behaviour.retries_ordered_sends if ordered else behaviour.retries_sends
    return 0 if retries or fault == "stop" else 1
