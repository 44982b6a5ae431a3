"""The results of `Admin`: frozen records."""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import Factory, frozen

from dledger_py.client.errors import ClientError, Refused, Unreachable
from dledger_py.remoting.commands.routes import ClusterInfo

NOT_REGISTERED_ID: Final = -1
"""The broker id of a member that no name server knows."""

MEMBERS_HINT: Final = (
    "this needs the members' own addresses and not the stable address: run it on a machine that"
    " can reach the members"
)


class UnknownName(Refused):
    """There is no cluster, broker or group with that name; no request was sent."""


class MembersOutOfReach(Unreachable):
    """The call needs the members of a group, and only its stable address can be reached."""

    def __init__(self, address: str, message: str) -> None:
        super().__init__(address, message, hint=MEMBERS_HINT)
        self.args = (message,)


@frozen(kw_only=True)
class NameServerState:
    """What one name server knows, or why it did not answer."""

    address: str
    info: ClusterInfo | None = None
    """The groups with the addresses of their members, as from `Admin.cluster_info`."""
    version: str = ""
    """The release of dledger-py that it runs; empty for other name servers."""
    error: ClientError | None = None
    stable_addresses: Mapping[str, str] = Factory(dict)
    """By broker group: the address that it gives to clients instead of the members' addresses."""


@frozen(kw_only=True)
class StableAddressState:
    """The result of connecting to the stable address of a group."""

    broker_name: str
    address: str
    runtime: Mapping[str, str] = Factory(dict)
    """The runtime table of the member that responded there."""
    failure: str | None = None
    """Why no member of the group responded."""


@frozen(kw_only=True)
class MemberState:
    """One member of a broker group, as `cluster_list` returns it."""

    cluster: str
    broker_name: str
    broker_id: int
    """0 leads; `NOT_REGISTERED_ID` if no name server knows it."""
    address: str
    """Where clients reach it; empty if that is not known."""
    runtime: Mapping[str, str]
    """The member's own figures; empty if it did not answer."""
    failure: str | None = None
    """Why it did not answer."""
    node: str = ""
    """Its name in its group; empty if that is not known."""
    membership: str = ""
    """voter, learner, joining or leaving, as its group's log has it."""

    @property
    def version(self) -> str:
        """The protocol version, as RocketMQ names it."""
        return self.runtime.get("brokerVersionDesc", "")

    @property
    def release(self) -> str:
        """The release of dledger-py; empty for other brokers."""
        return self.runtime.get("dledgerVersion", "")

    @property
    def stable_address(self) -> str:
        """Its setting `stable_address`; empty if it has none, or did not respond."""
        return self.runtime.get("stableAddress", "")

    def index(self, name: str) -> int | None:
        """A number of its runtime table, such as `raftLastIndex`; None if it is not there."""
        text = self.runtime.get(name, "")
        return int(text) if text.isdecimal() else None

    @property
    def role(self) -> str:
        """leader, follower or candidate; for other brokers master or slave, after the id."""
        return self.runtime.get("raftRole") or ("master" if self.broker_id == 0 else "slave")

    @property
    def term(self) -> int | None:
        term = self.runtime.get("raftTerm", "")
        return int(term) if term.isdecimal() else None

    @property
    def put_per_s(self) -> float:
        """Messages written per second, over the last ten seconds."""
        return _first_number(self.runtime.get("putTps", ""))

    @property
    def get_per_s(self) -> float:
        """Messages read per second, over the last ten seconds."""
        return _first_number(self.runtime.get("getTransferredTps", ""))


@frozen(kw_only=True)
class RaftState:
    """The position of one member in its group's log. Indices count entries, from 1."""

    broker_name: str
    node: str
    address: str
    role: str
    """leader, follower or candidate; `down` if it did not answer."""
    membership: str
    """voter, learner, joining or leaving, from the group's log; empty if no member reports it."""
    term: int | None
    last_index: int | None
    """The newest entry it has written."""
    durable_index: int | None
    """The newest entry on its disk."""
    committed_index: int | None
    """The newest entry it knows to be on a majority's disks."""
    applied_index: int | None
    """The newest entry that its state includes."""
    snapshot_index: int | None
    """The last entry in its newest snapshot; 0 if there is none."""
    lag: int | None
    """Entries of the leader that it has not written yet."""
    failure: str | None = None


def raft_states(members: Sequence[MemberState]) -> tuple[RaftState, ...]:
    """The members of broker groups as their consensus sees them."""
    newest: dict[str, int] = {}
    for member in members:
        last = member.index("raftLastIndex")
        if member.role == "leader" and last is not None:
            newest[member.broker_name] = max(last, newest.get(member.broker_name, 0))
    states = []
    for member in members:
        last, leaders = member.index("raftLastIndex"), newest.get(member.broker_name)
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
                # The leader was asked at another moment, so a follower may seem to be ahead.
                lag=None if last is None or leaders is None else max(0, leaders - last),
                failure=member.failure,
            )
        )
    return tuple(states)


@frozen(kw_only=True)
class QueueState:
    """One queue of a topic."""

    broker_name: str
    queue_id: int
    min_offset: int
    max_offset: int
    last_update_ms: int
    """Store time of the newest message; 0 if there is none."""


@frozen(kw_only=True)
class BrokerState:
    """The runtime table of one broker, unchanged."""

    address: str
    table: Mapping[str, str]


@frozen(kw_only=True)
class QueueLag:
    """The progress of a group in one queue."""

    topic: str
    broker_name: str
    queue_id: int
    broker_offset: int
    consumer_offset: int
    pull_offset: int
    last_ms: int
    """Store time of the last message consumed; 0 if there is none."""

    @property
    def lag(self) -> int:
        """Messages not yet consumed."""
        return self.broker_offset - self.consumer_offset

    @property
    def inflight(self) -> int:
        """Messages pulled and not yet consumed."""
        return self.pull_offset - self.consumer_offset


@frozen(kw_only=True)
class GroupProgress:
    """The progress of a group, and its connected consumers."""

    group: str
    queues: tuple[QueueLag, ...]
    consume_tps: float
    online: int
    """Connected consumers; 0 if none is."""
    model: str = ""
    """CLUSTERING or BROADCASTING; empty if no consumer is connected."""

    @property
    def lag(self) -> int:
        return sum(queue.lag for queue in self.queues)

    @property
    def inflight(self) -> int:
        return sum(queue.inflight for queue in self.queues)


def _first_number(text: str) -> float:
    """Rates come as "10s 60s 600s"."""
    try:
        return float(text.split()[0])
    except (IndexError, ValueError):
        return 0.0
