"""The configuration of a broker: a member of one broker group, or of several.

`dledger broker --config broker.toml` reads it; `dledger broker --print-config` shows each value and
where it comes from.

See also: rules for values (`settings.rules`), addresses that follow from `members`
(`settings.membership`), changes while the broker runs (`settings.live`).
"""

from operator import attrgetter
from pathlib import Path

from attrs import Factory, evolve, frozen

from dledger_py.access.settings import AccessSettings
from dledger_py.broker.settings import delay_levels
from dledger_py.broker.settings.membership import (
    LISTEN,
    GroupAddresses,
    is_node_name,
    parse_address,
    resolve,
    vip_port,
)
from dledger_py.broker.settings.rules import (
    RANGES,
    check_identity,
    check_name,
    check_range,
    check_topic,
)
from dledger_py.broker.settings.stable_address import check_distinct, check_stable_address
from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.monitoring.settings import MetricsSettings
from dledger_py.proxy.config import DEFAULT_PORT, GrpcSettings, ProxyConfig
from dledger_py.remoting import proxy_protocol
from dledger_py.runtime.client_tls import TlsSettings
from dledger_py.runtime.logs import check_level
from dledger_py.runtime.settings import setting
from dledger_py.runtime.tls import TlsFiles

TAIL_BYTES = 2 << 20
"""Of the newest synced entries in memory: four full ones. A leader holds them twice."""


@frozen(kw_only=True)
class LedgerSettings:
    """The replicated log, and the connections between members."""

    peers: dict[str, str] = setting(
        Factory(dict),
        doc="node -> host:port of its peer listener, this node's own included; if left out, the"
        " port after the one in members",
    )
    listen: str = setting(
        "", doc="host:port where this node listens for its peers; its entry in peers if left out"
    )
    join: bool = setting(
        False,
        doc="this member is added to an existing group, and waits for that; members lists it and"
        " any of the others",
    )
    tick_ms: int = setting(20, doc="length of one tick of the consensus core, in ms")
    heartbeat_ms: int = setting(100, doc="pause between two heartbeats of a leader, in ms")
    election_timeout_ms: int = setting(
        1000,
        doc="silence of the leader after which members elect another, in ms (DLedger: about 6000)",
    )
    lease_reads: bool = setting(
        False,
        doc="let the leader answer reads by its lease, without asking the other members: it relies"
        " on clocks, and elections wait longer (docs/operations/configuration.md); the same on all"
        " members",
    )
    segment_size_bytes: int = setting(
        64 * 1024 * 1024, doc="size at which a log segment is closed (RocketMQ: 1 GiB)"
    )
    snapshot_every_bytes: int = setting(
        256 * 1024 * 1024,
        doc="growth of the log between two snapshots: the most that a start replays",
    )
    scrub_max_bytes_per_s: int = setting(
        5 * 1024 * 1024,
        doc="speed at which the log is checked for corruption in the background, in bytes/s;"
        " 0: never, but each start reads all of it",
    )
    fetch_max_bytes_per_s: int = setting(
        32 * 1024 * 1024,
        doc="speed at which this member sends its log to members that repair theirs, in bytes/s",
    )
    tls_certificate: str = setting(
        "",
        doc="PEM file: this member's certificate, with the node as a DNS entry of its"
        " subjectAltName; with the next two, members use TLS and authenticate each other",
    )
    tls_key: str = setting("", doc="PEM file: its key, not encrypted")
    tls_ca: str = setting("", doc="PEM file: a CA that signs only certificates of members")

    @property
    def tls(self) -> TlsFiles | None:
        """The files of this member's certificate, if it has one. **Raises** ValueError."""
        return TlsFiles.of(certificate=self.tls_certificate, key=self.tls_key, ca=self.tls_ca)


@frozen(kw_only=True)
class BrokerMetricsSettings(MetricsSettings):
    """Metrics, probes and events."""

    names_max: int = setting(
        1000,
        doc="topics, or pairs of topic and consumer group, that have series of their own in a"
        " metric; further ones share one",
    )
    consumer_stuck_s: int = setting(
        300, doc="how long messages wait in a queue without progress until its group is stuck, in s"
    )


@frozen(kw_only=True)
class GroupSettings:
    """One of several groups in this process."""

    broker_name: str = setting("", doc="name of the group")
    listen: str = setting("", doc="host:port for clients; by default this node's entry in members")
    members: dict[str, str] = setting(Factory(dict), doc="node -> host:port that clients reach")
    preferred_leader: str = setting("", doc="node that leads while it is healthy; by default any")
    stable_address: str = setting(
        "", doc="host:port at which clients reach any member of the group"
    )


