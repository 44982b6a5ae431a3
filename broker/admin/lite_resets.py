"""Resets a lite group's offsets in one lite topic, or in all lite topics of its parent.

`resets` first finds the target time in the lite index. Each lite topic then continues from its
first message at or after that point. The moves are committed in small batches, one after another.
A reset that fails halfway can be repeated.
"""

from typing import Any, Final

from attrs import define, field

from dledger_py.broker.admin.lite_topics import checked_lite_name
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.message_states.lite_progress import offset_in, offset_sums
from dledger_py.broker.state.commands.lite import ResetLiteOffsets
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.resets import OffsetsByQueue, ResetOffsets
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.router import DeferredResponse, Response

RESET_TOPICS_MAX: Final = 20_000
"""The maximum number of lite topics in one reset, so that it ends before admin tools time out."""

MOVES_PER_ENTRY: Final = 200
"""The number of moves after which a batch is proposed. Applying them takes about 10 ms."""

BUCKETS_PER_STEP: Final = 256
"""With a million lite topics, scanning this many buckets takes about 4 ms."""


def check_lite_reset(broker: BrokerContext, request: ResetOffsets) -> None:
    """**Raises** `InvalidParameter` unless the request is a valid reset of a lite group."""
    state, group, parent = broker.state, request.group, request.topic
    if state.groups.options(group).lite_parent != parent:
        raise InvalidParameter(f"consumer group {group!r} is not bound to topic {parent!r}")
    if request.queue_id >= 0 or (request.lite_topic is None and request.offset not in (None, -1)):
        raise InvalidParameter(
            f"lite group {group!r} has offsets in lite topics, not in the queues of {parent!r}; "
            "reset it to a time, or name a lite topic"
        )
    if request.lite_topic is None:
        totals = state.lite_topics.parents.get(parent)
        if totals is not None and totals.topics > RESET_TOPICS_MAX:
            raise InvalidParameter(
                f"topic {parent!r} has {totals.topics} lite topics, but one reset can move at most "
                f"{RESET_TOPICS_MAX}; reset individual lite topics"
            )
        return
    row = state.lite_topics.get(parent, checked_lite_name(request.lite_topic))
    if row is None:
        raise InvalidParameter(f"topic {parent!r} has no lite topic {request.lite_topic!r}")
    first = broker.lite_index.offset_at(row, broker.queues.min_offset(LITE_INDEX, 0))
    if request.offset not in (None, -1) and not first <= (request.offset or 0) <= row.next_offset:
        raise InvalidParameter(
            f"invalid offset {request.offset} for lite topic {request.lite_topic!r} "
            f"(expected {first} to {row.next_offset})"
        )


@define(eq=False)
class LiteReset:
    """One reset that is in progress."""

    broker: BrokerContext
    request: ResetOffsets
    deferred: DeferredResponse[Any]
    index_offset: int
    """The offset in the lite index of the first message that the group will receive."""
    _buckets: list[int] = field(factory=list, init=False)
    _moves: list[tuple[str, int]] = field(factory=list, init=False)

    def start(self) -> None:
        """Start the reset. The response is sent when the last batch has been applied."""
        lite_topics, name = self.broker.state.lite_topics, self.request.lite_topic
        if name is None:
            self._buckets = lite_topics.rows.bucket_numbers()
        elif row := lite_topics.get(self.request.topic, name):
            self._add_move(name, row)
        self._scan()

    def _add_move(self, name: str, row: LiteTopic) -> None:
        request, target = self.request, self.request.offset
        current = offset_in(self.broker.state, request.group, request.topic, row)
        if target is None or target == -1:
            target = self.broker.lite_index.offset_at(row, self.index_offset)
            if request.timestamp < 0:  # The group may have finished later messages meanwhile.
                target = max(target, current)
        if target != current:
            self._moves.append((name, target))

    def _scan(self) -> None:
        lite_topics = self.broker.state.lite_topics
        for _ in range(BUCKETS_PER_STEP):
            if not self._buckets or len(self._moves) >= MOVES_PER_ENTRY:
                self._propose()
                return
            for name, row in lite_topics.in_bucket(self.request.topic, self._buckets.pop()).items():
                self._add_move(name, row)
        self.broker.held_pops.call_soon(self._scan)

    def _propose(self) -> None:
        """Propose the batch. An empty last batch confirms that this member is still the leader."""
        command = ResetLiteOffsets(
            stamped_ms=self.broker.now_ms(),
            group=self.request.group,
            parent=self.request.topic,
            offsets=tuple(self._moves),
        )
        self._moves.clear()
        self.broker.proposer.propose(command, lambda _reply: self._applied(), self.deferred.refuse)

    def _applied(self) -> None:
        if self._buckets:
            self.broker.held_pops.call_soon(self._scan)
            return
        state, group, parent = self.broker.state, self.request.group, self.request.topic
        if self.request.lite_topic is None:
            offset, _end = offset_sums(state, group, parent)
        else:
            offset = state.lite_topics.offset(group, parent, self.request.lite_topic) or 0
        queue = MessageQueue(
            topic=parent, broker_name=self.broker.config.broker_name, queue_id=ALL_LITE_TOPICS
        )
        body = OffsetsByQueue(offset_table={queue: offset})
        self.deferred.respond(Response(body=encode_body(body)))
