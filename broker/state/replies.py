"""The replies that the proposer of a command gets when it is applied.

A refusal that every member reaches alike is a reply, not an exception: the entry is in the log and
was applied without effect. Handlers translate a `Reason` into a response code.
"""

from enum import Enum

from attrs import frozen


class Reason(Enum):
    """Why a command had no effect; the same on every member."""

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
    OUTDATED = "outdated"
    """The state has changed since the command was proposed."""
    NOT_PENDING = "not pending"


Stored = tuple[int, int]
"""(queue offset, log position of the record): a plain tuple, because there is one per message."""

MessageReply = Stored | Reason
"""The reply to `PutMessages` is a list of these, one for each message, in their order."""


@frozen(kw_only=True)
class Done:
    """The command was applied. `changed` is false if the state already was as it says."""

    changed: bool
    created: tuple[str, ...] = ()
    """Names of topics and groups that did not exist before."""


@frozen(kw_only=True)
class Declined:
    """The command was refused, and nothing was changed."""

    reason: Reason
    detail: str


@frozen(kw_only=True)
class Owned:
    """The queues, (topic, queue id), that the consumer owns after the command."""

    queues: tuple[tuple[str, int], ...]


@frozen(kw_only=True)
class Popped:
    """For each pop, the outcome of each of its claims.

    A reason if it takes nothing; else, for a pop in order, how often each message was popped
    before.
    """

    outcomes: tuple[tuple[Reason | tuple[int, ...], ...], ...]


@frozen(kw_only=True)
class Completed:
    """The outcome of `AcknowledgeMessages`."""

    acked: int
    changed: tuple[Reason | int, ...]
    """For each change the stamp of the new handle, or why it had no effect."""


Reply = list[MessageReply] | Done | Declined | Owned | Popped | Completed
