"""The request for a consumer group's blocked message groups. This is an extension to RocketMQ."""

from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request

BLOCKED_GROUPS_MAX: Final = 200
"""The maximum length of the list. Each entry needs a read, and its name may take up 32 KiB."""


@frozen(kw_only=True)
class GetBlockedGroups(Request[None]):
    """List the message groups that wait for an acknowledgement from a consumer group. The response
    body is a `BlockedGroups`. Code 59009.
    """

    code = RequestCode.GET_BLOCKED_MESSAGE_GROUPS
    consumer_group: str
    topic: str
    max_count: Int32 = 20


@frozen(kw_only=True)
class BlockedGroup:
    """A message group whose first message has been delivered but not acknowledged."""

    message_group: str | None = None
    """The name. It is empty for messages without a group, and None if it cannot be shown."""
    topic: str
    broker_name: str
    queue_id: int
    first_offset: int
    failed_attempts: int
    waiting_messages: int
    """The number of undelivered messages of this group within the look-ahead."""

    @property
    def rank(self) -> tuple[int, int, int]:
        """The sort key: most failures first, then most waiting messages, then lowest offset."""
        return -self.failed_attempts, -self.waiting_messages, self.first_offset


@frozen(kw_only=True)
class BlockedGroups:
    """The totals of all blocked message groups, and the highest-ranking ones."""

    count: int = 0
    waiting_messages: int = 0
    full_queues: int = 0
    """The number of queues whose look-ahead is full."""
    groups: tuple[BlockedGroup, ...] = ()
