"""The actions that a member performs outside the replicated state after it applies an entry.

A member repeats effects when it replays the log after a restart, so every effect is idempotent.
Index writes go to fixed positions, and the other effects only prompt a component to read the
tables. `IndexMessages` also wakes the long polls whose filters match the tag codes of the new
messages.
"""

from attrs import frozen
from msgspec import Struct

from dledger_py.broker.state.archive import ChunkId
from dledger_py.remoting.commands.gaps import NO_GAPS, Gaps


class IndexMessages(Struct, frozen=True, gc=False):
    """Messages were stored in a queue. Index them, and wake the queue's long polls.

    This is a msgspec struct because every entry creates one instance per queue, and creating an
    attrs instance would take a microsecond.
    """

    topic: str
    queue_id: int
    first_offset: int
    units: bytes
    """One consume queue unit (`formats.UNIT`) per message, for consecutive offsets."""
    initial_gaps: Gaps = NO_GAPS
    """The offsets that the queue has left out, if these are its first messages."""


@frozen
class IndexLiteMessages:
    """Messages were stored in lite topics. Index them, and wake the subscribers' long polls."""

    first_offset: int
    units: bytes
    """The units for consecutive offsets of the queue `names.LITE_INDEX`."""
    topics: tuple[tuple[str, str], ...]
    """The (parent, name) of each lite topic that received a message."""


@frozen(kw_only=True)
class LiteSubscriptionChanged:
    """A client's set of lite topics changed, or the client was denied an exclusive lite topic."""

    group: str
    client_id: str
    added: tuple[str, ...] = ()
    evicted: tuple[str, ...] = ()
    """The lite topics that another client holds exclusively. The client must be notified."""
    lapsed: tuple[str, ...] = ()
    """The exclusive lite topics whose subscriptions ended because they were not renewed."""
    is_confirmed: bool = False
    """Whether the client listed exactly the lite topics that it has."""
    stamped_ms: int = 0
    """The time of a change that has added or evicted lite topics."""


@frozen
class DropQueues:
    """A topic was deleted. Delete its index, and wake its long polls."""

    topic: str


@frozen
class BeginQueues:
    """A topic was re-created. Its queues start at these (queue id, first offset) pairs."""

    topic: str
    queues: tuple[tuple[int, int], ...]


@frozen
class TrimQueues:
    """Queues were trimmed. Each item is (topic, queue id, new first offset)."""

    queues: tuple[tuple[str, int, int], ...]


@frozen
class GapsChanged:
    """Queues have left out offsets. Each item is (topic, queue id, all gaps of the queue)."""

    queues: tuple[tuple[str, int, Gaps], ...]


@frozen
class LossCovered:
    """The log may have lost acknowledged entries, and queues continue at this offset."""

    offset: int


@frozen
class GapsEnabled:
    """The feature level allows gaps, so the ledger can start to track losses."""


@frozen
class PeersEnabled:
    """The feature level allows peers, so the leader can start to report to them."""


@frozen
class ClosureChanged:
    """The broker group was closed or reopened, or its retirement has advanced."""


@frozen
class DropEntries:
    """The log entries up to this index can be deleted."""

    index: int


@frozen(kw_only=True)
class ChunksChanged:
    """Chunks were recorded or removed. Fetch the missing ones, and delete the others later."""

    recorded: tuple[ChunkId, ...] = ()
    dropped: tuple[ChunkId, ...] = ()


@frozen
class TopicsChanged:
    """These topics were created, updated or deleted. The leader re-registers immediately."""

    topics: tuple[str, ...]


@frozen
class GroupsChanged:
    """These consumer groups were created, updated or deleted."""

    groups: tuple[str, ...]


@frozen
class UsersChanged:
    """A user or a policy changed. Notify the name servers."""


@frozen
class PeerChanged:
    """Another broker group was added or removed, or its part in these topics changed."""

    peer: str
    topics: tuple[str, ...]


@frozen
class SettingsChanged:
    """The recorded settings changed. Derive the values that apply."""


@frozen
class SubscribersAdded:
    """Consumer groups have subscribed to these topics. The leader reports that to its peers."""

    topics: tuple[str, ...]


@frozen
class OffsetsReset:
    """A consumer group's offsets were reset. Wake the topic's long polls."""

    group: str
    topic: str


@frozen
class DueTimeAdvanced:
    """The group's next redelivery from this queue has moved to an earlier time."""

    group: str
    topic: str
    queue_id: int


@frozen
class QueueFreed:
    """A waiting pop may now succeed, because ordered leases changed or an offset was moved."""

    group: str
    topic: str
    queue_id: int


@frozen
class LimitReached:
    """The command was declined, in whole or in part, because its owner's share is used up."""

    limit: str
    owner: str


Effect = (
    IndexMessages
    | IndexLiteMessages
    | LiteSubscriptionChanged
    | DropQueues
    | BeginQueues
    | TrimQueues
    | GapsChanged
    | LossCovered
    | GapsEnabled
    | PeersEnabled
    | ClosureChanged
    | DropEntries
    | ChunksChanged
    | TopicsChanged
    | GroupsChanged
    | UsersChanged
    | PeerChanged
    | SettingsChanged
    | SubscribersAdded
    | OffsetsReset
    | DueTimeAdvanced
    | QueueFreed
    | LimitReached
)
