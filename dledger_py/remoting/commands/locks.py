"""Requests for queue locks, which give an ordered consumer exclusive use of its queues."""

from attrs import frozen

from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request, wire


@frozen(kw_only=True)
class QueueLockBody:
    """A consumer and a set of queues. This is the body of lock and unlock requests.

    The `onlyThisBroker` field is omitted. In RocketMQ, it controls how masters copy each other's
    locks, but here locks are replicated through the log.
    """

    client_id: str
    consumer_group: str
    mq_set: tuple[MessageQueue, ...] = ()


@frozen(kw_only=True)
class LockQueues(Request[None]):
    """Acquire or renew a consumer's locks on queues. The request body is a `QueueLockBody`, and
    the response body is a `LockedQueues`. Code 41.

    Clients should repeat the request every 20 s. A lock expires after 60 s unless it is renewed.
    """

    code = RequestCode.LOCK_BATCH_MQ


@frozen(kw_only=True)
class LockedQueues:
    """The requested queues that the consumer has successfully locked."""

    queues: tuple[MessageQueue, ...] = wire("lockOKMQSet", default=())


@frozen(kw_only=True)
class UnlockQueues(Request[None]):
    """Release a consumer's locks on queues. The request body is a `QueueLockBody`. Code 42."""

    code = RequestCode.UNLOCK_BATCH_MQ
