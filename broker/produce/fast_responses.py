"""Responds to fast-path sends (see `fast_sends`), handling a whole log entry at a time."""

from collections.abc import Callable, Sequence
from itertools import groupby
from operator import itemgetter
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
        for _index, count, connection, opaque, size, *_rest, stored_topic in sends:
            self._count_refused(stored_topic, count)
            connection.respond_all(1, size, render_head(response, opaque, JSON))

    def _count_refused(self, stored_topic: str, count: int) -> None:
        self._rates.put_refused.total += count
        if stored_topic == HALF_TOPIC:
            self._count_halves(-count)

    def _render(
        self, sends: Sequence[FastSend], replies: Sequence[MessageReply]
    ) -> RenderedResponses:
        render = self._render_success
        by_connection = []
        by_topic: list[tuple[str, int, int]] = []
        for connection, run in groupby(sends, itemgetter(2)):
            heads = []
            request_bytes = 0
            for (
                index,
                count,
                _connection,
                opaque,
                size,
                topic,
                queue_id,
                unique_id,
                body_bytes,
                stored_topic,
            ) in run:
                request_bytes += size
                reply = replies[index]
                if isinstance(reply, Reason):
                    error = rejected_put_error(reply, topic, queue_id)
                    heads.append(render_head(refusal(error), opaque, JSON))
                    self._count_refused(stored_topic, count)
                    continue
                offset, position = reply
                ids = f"{position:016X}"
                if count > 1:  # A batch is stored in one queue, either completely or not at all.
                    batch_replies = cast(
                        "Sequence[tuple[int, int]]", replies[index : index + count]
                    )
                    ids = self._id_separator.join(
                        [f"{record_position:016X}" for _offset, record_position in batch_replies]
                    )
                heads.append(render(ids, queue_id, offset, unique_id, opaque))
                if by_topic and (last := by_topic[-1])[0] is stored_topic:
                    by_topic[-1] = (stored_topic, last[1] + count, last[2] + body_bytes)
                else:
                    by_topic.append((stored_topic, count, body_bytes))
            by_connection.append((connection, len(heads), request_bytes, b"".join(heads)))
        return by_connection, by_topic
