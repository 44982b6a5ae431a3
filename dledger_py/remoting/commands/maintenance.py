"""Administrative requests about a broker's files and its replication status."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class CleanExpiredConsumeQueues(Request[None]):
    """Delete the consume queue files whose messages have been deleted. Code 306."""

    code = RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE


@frozen(kw_only=True)
class CleanUnusedTopics(Request[None]):
    """Delete the consume queues of deleted topics. Code 316."""

    code = RequestCode.CLEAN_UNUSED_TOPIC


@frozen(kw_only=True)
class DeleteExpiredCommitLog(Request[None]):
    """Immediately delete the messages that are older than the retention period. Code 329."""

    code = RequestCode.DELETE_EXPIRED_COMMITLOG


@frozen(kw_only=True)
class GetReplicationStatus(Request[None]):
    """Get a broker's log replication progress. The response body is a `ReplicationStatus`. Code
    907.
    """

    code = RequestCode.GET_BROKER_HA_STATUS


@frozen(kw_only=True)
class GetEpochs(Request[None]):
    """Get the log position at which each leader's term began. The response body is an `Epochs`.
    Code 1007.
    """

    code = RequestCode.GET_BROKER_EPOCH_CACHE


@frozen(kw_only=True)
class FollowerStatus:
    """The leader's view of one follower. Positions are in bytes of the commit log."""

    addr: str
    slave_ack_offset: int
    diff: int
    in_sync: bool
    transferred_byte_in_second: int = 0
    transfer_from_where: int = 0


@frozen(kw_only=True)
class ReplicationClientStatus:
    """The replication status that a follower reports about itself."""

    master_addr: str = ""
    transferred_byte_in_second: int = 0
    max_offset: int = 0
    last_read_timestamp: int = 0
    last_write_timestamp: int = 0
    master_flush_offset: int = 0


@frozen(kw_only=True)
class ReplicationStatus:
    """The replication status of a broker.

    The leader fills in the status of its followers. A follower fills in `ha_client_runtime_info`.
    """

    master: bool
    master_commit_log_max_offset: int = 0
    in_sync_slave_nums: int = 0
    ha_connection_info: tuple[FollowerStatus, ...] = ()
    ha_client_runtime_info: ReplicationClientStatus = ReplicationClientStatus()


@frozen(kw_only=True)
class Epoch:
    """The part of the log that one leader wrote. The last epoch is open-ended."""

    epoch: int
    start_offset: int
    end_offset: int


@frozen(kw_only=True)
class Epochs:
    """The epochs whose entries are still in the log."""

    cluster_name: str
    broker_name: str
    broker_id: int
    epoch_list: tuple[Epoch, ...] = ()
    max_offset: int
