"""The immutable records that `Admin` returns, and its errors."""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import Factory, frozen

from dledger_py.client.errors import ClientError, Refused, Unreachable
from dledger_py.remoting.commands.gaps import Gaps
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.commands.sites import StandbyLag

NOT_REGISTERED_ID: Final = -1
"""The broker id of a member that is not registered with any name server."""

MEMBERS_HINT: Final = (
    "this operation connects to individual members, not to the stable address; run it on a "
    "machine that can reach the members"
)


class UnknownName(Refused):
    """Raised when the named cluster, broker or group does not exist. No request was sent."""


class MembersOutOfReach(Unreachable):
    """Raised when a call needs to contact members directly, but only the stable address works."""

    def __init__(self, address: str, message: str) -> None:
        super().__init__(address, message, hint=MEMBERS_HINT)
        self.args = (message,)


@frozen(kw_only=True)
class NameServerState:
    """The registrations of one name server, or the reason why it did not respond."""

    address: str
    """The address of the name server."""
    info: ClusterInfo | None = None
    """The broker groups and their member addresses, as returned by `Admin.cluster_info`.

    This is None if the name server did not respond.
    """
    version: str = ""
    """The dledger-py release that the name server runs, or empty for other implementations."""
    error: ClientError | None = None
    """The error that the request failed with, or None if the name server responded."""
    stable_addresses: Mapping[str, str] = Factory(dict)
    """The stable addresses that the name server gives to clients, keyed by broker group."""
    settings: Mapping[str, str] = Factory(dict)
    """The settings that the name server reported, or empty if it reported none."""


@frozen(kw_only=True)
class StableAddressState:
    """The result of connecting to the stable address of a broker group."""

    broker_name: str
    """The name of the broker group."""
    address: str
    """The stable address."""
    runtime: Mapping[str, str] = Factory(dict)
    """The runtime statistics of the member that responded at this address."""
    failure: str | None = None
    """The reason why no member of the group responded, or None if one did."""


@frozen(kw_only=True)
class MemberState:
    """The state of one member of a broker group, as returned by `Admin.cluster_list`."""

    cluster: str
    """The name of the cluster."""
    broker_name: str
    """The name of the broker group."""
    broker_id: int
    """The broker id: 0 for the leader, or `NOT_REGISTERED_ID` (-1) if it is in no route."""
    address: str
    """The address at which clients reach the member, or empty if it is unknown."""
    runtime: Mapping[str, str]
    """The runtime statistics that the member reported, or empty if it did not respond."""
    failure: str | None = None
    """The reason why the member did not respond, or None if it did."""
    node: str = ""
    """The member's name within its broker group, such as `n0`, or empty if it is unknown."""
    membership: str = ""
    """The member's status in the log: `voter`, `learner`, `standby`, `joining` or `leaving`."""
    site: str = ""
    """The name of the member's site, or empty if it is unknown."""
    rejection: ClientError | None = None
    """The error, if the member rejected credentials that another broker group accepts."""
    closed: bool = False
    """Whether an operator has closed the member's broker group to producers."""

    @property
    def site_state(self) -> str:
        """The member's `SiteStatus.state`, or empty if it did not report one."""
        return self.runtime.get("siteState", "")

    @property
    def is_outdated(self) -> bool:
        """Whether the member serves no clients, because its log lacks the promotion of a site."""
        return self.site_state in ("fenced", "superseded")

    @property
    def belongs_in_routes(self) -> bool:
        """Whether name servers should offer the member to clients while it is running."""
        return self.membership != "standby" and self.site_state in ("", "active", "switching")

    @property
    def standby_lag(self) -> StandbyLag | None:
        """What a promotion with this member's data would lose, or None if it did not report it."""
        try:
            return decode_body(StandbyLag, self.runtime["standbyLag"].encode())
        except KeyError, MalformedBody:
            return None

    @property
    def version(self) -> str:
        """The RocketMQ protocol version that the member reports, as a version name."""
        return self.runtime.get("brokerVersionDesc", "")

    @property
    def release(self) -> str:
        """The dledger-py release that the member runs, or empty for other brokers."""
        return self.runtime.get("dledgerVersion", "")

    @property
    def stable_address(self) -> str:
        """The member's `stable_address` setting, or empty if it is unset or unknown."""
        return self.runtime.get("stableAddress", "")

    def index(self, name: str) -> int | None:
        """Return a numeric runtime statistic, such as `raftLastIndex`, or None if it is missing."""
        text = self.runtime.get(name, "")
        return int(text) if text.isdecimal() else None

    @property
    def role(self) -> str:
        """The Raft role: `leader`, `follower` or `candidate`.

        For brokers without Raft, the role is `master` or `slave`, depending on the broker id. For
        an outdated member, it is `fenced` or `superseded`.
        """
        if self.is_outdated:
            return self.site_state
        return self.runtime.get("raftRole") or ("master" if self.broker_id == 0 else "slave")

    @property
    def term(self) -> int | None:
        """The member's Raft term, or None if it did not report one."""
        return self.index("raftTerm")

    @property
    def put_per_s(self) -> float:
        """The number of messages written per second, averaged over the last ten seconds."""
        return _first_number(self.runtime.get("putTps", ""))

    @property
    def get_per_s(self) -> float:
        """The number of messages read per second, averaged over the last ten seconds."""
        return _first_number(self.runtime.get("getTransferredTps", ""))


