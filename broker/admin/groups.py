"""Handles requests that create, update, show and delete consumer groups.

Source: docs/internals/protocol/admin.md; AdminBrokerProcessor.java.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from attrs import define, evolve

from dledger_py.access.permissions import CREATE_GROUP, GET, SUB, UPDATE_GROUP, on_group, on_topic
from dledger_py.broker.admin.dry_run import dry_run_groups, errors_prefixed_with
from dledger_py.broker.admin.edits import find_edit
from dledger_py.broker.admin.quota_changes import authorise, propose_authorised
from dledger_py.broker.admin.versions import if_unchanged, put_if_unchanged
from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.clients.group_creation import recreate_group
from dledger_py.broker.consume import retry_topics as retry_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter
from dledger_py.broker.request_checks import known_group
from dledger_py.broker.state import names
from dledger_py.broker.state.attributes import (
    Attributes,
    Change,
    InvalidAttributes,
    apply_changes,
)
from dledger_py.broker.state.change_times import GROUP
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands import topics_and_groups as commands
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.group_attributes import GROUP_ATTRIBUTES, group_options
from dledger_py.broker.state.groups import Groups
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.broker.state.positions import history_end_for_new_group
from dledger_py.broker.wire_records import (
    UNPAGED_GROUPS_MAX,
    group_from_wire,
    group_on_wire,
    group_table_on_wire,
    page_of,
)
from dledger_py.remoting.commands.groups import (
    CreateGroup,
    CreateGroups,
    DeleteGroup,
    GetAllGroups,
    GetGroup,
    GroupConfig,
    GroupConfigs,
    GroupTableReply,
)
from dledger_py.remoting.commands.heartbeats import ConsumeFromWhere
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.retry_policies import InvalidPolicy, checked_policy
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles

GROUPS_PER_REQUEST_MAX: Final = 1_000  # Groups per request. Each group needs one log entry.


@define(eq=False)
class GroupHandler:
    """Handles consumer group requests (codes 200, 201, 207, 225 and 352)."""

    broker: BrokerContext

    @handles(CreateGroup)
    def create(
        self, request: CreateGroup, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Create a consumer group, or update it if it exists."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        version, base = request.ledger_version, request.ledger_base
        put = self._put_command(decode_body(GroupConfig, context.frame.body), base, context)
        puts = put_if_unchanged(broker.state, (GROUP, put.config.name), version, put, base)
        return propose_authorised(broker, puts, context)

    @handles(CreateGroups)
    def create_all(
        self, request: CreateGroups, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Create or update several consumer groups.

        The request is not atomic: if one group is rejected, the others may still have been created.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        body = decode_body(GroupConfigs, context.frame.body)
        configs = body.check_only or body.group_config_list
        if len(configs) > GROUPS_PER_REQUEST_MAX:
            raise InvalidParameter(
                f"the request has {len(configs)} groups, but the limit is {GROUPS_PER_REQUEST_MAX}"
            )
        puts, bases = [], body.ledger_bases or {}
        for config in configs:
            with errors_prefixed_with("group", config.group_name):
                puts.append(self._put_command(config, bases.get(config.group_name), context))
        if body.check_only:
            authorise(broker, puts, context)
            dry_run_groups(broker.state, puts, body.created_before or 0)
            return Response()
        changes: list[Command] = []
        for put in puts:
            name = put.config.name
            changes += put_if_unchanged(broker.state, (GROUP, name), None, put, bases.get(name))
        return propose_authorised(broker, changes, context)

    def _put_command(
        self, wire_config: GroupConfig, base: str | None, context: RequestContext
    ) -> commands.PutGroup:
        """Validate and authorise a group's settings, and return the command that stores them.

        **Raises** InvalidParameter or Refused if the settings are invalid.
        """
        config = group_from_wire(wire_config)
        existing = self.broker.state.groups.get(config.name)
        actions = CREATE_GROUP if existing is None else UPDATE_GROUP
        self.broker.guard.require(context, on_group(config.name, actions))
        current = None if existing is None else group_on_wire(existing)
        if edit := find_edit(self.broker.state, (GROUP, config.name), base, current):
            changes = edit.attribute_changes(_attribute_changes(config.attributes, edit.base))
            config = group_from_wire(edit.settings(wire_config))
        else:
            changes = _attribute_changes(config.attributes, current)
        policy = group_on_wire(config).group_retry_policy
        try:
            # A stored policy with a long delay must not prevent a change of another setting.
            if current is None or policy != current.group_retry_policy:
                checked_policy(policy)
        except InvalidPolicy as error:
            raise InvalidParameter(str(error)) from error
        attributes = self._updated_attributes(existing.attributes if existing else (), changes)
        parent = group_options(attributes).lite_parent
        if parent and (existing is None or parent != existing.options.lite_parent):
            # A lite group's lag reveals how many messages its parent has.
            self.broker.guard.require(context, on_topic(parent, SUB + GET))
        return commands.PutGroup(
            stamped_ms=self.broker.now_ms(), config=evolve(config, attributes=attributes)
        )

    def _updated_attributes(self, current: Attributes, changes: Sequence[Change]) -> Attributes:
        """Apply the requested changes to a group's attributes. Other attributes are kept.

        **Raises** Refused if a change is invalid.
        """
        try:
            return apply_changes(current, changes, GROUP_ATTRIBUTES)
        except InvalidAttributes as error:
            raise Refused(str(error)) from error  # RocketMQ also uses SYSTEM_ERROR.

    @handles(DeleteGroup)
    def delete(
        self, request: DeleteGroup, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Delete a consumer group, if it exists.

        With `cleanOffset`, the group's offsets and retry topics are also deleted, and running
        consumers restart from the beginning. The group's dead letters are kept.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if names.is_system_group(request.group_name):
            raise InvalidParameter(
                f"group '{request.group_name}' is a system group and cannot be deleted"
            )
        now_ms, name, clean_offsets = broker.now_ms(), request.group_name, request.clean_offset
        deletion = commands.DeleteGroup(stamped_ms=now_ms, name=name, clean_offsets=clean_offsets)
        retry_topic_names = retry_topics.of_group(broker.state, name) if clean_offsets else ()
        retry_topic_deletions = (
            commands.DeleteTopic(stamped_ms=now_ms, name=topic) for topic in retry_topic_names
        )
        deletions = if_unchanged(
            broker.state, (GROUP, name), request.ledger_version, [*retry_topic_deletions, deletion]
        )
        online_group = broker.client_table.consumer_group(name)
        resets = (
            [*reset_commands_for_deleted_group(broker.state, online_group, now_ms)]
            if online_group and clean_offsets
            else []
        )
        response = propose_authorised(broker, deletions, context)
        if resets:
            recreate_group(broker, name)
        # The state machine rejects these resets if automatic group creation is disabled.
        for reset in resets:
            broker.proposer.propose(reset)
        return response

    @handles(GetGroup)
    def get(self, request: GetGroup, context: RequestContext) -> Response[None]:
        """Return the settings of one consumer group."""
        group = known_group(self.broker.state, request.group)
        return Response(body=encode_body(group_on_wire(group)))

    @handles(GetAllGroups)
    def get_all(self, request: GetAllGroups, context: RequestContext) -> Response[GroupTableReply]:
        """Return the settings of all consumer groups, or one page if there are very many."""
        groups, total = self.broker.state.groups, None
        if request.group_seq is not None and (
            request.group_seq or len(groups) > UNPAGED_GROUPS_MAX
        ):
            total = len(groups)
            groups = Groups(groups.data_version, page_of(groups, request.group_seq))
        table = group_table_on_wire(groups, self.broker.ledger.view.term)
        return Response(GroupTableReply(total_group_num=total), body=encode_body(table))


def _attribute_changes(requested: Attributes, read: GroupConfig | None) -> tuple[Change, ...]:
    """Convert a request's attributes to changes of the settings that the tool has `read`.

    A key starts with `+` to set the attribute, or with `-` to remove it. A key without a sign also
    sets the attribute, unless the tool merely sends it back.
    """
    return tuple(
        (key[1:], None) if key.startswith("-") else (key.removeprefix("+"), value)
        for key, value in requested
        if read is None or read.attributes.get(key) != value
    )


def reset_commands_for_deleted_group(
    state: ReplicatedState, group: ConsumerGroup, now_ms: int
) -> Iterator[ResetOffsets]:
    """Yield the commands that reset the running consumers of a deleted group, one per topic.

    Without a reset, these consumers would continue from their in-memory offsets. Their next
    heartbeat would re-create the group anyway, so each queue is reset to the starting offset for a
    new group.

    The caller must propose these commands after the group's deletion.
    """
    if not group.consumer_subscriptions.clustering():  # The others keep their own offsets.
        return
    from_first = group.consume_from_where is ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET
    for topic in state.subscribed_topics(group.name):
        config = state.topics.get(topic)
        if config is None or is_retry_topic(topic):
            continue
        queue_ids = {*state.offsets.of_topic(group.name, topic), *state.queues.queue_ids(topic)}
        queues = tuple(
            (queue_id, _start_offset(state, topic, queue_id, from_first=from_first))
            for queue_id in sorted(queue_ids)
            if queue_id < config.queues
        )
        yield ResetOffsets(stamped_ms=now_ms, group=group.name, topic=topic, queues=queues)


def _start_offset(state: ReplicatedState, topic: str, queue_id: int, *, from_first: bool) -> int:
    end = None if from_first else history_end_for_new_group(state, topic, queue_id)
    return state.first_readable_offset(topic, queue_id) if end is None else end
