"""Collects the metrics whose series count does not depend on the number of topics.

The values come from the member's statistics records.

**Source** of the names that start with `rocketmq_`: BrokerMetricsManager.java,
DefaultStoreMetricsManager.java and RemotingMetricsManager.java.
"""

from dledger_py.broker.clock.group_clock import GroupClock
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.monitoring.readiness import findings, followers_up
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.state.topics import PERM_READ, PERM_WRITE
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.monitoring.samples import Samples


def collect_consensus(out: Samples, broker: BrokerContext, ledger: LedgerStatistics) -> None:
    gauge, raft, view = out.gauge, ledger.raft, ledger.view
    has_quorum = all(finding.about != "quorum" for finding in findings(broker, ledger))
    gauge("dledger_raft_term", "The current Raft term.", view.term)
    gauge("dledger_raft_is_leader", "1 if this member is the leader.", view.role == "leader")
    gauge(
        "dledger_raft_has_leader",
        "1 if this member knows the current leader.",
        view.leader is not None,
    )
    gauge("dledger_raft_has_quorum", "1 if a majority of the voters is available.", has_quorum)
    gauge("dledger_raft_voters", "The number of voting members.", len(raft.voters))
    gauge("dledger_raft_learners", "The number of non-voting members.", len(raft.learners))
    gauge("dledger_raft_last_index", "The index of the last log entry.", raft.last_index)
    gauge(
        "dledger_raft_committed_index", "The index of the last committed entry.", raft.commit_index
    )
    gauge(
        "dledger_raft_applied_index", "The index of the last applied entry.", ledger.applied_index
    )
    up = followers_up(broker, ledger)
    for follower in raft.peers:
        gauge = out.labelled(peer=follower.peer).gauge
        if follower.peer in broker.ledger.members.standbys:  # It reports its own lag, in seconds.
            gauge("dledger_standby_up", "1 if the standby member is responding.", up[follower.peer])
            continue
        lag_entries = max(0, raft.commit_index - follower.match)
        gauge(
            "dledger_follower_up",
            "1 if the follower is responding to the leader.",
            up[follower.peer],
        )
        gauge(
            "dledger_replication_lag_entries",
            "The number of committed entries that the follower does not have.",
            lag_entries,
        )
    for link in ledger.links:
        peer = out.labelled(peer=link.peer)
        peer.gauge("dledger_peer_connected", "1 if the peer is connected.", link.connected)
        peer.counter(
            "dledger_peer_dropped_frames_total",
            "Frames for the peer that were dropped.",
            link.frames_dropped,
        )
    out.histogram(
        "dledger_loop_delay_seconds",
        "How late the event loop runs its timers.",
        ledger.loop_delays_s,
    )
    out.counter("dledger_loop_stalls_total", "The number of event loop stalls.", ledger.loop_stalls)


def collect_clock(out: Samples, clock: GroupClock) -> None:
    skew_s = clock.skew_ms() / 1000
    out.gauge(
        "dledger_clock_skew_seconds",
        "This member's wall clock minus the broker group's clock.",
        skew_s,
    )
    out.gauge("dledger_clock_wrong", "1 if the clock skew is too large.", clock.is_wrong())


def collect_storage(
    out: Samples, broker: BrokerContext, ledger: LedgerStatistics, oldest_ms: int
) -> None:
    """Add the storage metrics.

    `oldest_ms` is the time at which the oldest message was stored, or negative if it is unknown.
    """
    log, disk = ledger.log, broker.disk
    gauge = out.labelled(storage_type="local", storage_medium="disk").gauge
    unsynced_bytes = max(0, log.end_position - log.durable_position)
    unapplied_bytes = max(0, log.end_position - ledger.applied_position)
    gauge(
        "rocketmq_storage_size_bytes", "The size of the log.", log.end_position - log.first_position
    )
    gauge(
        "rocketmq_storage_flush_behind_bytes",
        "Log bytes that are not yet synced to disk.",
        unsynced_bytes,
    )
    gauge(
        "rocketmq_storage_dispatch_behind_bytes",
        "Log bytes that are not yet applied.",
        unapplied_bytes,
    )
    if oldest_ms >= 0:
        name = "rocketmq_storage_message_reserve_time_milliseconds"
        gauge(name, "The age of the oldest message.", max(0, broker.now_ms() - oldest_ms))
    out.histogram(
        "dledger_fsync_seconds", "The time taken to sync the log to disk.", ledger.writer.syncs_s
    )
    out.counter("dledger_snapshots_total", "Snapshots taken.", ledger.snapshots_taken)
    out.gauge(
        "dledger_snapshot_index", "The log index of the latest snapshot.", ledger.snapshot_index
    )
    out.gauge("dledger_log_segments", "The number of log segment files.", log.segments)
    out.gauge("dledger_queues", "The number of consume queues.", broker.queues.statistics().queues)
    out.gauge("dledger_disk_free_bytes", "The free disk space.", disk.free_bytes)
    out.gauge(
        "dledger_disk_floor_bytes", "The value of the disk_floor_bytes setting.", disk.floor_bytes
    )
    out.gauge(
        "dledger_disk_used_ratio",
        "How full the file system is, counting all programs' files. At 1, only the floor is free.",
        disk.used_shares().get(broker.config.node, 0.0),
    )
    out.gauge("dledger_disk_low", "1 if the free space is below the floor.", disk.low_on_space)


