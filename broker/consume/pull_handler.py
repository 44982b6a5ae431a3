"""Pulling: answers consumers with the messages of a queue, or holds the pull until there is one.

Every member answers from what it has applied, so consumers only see committed messages. A pull runs
when it comes and, if it had to wait, once more when a message arrives, something else changes, or
its waiting time is over. Records in the page cache are read at once, others by a worker thread.

The index alone is enough to filter by tags. For an SQL92 expression the records are read and
evaluated, a limited range per pull; `nextBeginOffset` is behind those that do not match. A held
pull with an expression evaluates what arrives, and goes on waiting if nothing matches.

Under access control, a topic that holds other topics' messages is read without the filter. Each
record is checked first and filtered afterwards, so that a filter reveals nothing about the others.

Invariants:
- Every answer has all four header fields, as Java's clients unbox them unchecked.
- Code 0 never comes with an empty body: ali-ons and Java crash on it.
- Only a member that has just been confirmed as the leader answers that an offset is beyond the end.
  A follower may lag, and its answer would send consumers back to messages they already have.
  Likewise only the leader announces resets (`state.resets`), as others may know of resets that are
  over.

Source: docs/development/protocol/consuming.md; PullMessageProcessor.java.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.broker.clients.group_creation import ensure_group
from dledger_py.broker.consume.long_polls import HOLD_MS_MAX, HeldPull
from dledger_py.broker.consume.retry_filters import own_retries
from dledger_py.broker.consume_checks import (
    MessageFilter,
    check_readable,
    consuming_group,
    filter_of,
    is_by_tag,
)
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ExpressionUnreadable,
    FilterMissing,
    NotPermitted,
    SubscriptionMissing,
    SubscriptionOutdated,
)
from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.formats import UNIT
from dledger_py.broker.message_access import MessageAccess, RetryWithheld, matches
from dledger_py.broker.original_topics import holds_other_topics, is_retry_topic_of
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.names import RETRY_PREFIX
from dledger_py.broker.state.resets import Reset
from dledger_py.broker.store.message_reader import BYTES_MAX, MESSAGES_MAX, Fetched, matching
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.pull import (
    CARRIES_SUBSCRIPTION,
    COMMITS_OFFSET,
    MAY_SUSPEND,
    PullMessage,
)
from dledger_py.remoting.router import (
    Answer,
    Connection,
    DeferredResponse,
    Refused,
    RequestContext,
    handles,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import LanguageCode, ResponseCode
from dledger_py.remoting.wire.message import decode_records

SCANNED_MAX: Final = 800  # index entries per pull: limits the cost of a filter that matches nothing
OTHERS_MESSAGES_MAX: Final = 32
"""Messages of one pull by a client in another language than Python, whatever it asks for:
RocketMQ's brokers give no more, and clients size their buffers and their flow control by that."""

OUR_LANGUAGE: Final = LanguageCode.PYTHON.name

FILTERING_MS_MAX: Final = (
    5  # per pull on the event loop, whatever the expression and the properties
)

NOT_FOUND, RETRY, MOVED = (
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.PULL_RETRY_IMMEDIATELY,
    ResponseCode.PULL_OFFSET_MOVED,
)

_FIELDS: Final = (
    b'{"maxOffset":"%d","minOffset":"%d","nextBeginOffset":"%d","suggestWhichBrokerId":"0"}'
)

NO_MATCH: Final = "NO_MATCHED_MESSAGE"

_DROPS_HELD_PULLS: Final = "drops held pulls when it closes"
_RESETS_TOLD: Final = "resets told"


@define(eq=False)
class _Pull:
    """A pull that passed the checks. It is never changed, but freezing it would slow each pull.

    `held_for` is the connection it may be held for; None if it may not wait. `at` is the offset to
    read from: the requested one, or a later one if the messages before it were filtered out while
    the pull was held. `checked_as` is the request's context if each message has to be checked.
    """

    request: PullMessage
    message_filter: MessageFilter
    deferred: DeferredResponse[Any]
    held_for: Connection | None
    at: int
    checked_as: RequestContext | None