@frozen(kw_only=True)
class BrokerConfig:
    """One process: a member of a broker group, or of each of `groups`."""

    cluster_name: str = setting("DefaultCluster", doc="name of the cluster, as clients see it")
    cluster_id: str = setting(
        "dledger",
        doc="identity of the cluster between members, which refuse peers of another cluster",
    )
    broker_name: str = setting("broker-a", doc="name of the group: all its members share it")
    node: str = setting("n0", doc="this member: a letter and a number; the broker id is number + 1")
    listen: str = setting(
        "",
        doc="host:port for clients; by default this node's entry in members, or"
        f" {LISTEN} without members",
    )
    vip: bool = setting(
        True, doc="also listen on port - 2, to which old clients and dashboards connect"
    )
    data_dir: Path = setting(Path("data/broker"), doc="folder of the log and the derived files")
    namesrv: tuple[str, ...] = setting(
        ("127.0.0.1:9876",), doc="name servers; each member registers with all of them"
    )
    members: dict[str, str] = setting(
        Factory(dict),
        doc="node -> host:port that clients reach, for every member of the group; the same on all"
        " members",
    )
    learn_members: bool = setting(
        False,
        doc="members names only this node, ledger.peers all: learn from the others where clients"
        " reach them; set by RocketMQ's dLegerPeers",
    )
    preferred_leader: str = setting("", doc="node that leads while it is healthy; by default any")
    stable_address: str = setting(
        "",
        doc="host:port of a load balancer or virtual IP address in front of the members, which"
        " clients get instead of the members' addresses; the same on all members",
    )
    drain_ms: int = setting(
        1000,
        doc="with a stable address, how long a member keeps serving after SIGTERM, so that the"
        " load balancer can notice that its probes fail, in ms",
    )
    groups: tuple[GroupSettings, ...] = setting(
        (),
        doc="several groups in one process: each has its own broker_name and members, and a"
        " folder in data_dir; they share all other settings and the listener for peers",
    )
    flush: str = setting(
        "sync",
        doc="an acknowledged message is at a majority of members, sync: on disk; async: in"
        " memory, and on disk soon",
    )
    deduplication_messages: int = setting(
        60_000,
        doc="how many of the newest messages are deduplicated when a producer sends them again,"
        " and not stored twice; each takes 80 bytes of memory; 0: none",
    )
    deduplication_s: int = setting(
        120, doc="how long a message is deduplicated after it was stored, in s; 0: not at all"
    )
    deduplication_not_in: tuple[str, ...] = setting((), doc="topics without deduplication")
    auto_create_topics: bool = setting(True, doc="create a topic when a producer first sends to it")
    auto_create_groups: bool = setting(
        True,
        doc="create a consumer group with its first consumer; else consumers are refused until an"
        " operator creates the group (autoCreateSubscriptionGroup)",
    )
    delay_levels: str = setting(
        delay_levels.DEFAULT,
        doc="the delay levels, level 1 first: a number and s, m, h or d; the same on all members"
        " (messageDelayLevel)",
    )
    trace_topic: bool = setting(
        True,
        doc="create RMQ_SYS_TRACE_TOPIC, to which clients send traces (traceTopicEnable,"
        " which is off by default in RocketMQ)",
    )
    default_topic_queues: int = setting(8, doc="most queues of a topic that is created on use")
    check_message_types: bool = setting(
        False,
        doc="accept only the kind of message that a topic's attribute message.type names (NORMAL by"
        " default); such sends take longer (enableTopicMessageTypeCheck of RocketMQ's proxies)",
    )
    mixed_topics: bool = setting(
        False, doc="let message.type be MIXED: any kind of message (enableMixedMessageType)"
    )
    server_side_reset: bool = setting(
        True,
        doc="keep a reset of offsets until consumers adopt it; else send it only to connected"
        " consumers, as before RocketMQ 5 (useServerSideResetOffset)",
    )
    max_message_bytes: int = setting(4 * 1024 * 1024, doc="largest message body, or batch")
    client_memory_bytes: int = setting(
        0,
        doc="memory for unread responses, requests in progress and incomplete frames, in"
        " bytes; 0: a quarter of what this process may use, 64 MiB to 1 GiB",
    )
    disk_floor_bytes: int = setting(
        256 * 1024 * 1024,
        doc="free disk below which sends are refused; below half of it this member does not lead"
        " (RocketMQ: 90 % used, whatever that leaves)",
    )
    retention_hours: int = setting(
        72, doc="age at which messages are deleted, in whole log files; 0: never (RocketMQ: 72)"
    )
    retention_bytes: int = setting(
        0, doc="size of the log above which the oldest messages are deleted; 0: no limit"
    )
    transaction_timeout_ms: int = setting(
        6_000, doc="age at which a producer is asked for the state of its transaction, in ms"
    )
    transaction_check_interval_ms: int = setting(
        30_000, doc="pause before it is asked again, in ms; longer after the fifth time"
    )
    transaction_check_max: int = setting(
        15,
        doc="how often it is asked before its message expires to TRANS_CHECK_MAX_TIME_TOPIC",
    )
    transaction_hours_max: int = setting(72, doc="age at which a half message expires in any case")
    register_period_s: int = setting(30, doc="pause between two registrations, in s")
    forward_wait_ms: int = setting(
        1500, doc="how long a write waits while there is no leader, in ms"
    )
    join_wait_ms: int = setting(
        3000,
        doc="how long a starting member catches up with its group before it answers clients, in ms;"
        " it does not wait without a majority",
    )
    proxy_protocol_from: tuple[str, ...] = setting((), doc=proxy_protocol.SETTING_DOC)
    log_level: str = setting("info", doc="debug, info, warning or error")
    ledger: LedgerSettings = Factory(LedgerSettings)
    access: AccessSettings = Factory(AccessSettings)
    tls: TlsSettings = Factory(TlsSettings)
    grpc: GrpcSettings = Factory(GrpcSettings)
    metrics: BrokerMetricsSettings = Factory(BrokerMetricsSettings)

    def __attrs_post_init__(self) -> None:
        if self.flush not in {"sync", "async"}:
            raise ValueError(f"flush = {self.flush!r}: it is 'sync' or 'async'")
        if not is_node_name(self.node):
            raise ValueError(f"node = {self.node!r}: it is a letter and a number, such as 'n0'")
        self._check_values()
        if self.groups:
            self._check_groups()
        self._fill_in_addresses()
        known = self.ledger.peers if self.learn_members else self.members
        if self.preferred_leader and self.preferred_leader not in {self.node, *known}:
            raise ValueError(
                f"preferred_leader = {self.preferred_leader!r}: it is not among the members"
            )
        if self.groups:  # to find errors at the start
            self.by_group()
        else:
            self.ledger_config()
            check_stable_address(self.stable_address, self.members.values())
        for name_server in self.namesrv:
            if not parse_address(name_server, of="namesrv")[1]:
                raise ValueError(f"namesrv: {name_server!r} has no port, such as 9876")
        if self.namesrv and not split_address(self.advertised, of=self.node)[1]:
            raise ValueError(f"listen = {self.listen!r}: name servers need a port, such as 10911")

    def _check_values(self) -> None:
        for name in RANGES:
            check_range(name, attrgetter(name)(self))
        check_name("cluster_name", self.cluster_name, example="DefaultCluster", blanks=True)
        check_identity("cluster_id", self.cluster_id, example="dledger")
        if not self.groups:
            check_name("broker_name", self.broker_name, example="broker-a")
        delay_levels.parse_levels(self.delay_levels)  # raises
        for topic in self.deduplication_not_in:
            check_topic("deduplication_not_in", topic)
        proxy_protocol.TrustedBalancers(self.proxy_protocol_from)  # raises
        check_level("log_level", self.log_level)

    def _check_groups(self) -> None:
        if self.members or self.preferred_leader:
            raise ValueError("members and preferred_leader: with groups, each has its own")
        if self.stable_address:
            raise ValueError("stable_address: with groups, set it in each of the groups")
        check_distinct({group.broker_name: group.stable_address for group in self.groups})
        names = set()
        for group in self.groups:
            name = group.broker_name
            check_name("groups: broker_name", name, example="broker-a")
            if name in names:
                raise ValueError(f"groups: two are named {name!r}")
            names.add(name)

    def _fill_in_addresses(self) -> None:
        """Derive addresses that were not given from `members`."""
        groups = [
            GroupAddresses(name=each.broker_name, members=each.members, listen=each.listen)
            for each in self.groups
        ]
        found = resolve(
            self.node,
            groups or [GroupAddresses(members=self.members, listen=self.listen)],
            peers=self.ledger.peers,
            peer_listen=self.ledger.listen,
            join=self.ledger.join,
            learn_members=self.learn_members,
            vip=self.vip,
        )
        ledger = evolve(self.ledger, peers=dict(found.peers), listen=found.peer_listen)
        listening = tuple(
            evolve(each, listen=found.listen.get(each.broker_name, each.listen))
            for each in self.groups
        )
        # The record is frozen, but not complete yet.
        object.__setattr__(self, "ledger", ledger)
        object.__setattr__(self, "groups", listening)
        object.__setattr__(self, "listen", found.listen.get("", self.listen or LISTEN))

    def by_group(self) -> tuple["BrokerConfig", ...]:
        """The configuration of each group that this node is a member of."""
        if not self.groups:
            return (self,)
        return tuple(self._of(group) for group in self.groups if self.node in group.members)

    def _of(self, group: GroupSettings) -> "BrokerConfig":
        known = self.ledger.peers
        peers = {node: known[node] for node in group.members if node in known}
        try:
            return evolve(
                self,
                groups=(),
                broker_name=group.broker_name,
                listen=group.listen,
                members=group.members,
                preferred_leader=group.preferred_leader,
                stable_address=group.stable_address,
                data_dir=self.data_dir / group.broker_name,
                ledger=evolve(self.ledger, peers=peers),
            )
        except ValueError as error:
            raise ValueError(f"group {group.broker_name!r}: {error}") from error

    @property
    def advertised(self) -> str:
        """The host:port by which clients and the other members reach this one."""
        return self.members.get(self.node, self.listen)

    @property
    def routed_address(self) -> str:
        """The host:port that clients get in routes and message ids while this member leads."""
        return self.stable_address or self.advertised

    def listen_addresses(self) -> tuple[tuple[str, int], ...]:
        """The addresses for clients: `listen` and, with `vip`, the port two below."""
        host, port = split_address(self.listen, of="listen")
        below = vip_port(port) if self.vip else None
        return ((host, port),) if below is None else ((host, port), (host, below))

    def proxy_config(self) -> ProxyConfig | None:
        """The configuration of this process's proxy; None if it is off or has no name servers."""
        if not self.grpc.enabled or not self.namesrv:
            return None
        host = self.by_group()[0].listen.rpartition(":")[0]
        return ProxyConfig(
            listen=self.grpc.listen or f"{host}:{DEFAULT_PORT}",
            namesrv=self.namesrv,
            data_dir=self.data_dir,
            memory_bytes=self.grpc.memory_bytes,
            proxy_protocol_from=self.proxy_protocol_from,
            access=self.access,
            tls=self.tls,
        )

    def ledger_config(self) -> LedgerConfig:
        """The configuration of the replicated log."""
        return LedgerConfig(
            node=self.node,
            # A member that is alone needs no address for peers.
            peers=self.ledger.peers or {self.node: "127.0.0.1:0"},
            listen=self.ledger.listen or None,
            join=self.ledger.join,
            contact=self.advertised,
            data_dir=str(self.data_dir),
            cluster=self.cluster_id,
            group=self.broker_name,
            flush="sync" if self.flush == "sync" else "async",
            tick_ms=self.ledger.tick_ms,
            tail_max_bytes=TAIL_BYTES,
            heartbeat_ms=self.ledger.heartbeat_ms,
            election_timeout_ms=self.ledger.election_timeout_ms,
            segment_size_bytes=self.ledger.segment_size_bytes,
            snapshot_every_bytes=self.ledger.snapshot_every_bytes,
            lease_reads=self.ledger.lease_reads,
            fetch_max_bytes_per_s=self.ledger.fetch_max_bytes_per_s,
            tls_certificate=self.ledger.tls_certificate,
            tls_key=self.ledger.tls_key,
            tls_ca=self.ledger.tls_ca,
            scrub_max_bytes_per_s=self.ledger.scrub_max_bytes_per_s,
        )

    @property
    def delay_levels_ms(self) -> tuple[int, ...]:
        """The duration of each delay level, level 1 first."""
        return delay_levels.parse_levels(self.delay_levels)

    @property
    def deduplicates(self) -> bool:
        """Whether repeated sends are detected."""
        return bool(self.deduplication_messages and self.deduplication_s)

    @property
    def broker_id(self) -> int:
        """The id that this member registers as a follower; the leader registers 0."""
        return int(self.node[1:]) + 1
