"""Handles client heartbeats, notifies consumers of changes in their group, and lists consumers.

Each member can respond from its own client table, because it receives all heartbeats, either
directly from the consumers or from other members (see `sharing`). The leader also creates the
consumer groups named in a heartbeat, along with their retry topics, because clients look up those
topics immediately, and records their subscriptions.

A client with a duplicate id stays in the table, but each of its heartbeats gets an error response.
Clients log this error and continue.

Size limits are checked before any part of a heartbeat is recorded.
Every member keeps the data from a client's heartbeat in memory while the client is connected.
RocketMQ's clients validate lengths before sending (`Validators.java`), but its brokers do not.
Without these limits, a client that skips validation could exhaust the memory of all members.

Source: docs/internals/protocol/consuming.md; ClientManageProcessor.java.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

import structlog
from attrs import define, evolve

from dledger_py.access.forwarding import BORN_HOST, FORWARDED_BY
from dledger_py.actors import Chore
from dledger_py.broker.clients.active_consumers import sharing_ids
from dledger_py.broker.clients.client_table import (
    CLOSE_CALLBACK_KEY,
    ConnectedClient,
    HeartbeatChanges,
)
from dledger_py.broker.clients.group_creation import (
    commands_for_missing_groups,
    ensure_groups,
    exists_or_can_be_created,
)
from dledger_py.broker.clients.notifications import notify_consumers
from dledger_py.broker.clients.shared_table import ClientIdentity
from dledger_py.broker.clients.sharing import ClientSharing
from dledger_py.broker.clients.subscription_reports import forget_invalid, origin_of
from dledger_py.broker.consume.abandoned_locks import AbandonedLocks
from dledger_py.broker.consume.lost_pulls import PLACEHOLDER_CONSUMER_ID
from dledger_py.broker.consume_checks import filter_of, is_by_tag
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.relayed_connections import RelayedConnections
from dledger_py.broker.request_checks import client_host
from dledger_py.broker.state import names
from dledger_py.broker.state.names import DERIVED_TOPIC_LENGTH_MAX
from dledger_py.remoting.commands.clients import (
    POPS_ARE_ACTIVE_ID,
    CheckClientConfig,
    CheckClientRequestBody,
    ConsumerIds,
    GetConsumerIds,
)
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    HeartbeatReply,
    SubscriptionData,
    UnregisterClient,
    decode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.router import (
    Connection,
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    handles,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import unpack_host

log = structlog.get_logger()

LOGGED_IDS_MAX: Final = 10  # client ids logged per expression


BODY_BYTES_MAX: Final = 1024 * 1024
"""The maximum size of a heartbeat body. A subscription uses about 250 bytes, so this is enough for
4,000 topics. Decoding a body of this size takes 10 ms.
"""

CLIENT_ID_LENGTH_MAX: Final = 255  # RocketMQ's name limit. Java ids are about 40 characters.
GROUP_LENGTH_MAX: Final = 255  # for producer groups; `Validators.CHARACTER_MAX_LENGTH`
EXPRESSION_LENGTH_MAX: Final = 32_767  # No tag can exceed the property size limit.
SUBSCRIPTIONS_MAX: Final = 1_000  # topics per consumer group

QUOTED_CHARACTERS_MAX: Final = 32  # characters of an overlong name to quote in the error


@define(eq=False)
class HeartbeatHandler:
    """Handles heartbeats and related requests (codes 34, 35, 38 and 46).

    It also notifies consumers of changes in their group (code 40).
    """

    broker: BrokerContext
    pop_owners: PopOwners
    relayed: RelayedConnections
    sharing: ClientSharing
    abandoned_locks: Chore[AbandonedLocks]

    @handles(Heartbeat)
    def beat(
        self, request: Heartbeat, context: RequestContext
    ) -> Response[HeartbeatReply] | DeferredResponse[HeartbeatReply]:
        """Register the client with its groups and subscriptions.

        The leader responds only after the consumer groups have been created and their retry topics
        have been registered with the name servers. This is because clients request routes for those
        topics immediately. Behind a stable address, a follower waits for the leader to do so.

        As in RocketMQ, a consumer group is ignored if its name is invalid or if it cannot be
        created automatically. The consumer then gets an error when it pulls. A consumer group that
        needs an unsupported feature is also ignored, and the response gives the reason.

        **Raises** `Refused` if the heartbeat exceeds a size limit. Nothing is recorded in that
        case.
        """
        broker = self.broker
        if (size := len(context.frame.body)) > BODY_BYTES_MAX:
            raise Refused(f"the heartbeat is {size} bytes, but the limit is {BODY_BYTES_MAX}")
        full_heartbeat = decode_heartbeat(context.frame.body)
        data = self._without_rejected_groups(full_heartbeat)
        if error := heartbeat_error(data):
            raise Refused(error)
        connection = context.connection
        heartbeat_ms = broker.monotonic_ms()
        is_proxied = BORN_HOST in context.frame.fields
        client = ConnectedClient(
            client_id=data.client_id,
            connection=connection,
            language=context.language,
            version=context.version,
            heartbeat_ms=heartbeat_ms,
            owner=broker.owner_of(context),
            behind_proxy=unpack_host(client_host(context)) if is_proxied else None,
        )
        self._register_close_callback(connection)
        if data.consumer_data_set and not is_proxied:
            connection.probe_peer()  # A vanished consumer's queues would otherwise wait for it.
        user = broker.guard.producer_user(context)
        if data.producer_data_set:
            broker.guard.record_producer(connection, data.client_id, user)
        # A client may omit its subscriptions because another broker has allowed it to do so.
        if data.without_sub:
            is_complete = broker.client_table.refresh(data, client, heartbeat_ms)
            # Only full heartbeats can be shared with other members.
            is_complete = is_complete and not broker.config.stable_address
            return Response(HeartbeatReply(subscription_changed=not is_complete))
        changes = broker.client_table.beat(data, client, heartbeat_ms)
        if changes.changed:
            broker.new_subscriptions.remember(changes.changed, origin_of(broker, client, context))
        if not is_proxied:  # A proxy's connection also carries other consumers' requests.
            self._release_unsubscribed_polls(connection, data, changes)
            self.relayed.beat(connection)
            if not changes.limit_error:
                self.sharing.record_heartbeat(client, data, user)
        notify_consumers(self.broker, changes.changed)
        _log_problems(changes)
        for group in changes.changed:
            for subscription in group.subscriptions.values():
                broker.filter_warnings.check(
                    group.name,
                    subscription.topic,
                    subscription.expression_type,
                    subscription.sub_string,
                )
        response = Response(HeartbeatReply(subscription_changed=bool(changes.changed)))
        if remark := changes.limit_error or next(
            (conflict.remark for conflict in changes.id_conflicts), ""
        ):
            response.code, response.remark = ResponseCode.SYSTEM_ERROR, remark
        elif reason := next(
            filter(None, map(_unsupported_reason, full_heartbeat.consumer_data_set)), None
        ):
            response.code, response.remark = ResponseCode.REQUEST_CODE_NOT_SUPPORTED, reason
        is_new_to_leader = bool(changes.changed) and not is_proxied
        if not data.consumer_data_set or not (broker.leadership.leads or is_new_to_leader):
            return response
        deferred = context.deferred()
        if broker.leadership.leads:
            self._record(data.consumer_data_set, lambda: deferred.respond(response))
        else:
            self.sharing.when_recorded(data.consumer_data_set, lambda: deferred.respond(response))
        return deferred

    def _record(self, consumers: Sequence[ConsumerData], respond: Callable[[], None]) -> None:
        """Create the consumers' groups and subscriptions, and then call `respond`."""
        broker, group_names = self.broker, [consumer.group_name for consumer in consumers]
        create_commands = commands_for_missing_groups(broker, group_names)
        groups = map(broker.client_table.consumer_group, group_names)
        broker.new_subscriptions.add_connected(filter(None, groups))
        if not create_commands:  # Another consumer may have created the group a moment ago.
            broker.registrar.when_registered(respond)
            return
        *earlier_commands, last_command = create_commands
        for command in earlier_commands:
            broker.proposer.propose(command)
        # Send the normal response even if a proposal failed. The client is already in the table,
        # and it will send more heartbeats.
        broker.proposer.propose(last_command, lambda _reply: respond(), lambda _error: respond())

    @handles(UnregisterClient)
    def unregister(
        self, request: UnregisterClient, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Remove the client from the consumer group and producer group named in the request.

        If a consumer has popped through this follower or still has locks, the request is also
        forwarded, so that the leader releases them. Unlike a report, it cannot overtake the
        acknowledgements.
        """
        if request.only_ends_polls:
            return self._end_polls(request.consumer_group or "", context)
        if request.consumer_group:
            consumer = self.relayed.of(context)
            self._release_long_polls(consumer, request.consumer_group)
            self.pop_owners.left(consumer, request.consumer_group)
            if self.broker.leadership.leads:
                self.abandoned_locks.current.unregistered(request.consumer_group, request.client_id)
        if FORWARDED_BY in context.frame.fields:
            return Response()
        notify_consumers(
            self.broker,
            self.broker.client_table.unregister(
                request.client_id,
                request.consumer_group,
                request.producer_group,
                context.connection,
            ),
        )
        user = self.broker.guard.producer_user(context)
        for identity in (
            ClientIdentity(request.client_id, request.consumer_group or "", True),
            ClientIdentity(request.client_id, request.producer_group or "", False, user),
        ):
            self.sharing.unregistered(context.connection, identity)
        concerns_leader = request.consumer_group and (
            self.relayed.is_watched(context.connection)
            or self.broker.state.locks.owned_by(request.consumer_group, request.client_id)
        )
        if concerns_leader and not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        return Response()

    @handles(CheckClientConfig)
    def check(self, request: CheckClientConfig, context: RequestContext) -> Response[Any]:
        """Validate the filter expression of a subscription.

        As in RocketMQ, any tag expression is valid.
        """
        body = context.frame.body
        data = decode_body(CheckClientRequestBody, body).subscription_data if body else None
        if data is not None and not is_by_tag(data.expression_type):
            filter_of(data.expression_type, data.sub_string)
        return Response()

    @handles(GetConsumerIds)
    def consumer_ids(self, request: GetConsumerIds, context: RequestContext) -> Response[Any]:
        """Return a group's consumer ids. Clients use them to divide up the queues."""
        if self.broker.lost_pulls.is_omitted(context.connection, request.consumer_group):
            return Response(
                body=encode_body(ConsumerIds(consumer_id_list=(PLACEHOLDER_CONSUMER_ID,)))
            )
        group = self.broker.client_table.consumer_group(request.consumer_group)
        if group is None:
            raise Refused(f"no consumer for this group, {request.consumer_group}")
        asker = None
        if not group.consumer_subscriptions.are_alike:
            asker = group.sender_of(context.connection, context.frame.fields.get(BORN_HOST))
        # Clients keep their queues if the list is empty.
        client_ids = tuple(sharing_ids(self.broker.state, group, asker)) or (POPS_ARE_ACTIVE_ID,)
        return Response(body=encode_body(ConsumerIds(consumer_id_list=client_ids)))

    # --- called by other components ---------------------------------------------------------------

    def role_changed(self) -> None:
        """Record the groups and their subscriptions after this member has become the leader.

        The member could not do so when the heartbeats arrived, because it was a follower.
        """
        forget_invalid(self.broker)
        consumers = self.broker.client_table.consumer_groups()
        stopped = [group for group, _topic in self.broker.new_subscriptions.unrecorded]
        ensure_groups(self.broker, [*(group.name for group in consumers), *stopped])
        self._record_subscriptions()

    def expire(self) -> None:
        """Remove clients whose heartbeats have timed out."""
        notify_consumers(self.broker, self.broker.client_table.expire(self.broker.monotonic_ms()))
        self.pop_owners.expire_orphaned()
        self.relayed.check_links()
        self._record_subscriptions()  # A proposal may have failed.

    def _record_subscriptions(self) -> None:
        if self.broker.leadership.leads:
            forget_invalid(self.broker)
            self.broker.new_subscriptions.add_all_known(self.broker.client_table.consumer_groups())
            self.broker.tags_in_force.update_all()

    def _without_rejected_groups(self, heartbeat: HeartbeatData) -> HeartbeatData:
        accepted_consumers = tuple(
            data
            for data in heartbeat.consumer_data_set
            if names.group_name_error(data.group_name) is None
            and exists_or_can_be_created(self.broker, data.group_name)
            and _unsupported_reason(data) is None
        )
        return evolve(heartbeat, consumer_data_set=accepted_consumers)

    def _release_unsubscribed_polls(
        self, connection: Connection, data: HeartbeatData, changes: HeartbeatChanges
    ) -> None:
        changed_groups = {group.name for group in changes.changed}
        for consumer in data.consumer_data_set:
            if consumer.group_name in changed_groups:
                topics = {subscription.topic for subscription in consumer.subscription_data_set}
                self._release_long_polls(connection, consumer.group_name, topics)

    def _end_polls(
        self, group: str, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """End the polls of a consumer that is about to leave, including the forwarded ones."""
        self._release_long_polls(self.relayed.of(context), group)
        if self.relayed.is_watched(context.connection) and not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        return Response()

    def _release_long_polls(
        self, connection: Connection, group: str, kept_topics: Collection[str] = ()
    ) -> None:
        """Respond to the suspended pops, notifications and pulls of a consumer that has left."""
        broker = self.broker
        if group in broker.state.groups or broker.client_table.consumer_group(group) is not None:
            broker.held_pops.left(connection, group, kept_topics)
            broker.long_polls.resume_for_group(connection.id, group, kept_topics)

    def _register_close_callback(self, connection: Connection) -> None:
        if CLOSE_CALLBACK_KEY not in connection.attributes:
            connection.attributes[CLOSE_CALLBACK_KEY] = True
            connection.on_close(lambda: self._on_connection_closed(connection))

    def _on_connection_closed(self, connection: Connection) -> None:
        self.pop_owners.closed(connection)
        notify_consumers(self.broker, self.broker.client_table.connection_closed(connection))


def _unsupported_reason(consumer: ConsumerData) -> str | None:
    """Return an error message if the consumer needs an unsupported kind of filtering, or None."""
    if not any(subscription.class_filter_mode for subscription in consumer.subscription_data_set):
        return None
    reason = "filter classes are not supported; filter by tags or SQL92"
    return f"group {consumer.group_name[: names.GROUP_LENGTH_MAX]!r}: {reason}"


def _log_problems(changes: HeartbeatChanges) -> None:
    """Log the problems that an operator may need to fix."""
    for conflict in changes.id_conflicts:
        if conflict.is_new:
            log.warning(
                "client.id_taken",
                group=conflict.group,
                client_id=conflict.client.client_id,
                addresses=[conflict.client.address, conflict.other.address],
                advice="both clients receive every message; give each client a unique id",
            )
    for group in changes.mixed:
        log.warning(
            "group.message_models_differ",
            group=group.name,
            broadcasting=sorted(group.broadcasting_ids)[:LOGGED_IDS_MAX],
            advice="the group also has clustering consumers; give the broadcasting consumers a "
            "group of their own",
        )


def heartbeat_error(data: HeartbeatData) -> str | None:
    """Return an error message if any part of the heartbeat exceeds a limit, or None.

    Consumer group names are checked separately by `names.group_name_error`, and groups with invalid
    names are ignored.
    """
    if error := _length_error("client id", data.client_id, CLIENT_ID_LENGTH_MAX):
        return error
    for producer in data.producer_data_set:
        if error := _length_error("producer group", producer.group_name, GROUP_LENGTH_MAX):
            return error
    for consumer in data.consumer_data_set:
        subscriptions = consumer.subscription_data_set
        if len(subscriptions) > SUBSCRIPTIONS_MAX:
            return (
                f"group {consumer.group_name!r} subscribes to {len(subscriptions)} topics, but "
                f"the limit is {SUBSCRIPTIONS_MAX}"
            )
        for subscription in subscriptions:
            if error := _subscription_error(subscription):
                return f"group {consumer.group_name!r}: {error}"
    return None


def _subscription_error(subscription: SubscriptionData) -> str | None:
    topic = subscription.topic
    if error := _length_error("topic", topic, DERIVED_TOPIC_LENGTH_MAX):
        return error
    length = max(len(subscription.sub_string), sum(map(len, subscription.tags_set)))
    if length > EXPRESSION_LENGTH_MAX:
        return (
            f"the expression for topic {topic!r} has {length} characters, but the limit is "
            f"{EXPRESSION_LENGTH_MAX}"
        )
    return None


def _length_error(kind: str, name: str, length_max: int) -> str | None:
    if len(name) <= length_max:
        return None
    return (
        f"{kind} {name[:QUOTED_CHARACTERS_MAX]!r}... has {len(name)} characters, but the limit "
        f"is {length_max}"
    )
