"""The request with which tools count the unfinished work that a change affects (an extension)."""

from attrs import field, frozen

from dledger_py.remoting.commands.message_states import StateCounts
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class GetUnfinishedWork(Request[None]):
    """Count the unfinished work of a consumer group, of a topic, or of all topics without a
    retention rule. The response body is an `UnfinishedWork`. Code 59238.
    """

    code = RequestCode.GET_UNFINISHED_WORK
    consumer_group: str | None = None
    topic: str | None = None
    """With a consumer group, this limits the count to that group's work in the topic."""
    new_parent: str | None = None
    """The topic to which the consumer group is to be bound. If it has lite topics, the group will
    read its ready messages there, so they are not counted. Its retries are.
    """


@frozen(kw_only=True)
class UnfinishedWork:
    """The unfinished work in one broker group."""

    by_group: dict[str, StateCounts] = field(factory=dict)
    """The messages that each consumer group has yet to finish. Scheduled messages and dead letters
    are in their own fields.
    """
    unread: int = 0
    """The messages that wait for a topic's first reader."""
    scheduled: int = 0
    transactions: int = 0
    """The half messages. They are counted only for a topic as a whole."""
    dead_letters: int = 0
    """Those that were neither resent nor discarded. They are not counted for a consumer group."""
    is_complete: bool = True
    """False if the broker did not have enough time, so that there may be more."""
