"""Requests that look up messages by log position or by key."""

from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request, wire

ANY_TOPIC: Final = ""

BY_UNIQUE_KEY: Final = "U"
BY_TAG: Final = "T"
"""The values of `index_type`. If the field is "K" or omitted, all keys are searched."""


@frozen(kw_only=True)
class QueryReply(Reply):
    """Reports how much of the log is indexed. The body contains the stored messages."""

    index_last_update_timestamp: int = 0
    index_last_update_phyoffset: int = 0


@frozen(kw_only=True)
class QueryMessage(Request[QueryReply]):
    """Find messages by key within a given range of store times. The newest messages are returned
    first. Code 12.
    """

    code = RequestCode.QUERY_MESSAGE
    topic: str
    """The topic to search. As an extension to RocketMQ, `ANY_TOPIC` searches all topics."""
    key: str
    max_num: Int32
    begin_timestamp: int
    end_timestamp: int
    by_unique_key: bool = wire("_UNIQUE_KEY_QUERY", default=False)
    index_type: str | None = None
    """The index to search. Newer clients (5.5.0) send this field."""
    before_offset: int | None = None
    """Return only messages before this log position. To get the next page, pass the position of the
    oldest message on the previous page. RocketMQ's brokers ignore this field, and RocketMQ's tools
    do not send it.
    """
    archive_prefixes: str | None = None
    """Our extension. With `ANY_TOPIC`, search the archive only for the topics that start with one
    of these prefixes, which are separated by spaces.
    """


@frozen(kw_only=True)
class ViewMessage(Request[None]):
    """Get the message at a log position. The response body is the stored message. Code 33."""

    code = RequestCode.VIEW_MESSAGE_BY_ID
    offset: int
    topic: str | None = None
