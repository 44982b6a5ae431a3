"""Responds to fast-path sends (see `fast_sends`), handling a whole log entry at a time."""

from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import cast

from dledger_py import native
from dledger_py.broker.produce.message_encoding import REGION
from dledger_py.broker.produce.put_batch import FastSend
from dledger_py.broker.produce.topic_checks import rejected_put_error
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.statistics.rates import Rates
from dledger_py.remoting.commands.send import send_response_template
from dledger_py.remoting.router import ResponseWriter, refusal, render_head
from dledger_py.remoting.wire.frame import JSON, head_parts, head_renderer

RenderedResponses = tuple[list[tuple[ResponseWriter, int, int, bytes]], list[tuple[str, int, int]]]
"""The responses to write and the statistics to record, as two lists:

- (connection, number of requests, total request size, encoded responses) for each run of
  consecutive sends from one connection.
- (topic, number of messages, total body size) for each run of consecutive messages in one topic.
"""


class FastResponses:
    """Encodes the responses to fast-path sends, and combines the writes to each connection."""

    def __init__(
        self, rates: Rates, store_host: bytes, count_halves: Callable[[int], None]
    ) -> None:
        """`count_halves` adjusts the number of half messages that are being stored."""
        self._rates = rates
        self._count_halves = count_halves
        self._id_separator = f",{store_host.hex().upper()}"
        fields = send_response_template(REGION, True, store_host)
        self._render_success = head_renderer(fields)
        self._template = head_parts(fields)

    def stored(self, sends: Sequence[FastSend], replies: Sequence[MessageReply]) -> None:
        """Respond to the sends with the offsets and ids of their messages."""
        compiled = native.compiled
        native_result = (
            compiled.render_answers(sends, replies, self._template) if compiled else None
        )
        by_connection, by_topic = native_result or self._render(sends, replies)
        for connection, requests, request_bytes, responses in by_connection:
            connection.respond_all(requests, request_bytes, responses)
        put, put_bytes = self._rates.put, self._rates.put_bytes
        for topic, messages, body_bytes in by_topic:
            put.total += messages
            put_bytes.total += body_bytes
            if topic == HALF_TOPIC:
                self._count_halves(-messages)
        self._rates.stored_all(by_topic)

    def failed(self, sends: Sequence[FastSend], error: Exception) -> None:
        """Respond to all the sends with an error."""
        response = refusal(error)
        for send in sends:
            self._count_refused(send)
            head = render_head(response, send.opaque, JSON)
            send.connection.respond_all(1, send.request_bytes, head)

    def _count_refused(self, send: FastSend) -> None:
        self._rates.put_refused.total += send.messages
        if send.stored_topic == HALF_TOPIC:
            self._count_halves(-send.messages)

    def _render(
        self, sends: Sequence[FastSend], replies: Sequence[MessageReply]
    ) -> RenderedResponses:
        by_connection = []
        by_topic: list[tuple[str, int, int]] = []
        for connection, run in groupby(sends, attrgetter("connection")):
            heads, request_bytes = [], 0
            for send in run:
                request_bytes += send.request_bytes
                reply = replies[send.first_message]
                if isinstance(reply, Reason):
                    error = rejected_put_error(reply, send.topic, send.queue_id)
                    heads.append(render_head(refusal(error), send.opaque, JSON))
                    self._count_refused(send)
                    continue
                # A batch is stored in one queue, either completely or not at all.
                stored = cast(
                    "Sequence[tuple[int, int]]",
                    replies[send.first_message : send.first_message + send.messages],
                )
                ids = self._id_separator.join([f"{position:016X}" for _offset, position in stored])
                heads.append(
                    self._render_success(ids, send.queue_id, reply[0], send.unique_id, send.opaque)
                )
                topic, messages, body_bytes = send.stored_topic, send.messages, send.body_bytes
                if by_topic and (last := by_topic[-1])[0] is topic:
                    by_topic[-1] = (topic, last[1] + messages, last[2] + body_bytes)
                else:
                    by_topic.append((topic, messages, body_bytes))
            by_connection.append((connection, len(heads), request_bytes, b"".join(heads)))
        return by_connection, by_topic
