"""Rejects RocketMQ requests that this broker does not support.

The response code is the same as for an unknown request code. The remark explains that the request
is valid but the feature is missing, and suggests an alternative.

See also: `docs/reference/requests.md` lists the supported and unsupported codes.
"""

from collections.abc import Mapping
from typing import Final, Never

from attrs import evolve, frozen

from dledger_py.broker.errors import NotSupported
from dledger_py.remoting.router import RequestContext, Route, Routes
from dledger_py.remoting.wire.schema import Request


@frozen
class UnsupportedRequest:
    """Describes an unsupported feature and its alternative."""

    what: str
    instead: str

    def reject(self, _request: None, _context: RequestContext) -> Never:
        raise NotSupported(self.what, self.instead)


_ELECTION_ADVICE: Final = "a broker group elects its leader with Raft; see raftStatus and haStatus"
_DELAY_ADVICE: Final = "delayed messages are part of the replicated state on every member"
_ROCKSDB: Final = "this broker does not use RocksDB"
_COLD_READ_ADVICE: Final = (
    "old messages are read in separate threads, so they do not delay other requests"
)

UNSUPPORTED: Final[Mapping[int, UnsupportedRequest]] = {
    60: UnsupportedRequest("the timer checkpoint (GET_TIMER_CHECK_POINT)", _DELAY_ADVICE),
    61: UnsupportedRequest("timer metrics (GET_TIMER_METRICS)", _DELAY_ADVICE),
    353: UnsupportedRequest(
        "blocking a consumer group from one topic (UPDATE_AND_GET_GROUP_FORBIDDEN)",
        "use updateSubGroup -s false to stop a group, or updateTopicPerm -p 2 to block all "
        "consumers of a topic",
    ),
    354: UnsupportedRequest(
        "comparing queues in RocksDB (CHECK_ROCKSDB_CQ_WRITE_PROGRESS)", _ROCKSDB
    ),
    355: UnsupportedRequest(
        "exporting settings from RocksDB (EXPORT_ROCKSDB_CONFIG_TO_JSON)",
        f"{_ROCKSDB}; use exportMetadata or `dledger export` to export topics and groups",
    ),
    513: UnsupportedRequest(
        "static topics (UPDATE_AND_CREATE_STATIC_TOPIC)",
        "create the topic on every broker group with updateTopic -c; a queue keeps its id and "
        "offsets when its leader fails",
    ),
    905: UnsupportedRequest(
        "notifications about the lowest broker id (NOTIFY_MIN_BROKER_ID_CHANGE)", _ELECTION_ADVICE
    ),
    906: UnsupportedRequest(
        "exchanging replication addresses (EXCHANGE_BROKER_HA_INFO)", _ELECTION_ADVICE
    ),
    908: UnsupportedRequest(
        "setting the flushed position manually (RESET_MASTER_FLUSH_OFFSET)",
        "members agree on positions with Raft, so there is nothing to reset; haStatus shows the "
        "positions",
    ),
    1008: UnsupportedRequest(
        "roles assigned by a controller (NOTIFY_BROKER_ROLE_CHANGED)", _ELECTION_ADVICE
    ),
    2001: UnsupportedRequest(
        "limiting reads of old messages (UPDATE_COLD_DATA_FLOW_CTR_CONFIG)", _COLD_READ_ADVICE
    ),
    2002: UnsupportedRequest(
        "limiting reads of old messages (REMOVE_COLD_DATA_FLOW_CTR_CONFIG)", _COLD_READ_ADVICE
    ),
    2003: UnsupportedRequest(
        "limiting reads of old messages (GET_COLD_DATA_FLOW_CTR_INFO)", _COLD_READ_ADVICE
    ),
    2004: UnsupportedRequest(
        "setting the read-ahead mode of the log (SET_COMMITLOG_READ_MODE)",
        "the log is read in contiguous chunks, so the operating system's read-ahead is sufficient",
    ),
    200056: UnsupportedRequest(
        "moving popped messages between stores (POP_ROLLBACK)",
        "popped messages are tracked only in the replicated state",
    ),
    200072: UnsupportedRequest(
        "a separate acknowledgement for lite topics (ACK_LITE_MESSAGE)",
        "send ACK_MESSAGE with the field liteTopic, as RocketMQ's clients do",
    ),
}


def with_unsupported_routes(routes: Routes) -> Routes:
    """Return `routes` with an additional route for each unsupported code.

    These routes reject every request.

    **Raises** TypeError if an unsupported code already has a handler.
    """
    handled_codes = UNSUPPORTED.keys() & routes.by_code.keys()
    if handled_codes:
        raise TypeError(
            f"codes {sorted(handled_codes)} have handlers, but are listed as unsupported"
        )
    rejecting_routes = {
        # The fields are not decoded, because the response does not depend on them.
        code: Route(Request, lambda fields: None, unsupported.reject, False)
        for code, unsupported in UNSUPPORTED.items()
    }
    return evolve(routes, by_code={**routes.by_code, **rejecting_routes})
