"""The settings of a ledger. The name of each setting includes its unit."""

from typing import Literal

from attrs import frozen

from dledger_py.runtime.issuer import Issuer
from dledger_py.runtime.tls import TlsFiles
from dledger_py.storage.formats import PAYLOAD_MAX_BYTES, Identity

FETCH_MIN_BYTES_PER_S = 64 << 10
"""The lowest allowed value of `fetch_max_bytes_per_s`.

At this rate, sending two chunks takes 8 seconds, which is well within the fetch timeout of 30
seconds.
"""


@frozen(kw_only=True)
class LedgerConfig:
    """The settings of one member of a ledger.

    Only `node`, `peers` and `data_dir` are required.

    **Raises** ValueError if a value is out of range or conflicts with another value, or if the TLS
    files cannot be used.
    """

    node: str
    """The id of this member, which must be a key of `peers`."""

    peers: dict[str, str]
    """The peer address of each initial member, including this one: `{"n0": "host:port", ...}`.

    All initial members must have the same list. Members that are added later are recorded in the
    log. A member that sets `join` needs only its own address, because the leader connects to it.
    """

    join: bool = False
    """Whether this member joins an existing group and waits for the leader to add it.

    Leave this setting enabled after the member has joined.
    """

    contact: str = ""
    """A string that this member publishes to the other members, such as its client address.

    Other members read it with `Members.contact_of`.
    """

    data_dir: str
    """The data directory. It is created if necessary and must not be shared with another member."""

    cluster: str = "dledger"
    """The name of the cluster.

    A member rejects connections from other clusters, so that two clusters stay separate even if
    addresses are reused.
    """

    group: str = "broker-a"
    """The name of the replication group within the cluster."""

    flush: Literal["sync", "async"] = "sync"
    """The point at which a member considers an entry to be stored.

    With `"sync"`, the entry must be on disk. With `"async"`, it only has to be in the page cache,
    which survives a process crash but not a machine crash. In that mode, the entry is flushed to
    disk within `async_flush_ms`.
    """

    async_flush_ms: int = 500
    """With `flush="async"`, the maximum delay before an entry is flushed to disk.

    RocketMQ also uses 500 ms.
    """

    tick_ms: int = 20
    """The resolution of the Raft timers.

    The default is a fifth of the heartbeat interval, so that randomised timeouts are well spread.
    """

    heartbeat_ms: int = 100
    """The interval between the leader's heartbeats (etcd uses 100 ms, and DLedger uses 2 s)."""

    election_timeout_ms: int = 1000
    """How long followers wait without hearing from the leader before they start an election.

    If the leader's process exits, its connections close, so the followers detect the failure
    sooner. The value must be at least three times `heartbeat_ms`. For comparison, etcd uses 1 s and
    DLedger uses 6 s.
    """

    lease_reads: bool = False
    """Whether the leader uses a lease to complete read barriers without a round trip.

    A lease lasts for up to half an election timeout after a majority has confirmed the leader. All
    members must use the same value for this setting.

    Leases are safe only if no member's monotonic clock runs twice as fast as another's. Do not
    enable leases on machines that may be suspended or live-migrated, because their clocks stop
    during the pause. With leases, members always wait for an election timeout before they elect a
    leader, even after a restart or a broken connection.
    """

    segment_size_bytes: int = 64 << 20
    """The size at which a new log file is started.

    The default is small enough for a file to be verified or deleted as a unit.
    """

    snapshot_every_bytes: int = 256 << 20
    """The most that the log grows before a snapshot is due, if the state machine supports them.

    A snapshot is due earlier if the entries are slow to apply. Both limit the replay at startup.
    """

    payload_max_bytes: int = 8 << 20
    """The maximum size of a proposal.

    The default is twice RocketMQ's maximum message size (4 MiB), so that a nearly full batch still
    has room for one message of the maximum size.
    """

    uncommitted_max_bytes: int = 64 << 20
    """The maximum total size of pending proposals. Further proposals fail with `Busy`.

    etcd has a similar limit.
    """

    append_max_bytes: int = 1 << 20
    """The maximum size of the entries in one append message, unless a single entry is larger."""

    window_max_bytes: int = 8 << 20
    """The maximum total size of the unacknowledged entries in flight to one follower."""

    tail_max_bytes: int = 8 << 20
    """The total size of the recent entries that are kept in memory for slow followers.

    Older entries are read from disk.
    """

    send_buffer_max_bytes: int = 16 << 20
    """The maximum number of bytes that are buffered for one peer's socket.

    When the buffer is full, appends are dropped and counted, and the leader recovers by probing the
    follower. The default is twice `window_max_bytes`, so a healthy connection never fills the
    buffer.
    """

    fetch_max_bytes_per_s: int = 32 << 20
    """The total bandwidth limit for sending data to members that are repairing or copying a log.

    The rate at which the log grows is added to the limit, so that a copy always catches up.
    The default uses a quarter of a gigabit link and a few per cent of the event loop's time. For
    comparison, RocketMQ allows 100 MB/s per replica. The minimum is 64 KiB/s.
    """

    scrub_max_bytes_per_s: int = 5 << 20
    """The rate at which old entries are read in the background to detect corruption.

    The default verifies 100 GiB in six hours, which is a light load for any disk. If the value is
    0, background scrubbing is disabled and the entire log is verified at every startup instead.
    """

    listen: str | None = None
    """The address on which to listen for peers, if it differs from this member's entry in `peers`.

    Set this if the member is behind a NAT, for example.
    """

    tls_certificate: str = ""
    """The path of this member's PEM certificate, followed by any intermediate certificates.

    The certificate's subjectAltName must contain `node` as a DNS name. If `tls_certificate`,
    `tls_key` and `tls_ca` are all set, connections between members use mutual TLS. Otherwise they
    are not encrypted.
    """

    tls_key: str = ""
    """The path of the certificate's private key, as an unencrypted PEM file."""

    tls_ca: str = ""
    """The path of a PEM file with the trusted CA certificates.

    Any holder of a certificate from this CA is trusted as a member of the cluster, so the CA should
    not sign certificates for other purposes. To rotate the CA, temporarily include both the old and
    the new certificate.
    """

    tls_issuer: Issuer | None = None
    """Issues the certificate if `tls_certificate` is not set. Its authorities are trusted too."""

    connect_timeout_ms: int = 1000
    """How long a connection attempt to a peer may take before it is abandoned and retried."""

    redial_max_ms: int = 1000
    """The maximum delay between two connection attempts.

    The backoff starts at a fiftieth of this value, and random jitter is applied to each delay.
    """

    def __attrs_post_init__(self) -> None:
        if self.node not in self.peers:
            raise ValueError(f"node {self.node!r} is not listed in peers {sorted(self.peers)}")
        if self.tick_ms < 1 or self.heartbeat_ms < self.tick_ms:
            raise ValueError(
                f"tick_ms ({self.tick_ms}) must be between 1 and heartbeat_ms ({self.heartbeat_ms})"
            )
        if self.election_timeout_ms < 3 * self.heartbeat_ms:
            raise ValueError(
                f"election_timeout_ms ({self.election_timeout_ms}) must be at least three times "
                f"heartbeat_ms ({self.heartbeat_ms}), so that one lost heartbeat does not "
                "trigger an election"
            )
        if self.lease_reads and self.election_timeout_ms < 4 * (self.heartbeat_ms + self.tick_ms):
            raise ValueError(
                "lease_reads requires an election_timeout_ms of at least "
                f"{4 * (self.heartbeat_ms + self.tick_ms)}, got {self.election_timeout_ms}; "
                f"otherwise leases would expire between heartbeats ({self.heartbeat_ms} ms apart)"
            )
        if not 1 <= self.payload_max_bytes <= PAYLOAD_MAX_BYTES:
            raise ValueError(
                f"payload_max_bytes must be between 1 and {PAYLOAD_MAX_BYTES}, got "
                f"{self.payload_max_bytes}"
            )
        if self.flush not in ("sync", "async"):
            raise ValueError(f"flush must be 'sync' or 'async', got {self.flush!r}")
        if self.scrub_max_bytes_per_s < 0:
            raise ValueError(
                f"scrub_max_bytes_per_s must not be negative, got {self.scrub_max_bytes_per_s}"
            )
        if self.fetch_max_bytes_per_s < FETCH_MIN_BYTES_PER_S:
            raise ValueError(
                f"fetch_max_bytes_per_s must be at least {FETCH_MIN_BYTES_PER_S}, got "
                f"{self.fetch_max_bytes_per_s}; at a lower rate, fetches would time out"
            )
        for name, address in self.peers.items():
            split_address(address, owner=name)
        if self.tls is not None:
            self.tls.check(self.node)  # Report invalid TLS files at startup.

    @property
    def tls(self) -> TlsFiles | None:
        """The paths of this member's TLS files, or None if TLS is not configured.

        **Raises** ValueError if only some of the three TLS settings are set.
        """
        return TlsFiles.of(
            certificate=self.tls_certificate,
            key=self.tls_key,
            ca=self.tls_ca,
            issuer=self.tls_issuer,
        )

    @property
    def others(self) -> tuple[str, ...]:
        """The ids of all members in `peers` except this one."""
        return tuple(name for name in self.peers if name != self.node)


def identity_of(config: LedgerConfig) -> Identity:
    """Return the identity that the member's files must have."""
    return Identity(cluster=config.cluster, group=config.group, member=config.node)


def split_address(address: str, *, owner: str) -> tuple[str, int]:
    """Split `host:port` or `[ipv6]:port` into a host and a port.

    `owner` is the name of the member or setting to mention in the error message.

    **Raises** ValueError if the address has neither form.
    """
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"invalid address {address!r} for {owner!r}: expected host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)
