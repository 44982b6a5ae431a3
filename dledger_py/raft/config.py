"""The settings of the Raft core: size limits, and timeouts in ticks.

The driver decides how long a tick lasts.
"""

from attrs import frozen

from dledger_py.raft.types import NodeId

SLACK_TICKS = 2
"""The safety margin for leases. The longest lease is `election_timeout_ticks // 2 - SLACK_TICKS`.

A tick may be delivered one interval late, and it may take another interval to detect the delay.
"""


@frozen(kw_only=True)
class RaftConfig:
    """The settings of the Raft core, which are fixed for its lifetime.

    **Raises** ValueError if a value is out of range or conflicts with another value.
    """

    node: NodeId
    members: tuple[NodeId, ...]
    """The initial voters, which are used until the log contains a configuration entry.

    The set must be the same on all members. It includes this node unless `joining` is true.
    """

    joining: bool = False
    """Whether this node was added after the group was created.

    Such a node starts with an empty log and waits for a leader to add it. The flag does not have to
    be cleared afterwards, because the log determines membership.
    """

    election_timeout_ticks: int = 50
    """How long a follower waits for a message before it assumes that the leader has failed.

    The actual wait is between one and two times this value. With ticks of 20 ms, the default is 1 s
    (etcd and HashiCorp's Raft use 1 s, and DLedger uses 6 s).
    """

    heartbeat_ticks: int = 5
    """The maximum interval between two messages to a follower.

    With ticks of 20 ms, the default is 100 ms (etcd uses 100 ms, and DLedger uses 2 s).
    """

    lease_ticks: int = 0
    """The duration of a leader lease (see lease.py), or 0 to disable leases.

    The value must be the same on all members, and must not exceed `election_timeout_ticks // 2 -
    SLACK_TICKS`.
    """

    append_entries_max: int = 512
    """The maximum number of entries in one append. This bounds the follower's processing time."""

    append_bytes_max: int = 1 << 20
    """The maximum payload size of one append, unless a single entry is larger.

    At 1 Gb/s, an append of 1 MiB delays the next heartbeat by less than 10 ms.
    """

    window_messages: int = 64
    """The maximum number of unacknowledged appends per follower.

    When the window is full, new entries wait and are later sent in batches. For comparison, etcd
    uses 256 and DLedger uses 1000.
    """

    window_bytes: int = 8 << 20
    """The maximum number of unacknowledged payload bytes per follower.

    The default sustains 100 MB/s at a round-trip time of 80 ms.
    """

    uncommitted_bytes_max: int = 64 << 20
    """The maximum total size of uncommitted proposals. Further proposals are rejected as `Busy`.

    The limit keeps a leader that has lost contact with its quorum from running out of memory. etcd
    has the same kind of limit, and DLedger allows 10,000 entries.
    """

    replicated_bytes_max: int = 256 << 10
    """The total size of the entries that stay in memory even if no follower is known to need them.

    Followers may need these entries if this member becomes the leader. The limit is small so that
    memory is reused while still in the CPU cache.
    """

    tail_bytes_max: int = 32 << 20
    """The total size of the recent entries that stay in memory for slow followers.

    Older entries are read from disk (see `ReadEntries`). Entries that are not yet durable always
    stay in memory.
    """

    loss_command: bytes = b""
    """The command with which a leader reports that entries may have been lost (see `LossRisk`)."""

    def __attrs_post_init__(self) -> None:
        if self.joining and self.node in self.members:
            raise ValueError(
                f"node {self.node!r} cannot join: it is already an initial member {self.members!r}"
            )
        if not self.joining and self.node not in self.members:
            raise ValueError(f"node {self.node!r} is not among the members {self.members!r}")
        if len(set(self.members)) != len(self.members):
            raise ValueError(f"duplicate name in the member list {self.members!r}")
        if not 1 <= self.heartbeat_ticks < self.election_timeout_ticks:
            raise ValueError(
                "heartbeat_ticks must be at least 1 and less than election_timeout_ticks "
                f"({self.election_timeout_ticks}), got {self.heartbeat_ticks}"
            )
        lease_max = max(0, self.election_timeout_ticks // 2 - SLACK_TICKS)
        if not 0 <= self.lease_ticks <= lease_max:
            raise ValueError(
                f"lease_ticks must be between 0 and {lease_max} with an election timeout of "
                f"{self.election_timeout_ticks} ticks, got {self.lease_ticks}"
            )
        for name in ("append_entries_max", "append_bytes_max", "window_messages", "window_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
