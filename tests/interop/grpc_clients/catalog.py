"""Lists the checks by name, each with its topic and consumer group."""

from collections.abc import Awaitable, Callable
from functools import partial

from attrs import evolve, frozen

from grpc_clients import checks, ordering_checks
from grpc_clients.application import Application
from grpc_clients.checks import RETRIES
from grpc_clients.resources import Resources

NORMAL, FIFO, DELAY, TRANSACTION, LITE = map(
    Resources, ("NORMAL", "FIFO", "DELAY", "TRANSACTION", "LITE")
)
PRIORITY = Resources("PRIORITY", queues=ordering_checks.PRIORITY_LEVELS)
EXCLUSIVE = Resources("LITE", {"lite.sub.model": "Exclusive"})
KEYED = Resources("FIFO", {"order.scope": "message_group"}, queues=1)


@frozen
class Check:
    run: Callable[[Application], Awaitable[None]]
    resources: Resources | None = NORMAL
    """If this is None, the topic and the consumer group are not created."""
    streams: bool = False
    """Whether the check sends continuously, so that any pause is due to the cluster or the client.
    """

    @property
    def is_lite(self) -> bool:
        return self.resources is not None and self.resources.topic_type == "LITE"


def _ordered_checks(prefix: str, resources: Resources) -> dict[str, Check]:
    """Return the checks that apply to message groups and lite topics alike."""
    return {
        f"{prefix}-simple": Check(partial(checks.simple, groups=3), resources, streams=True),
        f"{prefix}-push": Check(partial(checks.push, groups=3), resources, streams=True),
        f"{prefix}-retry": Check(partial(checks.push, groups=3, fails=True), resources),
        f"{prefix}-backlog": Check(checks.backlog, resources),
        f"{prefix}-dead-letters": Check(
            partial(checks.dead_letters, group="g0"), evolve(resources, retries=RETRIES)
        ),
    }


BASICS = {
    "simple": Check(checks.simple, streams=True),
    "push": Check(checks.push, streams=True),
    **_ordered_checks("fifo", FIFO),
    "fifo-new-group": Check(checks.new_group, evolve(FIFO, has_group=False)),
    "batch": Check(checks.batch, FIFO),
    "sql": Check(checks.sql),
    "large": Check(checks.large),
    "invisible": Check(checks.invisible),
    "delay": Check(checks.delay, DELAY),
    "recall": Check(checks.recall, DELAY),
    "transactions": Check(checks.transactions, TRANSACTION),
    "check-back": Check(checks.check_back, TRANSACTION),
    "dead-letters": Check(checks.dead_letters, Resources(retries=RETRIES)),
    "first-send": Check(checks.first_send, None),
    "refused": Check(checks.refused),
}

ORDERING = {
    "priority-simple": Check(partial(ordering_checks.priority, kind="simple"), PRIORITY),
    "priority-push": Check(partial(ordering_checks.priority, kind="push"), PRIORITY),
    **_ordered_checks("keyed", KEYED),
    "keyed-blocked": Check(ordering_checks.blocked, KEYED),
    **_ordered_checks("lite", LITE),
    "lite-unordered-dead-letters": Check(
        checks.dead_letters, evolve(LITE, ordered=False, retries=RETRIES)
    ),
    "lite-suspend": Check(partial(checks.backlog, result="SUSPEND"), LITE),
    "lite-blocked": Check(ordering_checks.blocked, LITE),
    **{
        f"lite-{run.__name__}-{kind}": Check(partial(run, kind=kind), resources)
        for run, resources in (
            (ordering_checks.shared, LITE),
            (ordering_checks.exclusive, EXCLUSIVE),
        )
        for kind in ("simple", "push")
    },
    "lite-refused": Check(ordering_checks.refused, LITE),
}

BATCHES = {"basics": BASICS, "ordering": ORDERING}
"""The checks that run together. Two cores cannot serve the clients of all checks in time."""

CHECKS = BASICS | ORDERING
REFUSALS = ("refused", "lite-refused")
"""The checks that need access control."""

OLDEST_CHECKS = ("simple", "push", "first-send")
"""The checks for the oldest releases. `first-send` uses an untyped topic, whose route lists several
message types.
"""
