"""Handles the requests with which a broker inspects or resets one of this client's consumers."""

import logging

import anyio

from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.queue_requests import from_wire, to_wire
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.commands.relays import ConsumerStatus, RunningInfo
from dledger_py.remoting.commands.resets import OffsetsByQueue
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame

logger = logging.getLogger(__name__)


def handle_reset(heartbeats: Heartbeats, frame: Frame) -> None:
    """Handle a broker's request to continue from new offsets."""
    membership = heartbeats.membership(frame.fields.get("group", ""))
    if membership is None or membership.offsets is None:
        return
    try:
        table = decode_body(OffsetsByQueue, frame.body).offset_table
    except MalformedBody as error:
        logger.warning("received a malformed offset reset: %s", error)
        return
    membership.offsets.reset({from_wire(queue): offset for queue, offset in table.items()})


def handle_status(heartbeats: Heartbeats, connection: Connection, frame: Frame) -> None:
    """Respond to a broker's request for a consumer's offsets in a topic."""
    membership = heartbeats.membership(frame.fields.get("group", ""))
    positions = membership.offsets.positions() if membership and membership.offsets else {}
    table = {
        to_wire(queue): offset
        for queue, offset in positions.items()
        if queue.topic == frame.fields.get("topic")
    }
    body = encode_body(ConsumerStatus(message_queue_table=table))
    connection.respond_nowait(frame, body=body)


def handle_running_info(
    heartbeats: Heartbeats, connection: Connection, frame: Frame, now_s: float
) -> None:
    """Respond to a broker's request for a consumer's state, which `consumerStatus` shows."""
    group = frame.fields.get("consumerGroup", "")
    if (membership := heartbeats.membership(group)) is None:
        remark = f"this client has no consumer in group {group!r}"
        connection.respond_nowait(frame, ResponseCode.SYSTEM_ERROR, remark=remark)
        return
    started_s = now_s - (anyio.current_time() - membership.joined_at)
    info = RunningInfo(
        properties={
            "PROP_CONSUME_TYPE": membership.data.consume_type.name,
            "PROP_CONSUMER_START_TIMESTAMP": str(int(started_s * 1000)),
        },
        subscription_set=membership.data.subscription_data_set,
    )
    connection.respond_nowait(frame, body=encode_body(info))
