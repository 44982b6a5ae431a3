"""Waits for the exchange between broker groups that run in the test process."""

from collections.abc import Collection

from dledger_py.broker.app import Broker


def have_reported(leaders: Collection[Broker | None]) -> bool:
    """Check whether these broker groups have recorded all of each other's changes.

    Until they know each other, a topic that a send creates is placed on only one of them.
    """
    return all(leaders) and all(
        leader.parts.peer_reporter.current.has_reported_to(other.context.config.broker_name)
        for leader in leaders
        for other in leaders
        if other is not leader
    )