@define(eq=False)
class PullHandler:
    """Codes 11 and 361."""

    broker: BrokerContext

    @handles(PullMessage)
    def pull(
        self, request: PullMessage, context: RequestContext
    ) -> Answer[Any] | DeferredResponse[Any]:
        """Answer with messages of one queue, or hold the request until there is one."""
        broker = self.broker
        if request.max_msg_nums > OTHERS_MESSAGES_MAX and context.language != OUR_LANGUAGE:
            request.max_msg_nums = OTHERS_MESSAGES_MAX
        message_filter = self._admit(request)
        if message_filter is not None:
            broker.filter_warnings.check(
                request.consumer_group, request.topic, request.expression_type, request.subscription
            )
        if (
            broker.state.resets.count
            and self._reset_of(request) is not None
            and broker.leadership.leads
        ):
            return self._pull_after_reset(request, message_filter, context)
        if (
            request.sys_flag & COMMITS_OFFSET
            and request.commit_offset >= 0
            and broker.leadership.leads
        ):
            broker.offset_commits.add(
                request.consumer_group, request.topic, request.queue_id, request.commit_offset
            )
        pull = self._start(request, message_filter, context)
        self._run(pull)
        return pull.deferred

    def _start(
        self, request: PullMessage, message_filter: MessageFilter, context: RequestContext
    ) -> _Pull:
        is_checked = self.broker.guard.checks and holds_other_topics(request.topic)
        return _Pull(
            request,
            message_filter,
            context.deferred(),
            context.connection if request.sys_flag & MAY_SUSPEND else None,
            request.queue_offset,
            context if is_checked else None,
        )

    def _rerun(self, held: _Pull, at: int, connection: Connection) -> None:
        """The wait of a held pull has ended: run the request once more, without waiting again.

        Messages that were filtered out meanwhile are skipped, unless the filter has changed.
        """
        broker = self.broker
        request, deferred = held.request, held.deferred
        try:
            message_filter = self._admit(request)
        except Refused as error:  # the topic was deleted, or has fewer queues
            deferred.refuse(error)
            return
        at = at if message_filter == held.message_filter else request.queue_offset
        pull = _Pull(request, message_filter, deferred, None, at, held.checked_as)
        if (
            broker.state.resets.count
            and self._reset_of(request) is not None
            and broker.leadership.leads
        ):
            broker.ledger.read_barrier_nowait(
                lambda outcome: self._run_reset(pull, connection, outcome)
            )
        else:
            self._run_or_refuse(pull)

    def _run_or_refuse(self, pull: _Pull) -> None:
        """As `_run`, for callers that are not the router, which answers refusals itself."""
        try:
            self._run(pull)
        except Refused as error:
            pull.deferred.refuse(error)

    # --- resets ----------------------------------------------------------------------------------

    def _reset_of(self, request: PullMessage) -> Reset | None:
        """The offset that an operator reset the group to, if its consumers have not followed
        yet."""
        return self.broker.state.resets.get(request.consumer_group, request.topic, request.queue_id)

    def _pull_after_reset(
        self, request: PullMessage, message_filter: MessageFilter, context: RequestContext
    ) -> DeferredResponse[Any]:
        """Ignore the offset that the pull commits, as the reset made it void. A deposed leader may
        know of resets that are over, so a read barrier comes first."""
        pull = self._start(request, message_filter, context)
        self.broker.ledger.read_barrier_nowait(
            lambda outcome: self._run_reset(pull, context.connection, outcome)
        )
        return pull.deferred

    def _run_reset(self, pull: _Pull, connection: Connection, outcome: object) -> None:
        """Tell the consumer which offset to go on from. The reset ends when the consumer pulls from
        there, or goes on elsewhere after it was told. (RocketMQ tells it once, and does not check
        that the answer arrived.)"""
        request = pull.request
        reset = self._reset_of(request)
        if outcome is not None:
            self._answer_empty(pull, NOT_FOUND, "NO_NEW_MSG", request.queue_offset)
        elif reset is None:
            self._run_or_refuse(pull)
        else:
            queue = (request.consumer_group, request.topic, request.queue_id)
            told: dict[tuple[str, str, int], Reset] = connection.attributes.setdefault(
                _RESETS_TOLD, {}
            )
            offset, _stamped_ms = reset
            was_told = told.get(queue) == reset
            told[queue] = reset  # the next pull may come before the end of the reset is applied
            if request.queue_offset != offset and not was_told:
                self._answer_empty(pull, MOVED, "OFFSET_RESET", offset)
                return
            self.broker.offset_commits.end_reset(*queue, offset)
            self._run_or_refuse(pull)

    # --- reading ---------------------------------------------------------------------------------

    def _run(self, pull: _Pull) -> None:
        """Read once, then answer, hold the pull, or leave the read to a worker thread."""
        broker = self.broker
        request = pull.request
        topic, queue_id, offset = request.topic, request.queue_id, pull.at
        message_filter = None if pull.checked_as else pull.message_filter
        first = broker.queues.min_offset(topic, queue_id)
        end = broker.queues.next_offset(topic, queue_id)
        if not first <= offset < end:
            self._run_outside(pull, first, end)
            return
        limit = max(1, min(request.max_msg_nums, MESSAGES_MAX))
        units = broker.queues.range(
            topic, queue_id, offset, limit if message_filter is None else SCANNED_MAX
        )
        read: Callable[..., Fetched]
        if isinstance(message_filter, SqlFilter):
            read = partial(self._select, units, offset, message_filter, limit)
        else:
            chosen = matching(units, message_filter)
            if not chosen:
                self._answer_empty(pull, RETRY, NO_MATCH, offset + len(units) // UNIT.size)
                return
            read = partial(
                broker.reader.read,
                units,
                offset,
                chosen,
                messages_max=limit,
                bytes_max=BYTES_MAX,
            )

        try:
            fetched = read(nowait=True)
        except BlockingIOError:
            began_ms = broker.monotonic_ms()

            def found(fetched: Fetched) -> None:
                took_ms = broker.monotonic_ms() - began_ms
                broker.rates.longest_read_ms = max(broker.rates.longest_read_ms, took_ms)
                self._answer(pull, fetched)

            broker.cold_reads.submit(lambda: read(nowait=False), found, pull.deferred.refuse)
            return
        self._answer(pull, fetched)

    def _select(
        self,
        units: bytes,
        offset: int,
        message_filter: SqlFilter,
        messages_max: int,
        *,
        nowait: bool,
    ) -> Fetched:
        """The messages that the expression matches; on the event loop, for a limited time."""
        broker = self.broker
        until_ms = broker.monotonic_ms() + FILTERING_MS_MAX
        return broker.reader.select(
            units,
            offset,
            message_filter.matches,
            messages_max=messages_max,
            is_enough=lambda: nowait and broker.monotonic_ms() >= until_ms,
            nowait=nowait,
        )

    def _answer(self, pull: _Pull, fetched: Fetched) -> None:
        request, rates = pull.request, self.broker.rates
        if pull.checked_as is not None:
            try:
                fetched = self._permitted(pull, pull.checked_as, fetched)
            except Refused as error:
                pull.deferred.refuse(error)
                return
        if not fetched.body:  # the records were read to filter them, and none matched
            self._answer_empty(pull, RETRY, NO_MATCH, fetched.next_offset)
            return
        rates.pulls_found.total += 1
        rates.handed_out(request.topic, request.consumer_group, fetched.messages, len(fetched.body))
        self.broker.client_table.pulled(
            request.consumer_group, request.topic, request.queue_id, fetched.next_offset
        )
        pull.deferred.answer(
            Answer(
                body=fetched.body,
                remark="FOUND",
                rendered=self._fields(request, fetched.next_offset),
            )
        )

    def _permitted(self, pull: _Pull, context: RequestContext, fetched: Fetched) -> Fetched:
        """The messages that the user may consume and the filter matches.

        A group's own retries are never skipped: its offset would move past messages that nothing
        else delivers to it. **Raises** RetryWithheld, or the refusal of the guard.
        """
        broker, request = self.broker, pull.request
        access = MessageAccess.of(broker, context, request.topic, SUB)
        until_ms = broker.monotonic_ms() + FILTERING_MS_MAX
        is_own_topic = is_retry_topic_of(request.topic, request.consumer_group)
        own = own_retries(broker.state, request.consumer_group, request.topic)
        parts: list[bytes] = []
        end, following = 0, pull.at
        for record in decode_records(fetched.body):
            start, end = end, end + record.size
            missing = access.missing(record) if access else None
            properties = props.decode(record.properties)
            if missing is None:
                if matches(pull.message_filter, properties):
                    parts.append(fetched.body[start:end])
            elif is_own_topic and matches(own, properties):
                if following == pull.at:
                    raise RetryWithheld(record, missing)
                break
            following = record.queue_offset + 1
            if broker.monotonic_ms() >= until_ms:
                break
        return Fetched(body=b"".join(parts), messages=len(parts), next_offset=following)

    def _run_outside(self, pull: _Pull, first: int, end: int) -> None:
        """Answer a pull whose offset no message has."""
        offset = pull.at
        if offset < first:
            status = "OFFSET_TOO_SMALL" if end else "NO_MESSAGE_IN_QUEUE"
            self._answer_empty(pull, MOVED, status, first)
        elif offset == end or not self.broker.leadership.leads:
            self._hold_or_answer_empty(pull)
        else:
            self.broker.ledger.read_barrier_nowait(lambda outcome: self._run_beyond(pull, outcome))

    def _run_beyond(self, pull: _Pull, outcome: object) -> None:
        """Continue a pull from beyond the end. `outcome` is None if this member was confirmed as
        the leader."""
        request = pull.request
        end = self.broker.queues.next_offset(request.topic, request.queue_id)
        if outcome is not None:
            self._hold_or_answer_empty(pull)
        elif pull.at > end:
            status = "OFFSET_OVERFLOW_BADLY" if end else "NO_MESSAGE_IN_QUEUE"
            self._answer_empty(pull, MOVED, status, end)
        else:
            self._run(pull)

    def _hold_or_answer_empty(self, pull: _Pull) -> None:
        broker = self.broker
        request, connection = pull.request, pull.held_for
        if connection is None or not broker.long_polls.has_room():
            if pull.at > request.queue_offset:
                self._answer_empty(pull, RETRY, NO_MATCH, pull.at)
                return
            status = "OFFSET_OVERFLOW_ONE" if request.queue_offset else "NO_MESSAGE_IN_QUEUE"
            self._answer_empty(pull, NOT_FOUND, status, request.queue_offset)
            return
        if connection.closed:  # `on_close` would call at once
            return
        if _DROPS_HELD_PULLS not in connection.attributes:
            connection.attributes[_DROPS_HELD_PULLS] = True
            connection.on_close(lambda: broker.long_polls.drop(connection.id))
        wait_ms = max(0, min(request.suspend_timeout_millis, HOLD_MS_MAX))
        held = HeldPull(
            topic=request.topic,
            queue_id=request.queue_id,
            deadline_ms=broker.monotonic_ms() + wait_ms,
            tag_codes=None,
            owner=connection.id,
            resume=lambda: self._rerun(pull, pull.at, connection),
            group=request.consumer_group,
        )
        message_filter = None if pull.checked_as else pull.message_filter
        if isinstance(message_filter, SqlFilter):
            looking = _FilteredScan(self, request, message_filter, pull.at)
            held.has_match = looking.scan
            held.resume = lambda: self._rerun(pull, looking.at, connection)
        else:
            held.tag_codes = message_filter
        broker.long_polls.hold(held)

    def scan(self, request: PullMessage, message_filter: SqlFilter, at: int) -> tuple[bool, int]:
        """Whether a held pull should run for what has arrived from `at` on, and where to scan from
        next time. True in doubt, as running the pull decides."""
        units = self.broker.queues.range(request.topic, request.queue_id, at, SCANNED_MAX)
        try:
            fetched = self._select(units, at, message_filter, 1, nowait=True)
        except (BlockingIOError, Refused):
            return True, at
        if fetched.messages or not units:
            return True, at
        end = self.broker.queues.next_offset(request.topic, request.queue_id)
        return fetched.next_offset < end, fetched.next_offset

    def _answer_empty(self, pull: _Pull, code: ResponseCode, status: str, following: int) -> None:
        self.broker.rates.pulls_missed.total += 1
        pull.deferred.answer(
            Answer(code=code, remark=status, rendered=self._fields(pull.request, following))
        )

    def _fields(self, request: PullMessage, following: int) -> bytes:
        first = self.broker.queues.min_offset(request.topic, request.queue_id)
        end = self.broker.queues.next_offset(request.topic, request.queue_id)
        return _FIELDS % (end, first, following)

    # --- admission -----------------------------------------------------------------------------

    def _admit(self, request: PullMessage) -> MessageFilter:
        """Check the request in RocketMQ's order. Returns its filter.

        **Raises** the refusal.
        """
        group = consuming_group(self.broker.state, request.consumer_group)
        if group is None:
            ensure_group(self.broker, request.consumer_group)
        check_readable(self.broker.state, request.topic, request.queue_id, verb="pulling")
        if request.topic.startswith(RETRY_PREFIX) and (
            own := own_retries(self.broker.state, request.consumer_group, request.topic)
        ):
            return own
        if request.sys_flag & CARRIES_SUBSCRIPTION:
            return filter_of(request.expression_type, request.subscription)
        return self._registered(request, group)

    def _registered(self, request: PullMessage, settings: GroupConfig | None) -> MessageFilter:
        """The filter from the group's heartbeats."""
        group = self.broker.client_table.subscriber(request.consumer_group)
        if group is None:
            raise SubscriptionMissing(request.consumer_group, request.topic)
        if (
            group.message_model is MessageModel.BROADCASTING
            and settings is not None
            and not settings.consume_broadcast_enable
        ):
            raise NotPermitted(f"the group {request.consumer_group} may not consume by broadcast")
        subscription = group.subscriptions.get(request.topic)
        if subscription is None:
            raise SubscriptionMissing(request.consumer_group, request.topic)
        if subscription.sub_version < request.sub_version:
            # Java's consumers raise the version at each rebalance, and sometimes announce it only
            # with the next heartbeat, 20 s later. RocketMQ refuses them until then. Clients filter
            # by tags themselves, so they may get all messages. They leave expressions to the
            # broker, so those have to be current.
            if not is_by_tag(subscription.expression_type):
                raise SubscriptionOutdated(request.consumer_group, request.topic)
            return None
        try:
            return filter_of(subscription.expression_type, subscription.sub_string)
        except ExpressionUnreadable as error:
            raise FilterMissing(request.consumer_group, request.topic, error.remark) from error


@define(eq=False)
class _FilteredScan:
    """How far a held pull has evaluated its expression on what arrived."""

    pulling: PullHandler
    request: PullMessage
    message_filter: SqlFilter
    at: int

    def scan(self) -> bool:
        found, self.at = self.pulling.scan(self.request, self.message_filter, self.at)
        return found