@frozen(kw_only=True)
class RaftState:
    """The Raft state of one member.

    Log indices start at 1. The term and the indices are None if the member did not report them.
    """

    broker_name: str
    """The name of the broker group."""
    node: str
    """The member's name within its broker group, such as `n0`."""
    address: str
    """The address at which clients reach the member."""
    role: str
    """The member's role as in `MemberState.role`, or `down` if it did not respond."""
    membership: str
    """The member's status as in `MemberState.membership`, or empty if unknown."""
    term: int | None
    """The member's current term."""
    last_index: int | None
    """The index of the last entry that the member has written."""
    durable_index: int | None
    """The index of the last entry that the member has flushed to disk."""
    committed_index: int | None
    """The index of the last entry that the member knows to be committed."""
    applied_index: int | None
    """The index of the last entry that the member has applied to its state."""
    snapshot_index: int | None
    """The index of the last entry in the member's newest snapshot, or 0 if it has none."""
    lag: int | None
    """The number of entries by which the member's log lags behind the leader's."""
    failure: str | None = None
    """The reason why the member did not respond, or None if it did."""


def raft_states(members: Sequence[MemberState]) -> tuple[RaftState, ...]:
    """Return the Raft state of each member."""
    newest: dict[str, int] = {}
    for member in members:
        last = member.index("raftLastIndex")
        if member.role == "leader" and last is not None:
            newest[member.broker_name] = max(last, newest.get(member.broker_name, 0))
    states = []
    for member in members:
        last, leader_last = member.index("raftLastIndex"), newest.get(member.broker_name)
        if member.is_outdated:  # Its log has other entries at the same indexes.
            leader_last = None
        states.append(
            RaftState(
                broker_name=member.broker_name,
                node=member.node or member.runtime.get("raftNode", ""),
                address=member.address,
                role=member.role if member.failure is None else "down",
                membership=member.membership,
                term=member.term,
                last_index=last,
                durable_index=member.index("raftDurableIndex"),
                committed_index=member.index("raftCommittedIndex"),
                applied_index=member.index("raftAppliedIndex"),
                snapshot_index=member.index("raftSnapshotIndex"),
                # The leader was queried at a different time, so a follower may appear to be ahead.
                lag=None if last is None or leader_last is None else max(0, leader_last - last),
                failure=member.failure,
            )
        )
    return tuple(states)


