"""The replies returned to the proposer when a command is applied.

Deterministic rejections are returned as replies rather than raised as exceptions. A rejected entry
stays in the log but has no effect. Handlers translate a `Reason` into a response code.
"""

from collections.abc import Mapping
from enum import Enum

from attrs import frozen

from dledger_py.broker.state.effects import Effect
from dledger_py.ledger.machine import Applied


class Reason(Enum):
    """The reason why a command had no effect. It is the same on every member."""

    UNKNOWN_TOPIC = "unknown topic"
    UNKNOWN_QUEUE = "unknown queue"
    UNKNOWN_GROUP = "unknown group"
    UNKNOWN_USER = "unknown user"
    EXISTS = "exists"
    FORBIDDEN = "forbidden"
    INVALID_NAME = "invalid name"
    INVALID_SETTING = "invalid setting"
    INVALID_ATTRIBUTE = "invalid attribute"
    TABLE_FULL = "table full"
    QUOTA_EXCEEDED = "quota exceeded"
    """There are too many subscriptions to lite topics."""
    OUTDATED = "outdated"
    """The state has changed since the command was proposed."""
    NOT_PENDING = "not pending"


Stored = tuple[int, int]
"""(queue offset, log position of the record). A plain tuple is used because it is fast to create.
"""

MessageReply = Stored | Reason
"""The result for one message. The reply to `PutMessages` is a list of these, in message order."""


@frozen(kw_only=True)
class Done:
    """The command was applied. `changed` is false if it left the state unchanged."""

    changed: bool
    created: tuple[str, ...] = ()
    """The names of the topics and groups that were created."""


@frozen(kw_only=True)
class Declined:
    """The command was rejected, and the state is unchanged."""

    reason: Reason
    detail: str


@frozen(kw_only=True)
class LocksGranted:
    """The requested queues that the consumer owns after the command, as (topic, queue id)."""

    queues: tuple[tuple[str, int], ...]


@frozen(kw_only=True)
class Popped:
    """The outcome of each lease request, grouped by pop.

    The outcome is a `Reason` if the lease request was declined, and a tuple otherwise. For an
    ordered pop, the tuple contains the number of earlier attempts for each message.
    """

    outcomes: tuple[tuple[Reason | tuple[int, ...], ...], ...]


@frozen(kw_only=True)
class Completed:
    """The outcome of `AcknowledgeMessages`."""

    acked: int
    changed: tuple[Reason | int, ...]
    """For each change, the timestamp of the new handle, or the reason why the change failed."""


@frozen(kw_only=True)
class Ended:
    """The outcome of `EndTransactions`."""

    declined: Mapping[int, Declined]
    """The verdicts that had no effect, keyed by their index in the command."""


Reply = list[MessageReply] | Done | Declined | LocksGranted | Popped | Completed | Ended


def decline(reason: Reason, detail: str, *effects: Effect) -> Applied:
    """Return the result of a command that is rejected."""
    return Applied(Declined(reason=reason, detail=detail), effects)
