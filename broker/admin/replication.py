"""Reports replication progress and term boundaries for Apache's `haStatus` and `getBrokerEpoch`.

A RocketMQ master corresponds to the Raft leader, and a RocketMQ epoch to a Raft term. Positions are
byte positions in the commit log, as in `brokerStatus`.
"""

from typing import Final

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.ledger.ledger import LedgerStatistics
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.maintenance import (
    Epoch,
    Epochs,
    FollowerStatus,
    GetEpochs,
    GetReplicationStatus,
    ReplicationClientStatus,
    ReplicationStatus,
)
from dledger_py.remoting.router import RequestContext, Response, handles

SPEED_WINDOW_S: Final = 10

EPOCH_LIMIT: Final = 1 << 31
"""Apache's tool reads an `int`, which the terms exceed after a few promotions of a site."""

EPOCHS_MAX: Final = 200
"""The maximum number of recent terms to report. Each term requires a disk read."""


@define(eq=False)
class ReplicationStatusHandler:
    """Handles replication status requests (codes 907 and 1007) from this member's own state."""

    broker: BrokerContext

    @handles(GetReplicationStatus)
    async def status(
        self, request: GetReplicationStatus, context: RequestContext
    ) -> Response[None]:
        """Return the replication status.

        The leader reports the status of its followers. A follower reports its own status.
        """
        broker = self.broker
        view, statistics = broker.ledger.view, broker.ledger.statistics()
        if view.role != "leader" or statistics is None:
            return Response(body=encode_body(self._own_status(view.leader)))
        end = broker.ledger.log.end_position
        followers = [
            await self._follower_status(peer_index, statistics, end)
            for peer_index in range(len(statistics.raft.peers))
        ]
        return Response(
            body=encode_body(
                ReplicationStatus(
                    master=True,
                    master_commit_log_max_offset=end,
                    in_sync_slave_nums=sum(follower.in_sync for follower in followers),
                    ha_connection_info=tuple(followers),
                )
            )
        )

    @handles(GetEpochs)
    async def epochs(self, request: GetEpochs, context: RequestContext) -> Response[None]:
        """Return the terms in the log, with their start and end positions."""
        broker = self.broker
        terms = broker.ledger.log.terms[-EPOCHS_MAX:]
        end = broker.ledger.log.end_position
        starts = [
            await broker.run_in_thread(broker.log_reader.position_of, index) for index, _ in terms
        ]
        epochs = [
            Epoch(epoch=term % EPOCH_LIMIT, start_offset=start, end_offset=next_start)
            for (_, term), start, next_start in zip(terms, starts, [*starts[1:], end], strict=False)
        ]
        return Response(
            body=encode_body(
                Epochs(
                    cluster_name=broker.config.cluster_name,
                    broker_name=broker.config.broker_name,
                    broker_id=0 if broker.leadership.leads else broker.config.broker_id,
                    epoch_list=tuple(epochs),
                    max_offset=end,
                )
            )
        )

    async def _follower_status(
        self, peer_index: int, statistics: LedgerStatistics, end: int
    ) -> FollowerStatus:
        broker = self.broker
        config, peer = broker.ledger.config, statistics.raft.peers[peer_index]
        is_responsive = peer.ticks_since_contact * config.tick_ms <= config.election_timeout_ms
        is_streaming = is_responsive and peer.state == "streaming"
        acked_position = 0 if not peer.match else end
        if 0 < peer.match < statistics.raft.last_index:  # The log may change concurrently.
            acked_position = min(
                end,
                await broker.run_in_thread(broker.log_reader.position_of, peer.match + 1),
            )
        return FollowerStatus(
            addr=broker.client_address_of(peer.peer) or peer.peer,
            slave_ack_offset=acked_position,
            diff=end - acked_position,
            in_sync=is_streaming,
            transferred_byte_in_second=self._log_bytes_per_s() if is_streaming else 0,
            transfer_from_where=acked_position,
        )

    def _own_status(self, leader: str | None) -> ReplicationStatus:
        # `leader` is None if this member has not heard from a leader for an election timeout.
        broker = self.broker
        last_contact_ms = broker.now_ms() if leader is not None else 0
        return ReplicationStatus(
            master=False,
            ha_client_runtime_info=ReplicationClientStatus(
                master_addr=(broker.client_address_of(leader) or leader)
                if leader is not None
                else "",
                transferred_byte_in_second=self._log_bytes_per_s(),
                max_offset=broker.ledger.log.end_position,
                last_read_timestamp=last_contact_ms,
                last_write_timestamp=last_contact_ms,
                master_flush_offset=broker.ledger.committed_position,
            ),
        )

    def _log_bytes_per_s(self) -> int:
        """Return the log's growth rate in bytes/s.

        This is also the transfer rate to a follower that has caught up.
        """
        return round(self.broker.rates.logged_bytes.per_second(SPEED_WINDOW_S))