@frozen(kw_only=True)
class QueueState:
    """The offsets of one queue of a topic."""

    broker_name: str
    """The name of the broker group that stores the queue."""
    queue_id: int
    """The id of the queue within its broker group."""
    min_offset: int
    """The offset of the oldest message that is still stored."""
    max_offset: int
    """The offset at which the next message will be stored."""
    last_update_ms: int
    """The store time of the newest message in milliseconds since 1970, or 0 if there is none."""
    gaps: tuple[tuple[int, int], ...] = ()
    """The start and end of each range of offsets that was left out after a loss of data."""
    priority: int | None = None
    """The priority of the queue's messages, or None if the topic has no priorities."""

    @property
    def is_empty_level(self) -> bool:
        """Whether the queue is a priority level without stored messages."""
        return self.priority is not None and not self.messages

    @property
    def messages(self) -> int:
        """The number of stored messages. In a compacted topic, this is an upper bound."""
        return self.count_from(self.min_offset)

    def count_from(self, offset: int) -> int:
        """Count the stored messages at or after an offset, like `messages`."""
        return Gaps(self.gaps).count(max(offset, self.min_offset), self.max_offset)


@frozen(kw_only=True)
class BrokerState:
    """The runtime statistics of one broker, exactly as it reported them."""

    address: str
    """The address of the broker."""
    table: Mapping[str, str]
    """The statistics, keyed by name."""


@frozen(kw_only=True)
class QueueLag:
    """The progress of a consumer group in one queue."""

    topic: str
    """The topic that the queue belongs to."""
    broker_name: str
    """The name of the broker group that stores the queue."""
    queue_id: int
    """The id of the queue within its broker group."""
    broker_offset: int
    """The offset at which the queue's next message will be stored."""
    consumer_offset: int
    """The offset that the consumer group has committed."""
    pull_offset: int
    """The offset up to which the consumer group has pulled messages."""
    last_ms: int
    """The store time of the last consumed message in milliseconds, or 0 if there is none."""
    priority: int | None = None
    """The priority of the queue's messages, or None if the topic has no priorities."""
    gaps: tuple[tuple[int, int], ...] = ()
    """The start and end of each range of offsets that was left out after a loss of data."""

    @property
    def is_lite(self) -> bool:
        """Whether this row has the sums over all lite topics of a parent, with queue id -1."""
        return self.queue_id == ALL_LITE_TOPICS

    @property
    def is_empty_level(self) -> bool:
        """Whether the queue is a priority level without unconsumed messages."""
        return self.priority is not None and not self.lag

    @property
    def lag(self) -> int:
        """The number of messages that have not been consumed yet."""
        return self._distance_to(self.broker_offset)

    @property
    def inflight(self) -> int:
        """The number of messages that have been pulled but not yet consumed."""
        return self._distance_to(self.pull_offset)

    def _distance_to(self, offset: int) -> int:
        gaps = Gaps(self.gaps)
        return gaps.rank(offset) - gaps.rank(self.consumer_offset)


@frozen(kw_only=True)
class GroupProgress:
    """The progress of a consumer group, and a summary of its connected consumers."""

    group: str
    """The name of the consumer group."""
    queues: tuple[QueueLag, ...]
    """The group's progress in each queue."""
    consume_tps: float
    """The number of messages that the group consumes per second."""
    online: int
    """The number of connected consumers."""
    model: str = ""
    """The message model, `CLUSTERING` or `BROADCASTING`, or empty if no consumer is connected."""
    idle_topics: tuple[str, ...] = ()
    """The topics that the group holds, although its consumers have stopped or left them."""

    @property
    def lag(self) -> int:
        r"""The number of unconsumed messages in all queues."""
        return sum(queue.lag for queue in self.queues)

    @property
    def inflight(self) -> int:
        r"""The number of messages in all queues that have been pulled but not yet consumed."""
        return sum(queue.inflight for queue in self.queues)

    @property
    def lag_by_priority(self) -> dict[tuple[str, int], int]:
        """The lag of each (topic, priority) in all broker groups, highest priority first."""
        lags: dict[tuple[str, int], int] = {}
        for queue in sorted(self.queues, key=lambda queue: (queue.topic, -queue.queue_id)):
            if queue.priority is not None and not queue.topic.startswith("%RETRY%"):
                key = (queue.topic, queue.priority)
                lags[key] = lags.get(key, 0) + queue.lag
        return lags


def _first_number(text: str) -> float:
    """Return the 10-second average from a statistic that lists the 10, 60 and 600 s averages."""
    try:
        return float(text.split()[0])
    except IndexError, ValueError:
        return 0.0