def collect_requests(out: Samples, broker: BrokerContext, ledger: LedgerStatistics) -> None:
    gauge, counter, rates = out.gauge, out.counter, broker.rates
    permission = PERM_READ if broker.disk.refuses_sends else PERM_READ | PERM_WRITE
    gauge(
        "rocketmq_broker_permission",
        "4 if the broker is read-only, 6 if it also accepts writes.",
        permission,
    )
    gauge("rocketmq_topic_number", "The number of topics.", len(broker.state.topics))
    gauge(
        "rocketmq_consumer_group_number", "The number of consumer groups.", len(broker.state.groups)
    )
    pending_proposals = ledger.proposals_waiting
    gauge(
        "rocketmq_processor_watermark",
        "The number of pending proposals.",
        pending_proposals,
        processor="send",
    )
    sends = out.labelled(
        protocol_type="remoting", request_code="send_message_v2", is_long_polling="false"
    )
    elapsed_ms = broker.put_durations.since_start.statistics()
    sends.histogram(
        "rocketmq_rpc_latency_milliseconds",
        "The time from proposing a send to responding.",
        elapsed_ms,
    )
    out.histogram(
        "rocketmq_message_size", "The size of message bodies in bytes.", rates.sizes.statistics()
    )
    counter("dledger_sends_refused_total", "Sends that failed.", rates.put_refused.total)
    counter(
        "dledger_duplicates_total",
        "Duplicate sends that were detected.",
        rates.put_duplicates.total,
    )
    cached_messages = len(broker.deduplication_cache or ())
    gauge("dledger_deduplication_messages", "Messages in the deduplication cache.", cached_messages)
    counter(
        "dledger_forwarded_requests_total",
        "Requests forwarded to the leader.",
        broker.leadership.forwarded_count,
    )
    gauge(
        "dledger_held_pulls",
        "Pull requests that are waiting for messages.",
        broker.long_polls.held_count,
    )
    gauge(
        "dledger_held_pops", "Pop requests that are waiting for messages.", broker.held_pops.waiting
    )
    memory, registrar = broker.environment.memory, broker.registrar.statistics()
    gauge("dledger_client_memory_bytes", "The memory in use for clients.", memory.used_bytes)
    gauge(
        "dledger_client_memory_limit_bytes", "The limit on memory for clients.", memory.limit_bytes
    )
    gauge("dledger_name_servers", "The number of configured name servers.", registrar.name_servers)
    gauge(
        "dledger_name_servers_registered",
        "The number of name servers with which this member is registered.",
        registrar.registered_count,
    )


def collect_timers(out: Samples, deliveries: Deliveries, pops: Redelivery) -> None:
    """Add the metrics for delayed messages, popped messages and transactions."""
    broker, state = deliveries.broker, deliveries.broker.state
    gauge, counter = out.gauge, out.counter
    expired_count = broker.rates.transactions_expired.total
    counter("rocketmq_timer_dequeue_total", "Delayed messages delivered.", deliveries.delivered)
    counter("dledger_timer_dropped_total", "Delayed messages dropped.", deliveries.dropped)
    counter("rocketmq_pop_revive_retry_messages_total", "Popped messages retried.", pops.retried)
    counter(
        "dledger_transactions_expired_total",
        "Transactions that expired without a commit or rollback.",
        expired_count,
    )
    if not broker.leadership.leads:
        return
    delayed_count = sum(
        state.moves.count_waiting(*queue, state.queues.next_offset(*queue))
        for queue in deliveries.all_keys()
    )
    late_ms = max(0, broker.now_ms() - deliveries.due.first()[0]) if deliveries.due else 0
    gauge(
        "rocketmq_timing_messages", "Delayed messages that are waiting for delivery.", delayed_count
    )
    gauge(
        "rocketmq_timer_dequeue_latency_milliseconds",
        "How overdue the earliest delayed message is.",
        late_ms,
    )
    gauge("rocketmq_pop_checkpoint_buffer_size", "Pops in flight.", state.pops.count)
    gauge(
        "rocketmq_half_messages",
        "Transactions that are waiting for a commit or rollback.",
        len(state.transactions),
    )
