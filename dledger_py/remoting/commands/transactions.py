"""Requests that end transactions and check their outcome."""

from typing import Final

from attrs import define, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request, wire

UNKNOWN: Final = 0
COMMIT: Final = 8
ROLLBACK: Final = 12

EXPIRED_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"

EXPIRED_COUNT_KEY: Final = "transactionsExpiredKept"
"""The runtime key for the number of expired transactions that wait for an operator."""

NOT_PENDING: Final = "find prepared transaction message failed: none is pending at log position"
"""The prefix of the error remark for a transaction that is not pending. The rest of the remark
gives the log position and the transaction's outcome, if known. The proxy matches this text.
"""


@define(kw_only=True)
class EndTransaction(Request[None]):
    """Report the outcome of a transaction, which is `UNKNOWN`, `COMMIT` or `ROLLBACK`. Code 37.

    RocketMQ's clients do not wait for the response. The two offsets identify the half message, and
    come from the send response or from the check request. The class is not frozen, because a frozen
    class takes twice as long to decode.
    """

    code = RequestCode.END_TRANSACTION
    producer_group: str
    tran_state_table_offset: int
    commit_log_offset: int
    commit_or_rollback: Int32
    from_transaction_check: bool = False
    msg_id: str = ""
    transaction_id: str | None = None
    topic: str | None = None
    broker_name: str | None = wire("bname", default=None)


@frozen(kw_only=True)
class CheckTransactionState(Request[None]):
    """Request the outcome of a transaction from a producer. The broker sends this as a one-way
    request. The body is the half message, with its original topic and queue restored. Code 39.
    """

    code = RequestCode.CHECK_TRANSACTION_STATE
    tran_state_table_offset: int
    commit_log_offset: int
    msg_id: str | None = None
    transaction_id: str | None = None
    offset_msg_id: str | None = None
    topic: str | None = None
    broker_name: str | None = wire("bname", default=None)


@frozen(kw_only=True)
class ResumeCheck(Request[None]):
    """Resume transaction checks for an expired half message. When a half message expires, the
    broker stores a copy of it. `msg_id` is the offset message id of that copy. Code 323.
    """

    code = RequestCode.RESUME_CHECK_HALF_MESSAGE
    msg_id: str
    topic: str | None = None
