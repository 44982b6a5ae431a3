"""Refuses requests that RocketMQ's brokers serve and this one does not, and says what to do
instead.

The code is the same as for a number that is unknown everywhere; the remark tells an operator that
the broker lacks the feature, and that the request is correct.

`docs/request-codes.md` lists these and the codes that are served.
"""

from collections.abc import Mapping
from typing import Any, Final, Never

from attrs import evolve, frozen

from dledger_py.broker.errors import NotSupported
from dledger_py.remoting.router import RequestContext, Route, Routes
from dledger_py.remoting.wire.schema import Request


@frozen
class UnsupportedRequest:
    """What a request asks for, and what stands in its place."""

    what: str
    instead: str


_ELECTS: Final = "a group elects its leader by Raft, which raftStatus and haStatus show"
_DELAYS: Final = "delayed messages are part of the replicated state, which every member has"
_ROCKSDB: Final = "nothing is kept in RocksDB"
_COLD: Final = "reads of old messages have threads of their own and do not hold up others"
_LITE: Final = UnsupportedRequest(
    "lite topics", "use ordinary topics, with message groups for order and tags for selection"
)

UNSUPPORTED: Final[Mapping[int, UnsupportedRequest]] = {
    60: UnsupportedRequest("the checkpoint of the timer (GET_TIMER_CHECK_POINT)", _DELAYS),
    61: UnsupportedRequest("metrics of the timer (GET_TIMER_METRICS)", _DELAYS),
    353: UnsupportedRequest(
        "forbidding a group one topic (UPDATE_AND_GET_GROUP_FORBIDDEN)",
        "updateSubGroup -s false stops a group, updateTopicPerm -p 2 closes a topic to all readers",
    ),
    354: UnsupportedRequest(
        "comparing queues in RocksDB (CHECK_ROCKSDB_CQ_WRITE_PROGRESS)", _ROCKSDB
    ),
    355: UnsupportedRequest(
        "exporting settings from RocksDB (EXPORT_ROCKSDB_CONFIG_TO_JSON)",
        f"{_ROCKSDB}; exportMetadata, or `dledger export`, writes topics and groups",
    ),
    513: UnsupportedRequest(
        "static topics (UPDATE_AND_CREATE_STATIC_TOPIC)",
        "make the topic on every broker group with updateTopic -c; a queue keeps its number and"
        " offsets when its leader fails",
    ),
    905: UnsupportedRequest(
        "news of the smallest broker id (NOTIFY_MIN_BROKER_ID_CHANGE)", _ELECTS
    ),
    906: UnsupportedRequest("exchanging replication addresses (EXCHANGE_BROKER_HA_INFO)", _ELECTS),
    908: UnsupportedRequest(
        "setting the flushed position by hand (RESET_MASTER_FLUSH_OFFSET)",
        "members agree on positions by Raft, so there is nothing to reset; haStatus shows them",
    ),
    1008: UnsupportedRequest("roles given by a controller (NOTIFY_BROKER_ROLE_CHANGED)", _ELECTS),
    2001: UnsupportedRequest(
        "limiting reads of old messages (UPDATE_COLD_DATA_FLOW_CTR_CONFIG)", _COLD
    ),
    2002: UnsupportedRequest(
        "limiting reads of old messages (REMOVE_COLD_DATA_FLOW_CTR_CONFIG)", _COLD
    ),
    2003: UnsupportedRequest("limiting reads of old messages (GET_COLD_DATA_FLOW_CTR_INFO)", _COLD),
    2004: UnsupportedRequest(
        "choosing how the log is read ahead (SET_COMMITLOG_READ_MODE)",
        "the log is read in whole pieces, for which the system's own read-ahead fits",
    ),
    200056: UnsupportedRequest(
        "moving popped messages between stores (POP_ROLLBACK)",
        "there is one store for them, the replicated state",
    ),
    **dict.fromkeys((*range(200070, 200073), *range(200074, 200080)), _LITE),
}


def with_refusals(routes: Routes) -> Routes:
    """The routes, and one that refuses for each code above. Raises: TypeError if one is served."""
    served = UNSUPPORTED.keys() & routes.by_code.keys()
    if served:
        raise TypeError(f"codes {sorted(served)} are served, and listed as unsupported")
    refusals = {
        # The fields are not read: whatever they are, the answer is the same.
        code: Route(Request, lambda fields: None, _refuse(missing), False)
        for code, missing in UNSUPPORTED.items()
    }
    return evolve(routes, by_code={**routes.by_code, **refusals})


def _refuse(missing: UnsupportedRequest) -> Any:
    def refuse(_request: None, _caller: RequestContext) -> Never:
        raise NotSupported(missing.what, missing.instead)

    return refuse
