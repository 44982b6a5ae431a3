"""The changes in a member that its tasks can subscribe to.

A new task derives its schedule from the current state and then follows these signals, so it does
not matter which of them its predecessor missed.

See also: `roles` publishes the changes of role and membership, and `effects` those of the
replicated state.
"""

from collections.abc import Collection

from attrs import field, frozen

from dledger_py.actors import Signal
from dledger_py.ledger.machine import RoleView


@frozen(eq=False)
class Changes:
    """A member's signals: `BrokerContext.changes`."""

    members: Signal[()] = field(factory=Signal[()])
    """The members, the sites or the leader may have changed."""
    ledger_role: Signal[()] = field(factory=Signal[()])
    """The ledger's view has changed. The member may not be ready although its ledger is."""
    readiness: Signal[()] = field(factory=Signal[()])
    """A condition in `BrokerContext.view` has been met."""
    role: Signal[RoleView] = field(factory=Signal)
    """The result of `BrokerContext.view` has changed."""
    leading: Signal[()] = field(factory=Signal[()])
    """`Leadership.leads` has changed, which it also does when a handover starts or fails."""
    took_over: Signal[()] = field(factory=Signal[()])
    """This member leads, and is about to serve the writes that have waited for a leader."""
    fitness: Signal[()] = field(factory=Signal[()])
    """A chore that clients depend on has crashed, so another member may be a better leader."""
    admission: Signal[()] = field(factory=Signal[()])
    """The name servers have granted or refused the broker group's name."""
    clock_stepped: Signal[int] = field(factory=Signal)
    """The group time has made a large step, of this many milliseconds."""
    settings: Signal[()] = field(factory=Signal[()])
    """`BrokerContext.config` has changed."""
    level_raised: Signal[()] = field(factory=Signal[()])
    """This member has raised the group's feature level."""
    delay_queue: Signal[str, int] = field(factory=Signal)
    """The queue with this topic and id has received a delayed message."""
    pop_due: Signal[tuple[str, str, int]] = field(factory=Signal)
    """A popped message of this consumer group, topic and queue is due earlier than before."""
    reports_due: Signal[Collection[str], str | None] = field(factory=Signal)
    """These topics must be reported again to this broker group, or to all other groups."""
    reporting: Signal[()] = field(factory=Signal[()])
    """Reports to other broker groups must start again or stop, for example after a closure."""
