"""Requests of operators about a broker's files and its replication."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class CleanExpiredConsumeQueues(Request[None]):
    """Delete the queues' files whose messages are gone. Code 306."""

    code = RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE


@frozen(kw_only=True)
class CleanUnusedTopics(Request[None]):
    """Delete the queues of topics that do not exist any more. Code 316."""

    code = RequestCode.CLEAN_UNUSED_TOPIC


@frozen(kw_only=True)
class DeleteExpiredCommitLog(Request[None]):
    """Delete messages that are older than the broker keeps them, at once. Code 329."""

    code = RequestCode.DELETE_EXPIRED_COMMITLOG


@frozen(kw_only=True)
class GetReplicationStatus(Request[None]):
    """How far the copies of a broker's log are; body: `ReplicationStatus`. Code 907."""

    code = RequestCode.GET_BROKER_HA_STATUS


@frozen(kw_only=True)
class GetEpochs(Request[None]):
    """Where in the log each leader began; body: `Epochs`. Code 1007."""

    code = RequestCode.GET_BROKER_EPOCH_CACHE


@frozen(kw_only=True)
class FollowerStatus:
    """One follower, as its leader knows it. Positions are bytes of the commit log."""

    addr: str
    slave_ack_offset: int
    diff: int
    in_sync: bool
    transferred_byte_in_second: int = 0
    transfer_from_where: int = 0


@frozen(kw_only=True)
class FollowingStatus:
    """A follower, as it knows itself."""

    master_addr: str = ""
    transferred_byte_in_second: int = 0
    max_offset: int = 0
    last_read_timestamp: int = 0
    last_write_timestamp: int = 0
    master_flush_offset: int = 0


@frozen(kw_only=True)
class ReplicationStatus:
    """The leader fills in its followers, a follower the last part."""

    master: bool
    master_commit_log_max_offset: int = 0
    in_sync_slave_nums: int = 0
    ha_connection_info: tuple[FollowerStatus, ...] = ()
    ha_client_runtime_info: FollowingStatus = FollowingStatus()


@frozen(kw_only=True)
class Epoch:
    """The part of the log that one leader wrote; `end_offset` is open for the last."""

    epoch: int
    start_offset: int
    end_offset: int


@frozen(kw_only=True)
class Epochs:
    """All epochs of which the log still has entries."""

    cluster_name: str
    broker_name: str
    broker_id: int
    epoch_list: tuple[Epoch, ...] = ()
    max_offset: int
