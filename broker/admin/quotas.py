"""Handles the requests that set and list quotas."""

from collections.abc import Sequence
from typing import Any

from attrs import define, evolve

from dledger_py.access.users import check_name
from dledger_py.broker.admin.quota_changes import propose_authorised
from dledger_py.broker.admin.versions import put_if_unchanged
from dledger_py.broker.admin.whole_group import combine_responses
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.request_checks import known_group, known_topic
from dledger_py.broker.state import names
from dledger_py.broker.state.attributes import Attributes, Change, apply_changes
from dledger_py.broker.state.change_times import GROUP, TOPIC
from dledger_py.broker.state.commands.topics_and_groups import PutGroup, PutTopic
from dledger_py.broker.state.commands.users import PutUserQuota
from dledger_py.broker.state.group_attributes import GROUP_ATTRIBUTES
from dledger_py.remoting.commands.attribute_names import (
    QUOTA_BYTES_ATTRIBUTE,
    QUOTA_MESSAGES_ATTRIBUTE,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.quotas import (
    DIRECTIONS,
    GetQuotas,
    QuotaList,
    QuotaStatus,
    SetQuota,
)
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles


@define(eq=False)
class QuotaHandler:
    """Handles quota requests (codes 59016 and 59017)."""

    broker: BrokerContext

    @handles(SetQuota)
    def set_quota(
        self, request: SetQuota, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Replace the quota of an existing topic, consumer group or user."""
        broker = self.broker
        _validate(request)
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if request.kind == "user":
            return propose_authorised(broker, [self._user_command(request, context)], context)
        put: PutTopic | PutGroup
        if request.kind == "topic":
            subject, put = (TOPIC, request.name), self._topic_command(request)
        else:
            subject, put = (GROUP, request.name), self._group_command(request)
        puts = put_if_unchanged(broker.state, subject, request.ledger_version, put, base=None)
        return propose_authorised(broker, puts, context)

    @handles(GetQuotas)
    async def get_quotas(self, request: GetQuotas, context: RequestContext) -> Response[None]:
        """Return the leader's quotas, with the throttled requests of all reachable members."""
        return await combine_responses(_add_counts, self.broker, context, self._local_quotas)

    async def _local_quotas(self) -> Response[None]:
        budgets, now_ms = self.broker.quotas.budgets, self.broker.monotonic_ms()
        rows = []
        for key, quota in budgets.quotas():
            budget = budgets.get(key)
            rows.append(
                QuotaStatus(
                    kind=key.kind,
                    name=key.name,
                    direction=key.direction,
                    broker_name=self.broker.config.broker_name,
                    messages_per_second=quota.messages_per_second or None,
                    bytes_per_second=quota.bytes_per_second or None,
                    throttled_requests=budget.throttled_requests if budget else 0,
                    is_throttled=budget is not None and budget.was_throttled_recently(now_ms),
                )
            )
        return Response(body=encode_body(QuotaList(quotas=tuple(rows))))

    def _topic_command(self, request: SetQuota) -> PutTopic:
        topic = known_topic(self.broker.state, request.name)
        if names.is_retry_topic(topic.name) or self.broker.config.is_system_topic(topic.name):
            raise InvalidParameter(
                f"topic {topic.name!r} cannot have a quota, because it is a system or retry topic"
            )
        return PutTopic(
            stamped_ms=self.broker.now_ms(),
            name=topic.name,
            read_queues=topic.read_queues,
            write_queues=topic.write_queues,
            perm=topic.perm,
            filter_type=topic.filter_type,
            sys_flag=topic.sys_flag,
            order=topic.order,
            attribute_changes=_changes(topic.attributes, request),
        )

    def _group_command(self, request: SetQuota) -> PutGroup:
        group = known_group(self.broker.state, request.name)
        changes = _changes(group.attributes, request)
        attributes = apply_changes(group.attributes, changes, GROUP_ATTRIBUTES)
        config = evolve(group, attributes=attributes)
        return PutGroup(stamped_ms=self.broker.now_ms(), config=config)

    def _user_command(self, request: SetQuota, context: RequestContext) -> PutUserQuota:
        caller = self.broker.guard.caller(context)
        try:
            check_name(request.name)
        except ValueError as error:
            raise InvalidParameter(str(error)) from error
        return PutUserQuota(
            stamped_ms=self.broker.now_ms(),
            name=request.name,
            by_super=caller.is_super,
            direction=request.direction,
            messages_per_second=request.messages_per_second or 0,
            bytes_per_second=request.bytes_per_second or 0,
        )


def _validate(request: SetQuota) -> None:
    directions = DIRECTIONS.get(request.kind)
    if directions is None:
        raise InvalidParameter(
            f"invalid kind of quota {request.kind!r:.40} (expected topic, group or user)"
        )
    if request.direction not in directions:
        raise InvalidParameter(
            f"invalid direction {request.direction!r:.40} for a {request.kind}'s quota "
            f"(expected {' or '.join(directions)})"
        )
    for rate in (request.messages_per_second, request.bytes_per_second):
        if rate is not None and rate < 1:
            raise InvalidParameter(f"invalid rate {rate} (expected 1 or more)")


def _changes(current: Attributes, request: SetQuota) -> tuple[Change, ...]:
    rates = {
        QUOTA_MESSAGES_ATTRIBUTE: request.messages_per_second,
        QUOTA_BYTES_ATTRIBUTE: request.bytes_per_second,
    }
    return tuple(
        (key, None if rate is None else str(rate))
        for key, rate in rates.items()
        if rate is not None or key in dict(current)
    )


def _add_counts(bodies: Sequence[bytes]) -> bytes:
    """Add the other members' counts to the first list, which is the leader's if there is one."""
    first, *others = (decode_body(QuotaList, body, dialect_bytes_max=len(body)) for body in bodies)
    rows = {(row.kind, row.name, row.direction): row for row in first.quotas}
    for other in others:
        for row in other.quotas:
            key = (row.kind, row.name, row.direction)
            if row.throttled_requests and (total := rows.get(key)):
                rows[key] = evolve(
                    total,
                    throttled_requests=total.throttled_requests + row.throttled_requests,
                    is_throttled=total.is_throttled or row.is_throttled,
                )
    return encode_body(QuotaList(quotas=tuple(rows.values())))
