"""Takes heartbeats of clients, tells consumers of changes in their group, and lists its members.

Consumers send heartbeats to every member, or the members share them (`sharing`), so each member
answers from its own table. The leader also
creates the groups that they consume in, with their retry topics: clients look for those at once.

A client with the id of another client is kept in the table, and gets an error for each of its
heartbeats: clients write that to their logs and go on.

Source: docs/development/protocol/consuming.md; ClientManageProcessor.java.
"""

from collections.abc import Collection
from typing import Any, Final

import structlog
from attrs import define, evolve

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.clients.client_table import WATCHED, ConnectedClient, HeartbeatChanges
from dledger_py.broker.clients.group_creation import ensure_groups, may_exist, missing_groups
from dledger_py.broker.clients.notifications import notify_consumers
from dledger_py.broker.clients.shared_table import ClientIdentity
from dledger_py.broker.clients.sharing import ClientSharing
from dledger_py.broker.consume.lost_pulls import OTHER_CONSUMER
from dledger_py.broker.consume_checks import filter_of, is_by_tag
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.heartbeats.limits import body_size_error, heartbeat_error
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.request_checks import client_host
from dledger_py.broker.state import names
from dledger_py.remoting.commands.clients import (
    CheckClientConfig,
    CheckClientRequestBody,
    ConsumerIds,
    GetConsumerIds,
    Heartbeat,
    HeartbeatReply,
    UnregisterClient,
)
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    HeartbeatData,
    MessageModel,
    decode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.router import (
    Answer,
    Connection,
    DeferredResponse,
    Refused,
    RequestContext,
    handles,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import unpack_host

log = structlog.get_logger()

SHOWN_MAX: Final = 10  # client ids per expression in a line of the log


@define(eq=False)
class HeartbeatHandler:
    """Codes 34, 35, 38 and 46; sends 40 to the clients."""

    broker: BrokerContext
    pop_owners: PopOwners
    sharing: ClientSharing

    @handles(Heartbeat)
    def beat(
        self, request: Heartbeat, context: RequestContext
    ) -> Answer[HeartbeatReply] | DeferredResponse[HeartbeatReply]:
        """Record the client, with its groups and subscriptions.

        A leader answers once the groups exist, with their retry topics, and the name servers know
        them: clients ask for those at once. Groups with illegal names are left out, and so are
        those that only an operator may create, as by RocketMQ; the error comes when the consumer
        pulls. Groups that need an unsupported feature are left out, and the response says why.

        Raises: Refused, if anything is too long; then nothing is recorded.
        """
        broker = self.broker
        if error := body_size_error(len(context.frame.body)):
            raise Refused(error)
        sent = decode_heartbeat(context.frame.body)
        data = self._admitted(sent)
        if error := heartbeat_error(data):
            raise Refused(error)
        connection = context.connection
        beat_ms = broker.monotonic_ms()
        is_proxied = BORN_HOST in context.frame.fields
        client = ConnectedClient(
            client_id=data.client_id,
            connection=connection,
            language=context.language,
            version=context.version,
            beat_ms=beat_ms,
            behind_proxy=unpack_host(client_host(context)) if is_proxied else None,
        )
        self._watch(connection)
        user = broker.guard.producer_user(context)
        if data.producer_data_set:
            broker.guard.note_producer(connection, data.client_id, user)
        if data.without_sub:  # this broker does not offer it, but a client may know it from another
            complete = broker.client_table.refresh(data, client, beat_ms)
            complete = complete and not broker.config.stable_address  # only full ones are shared
            return Answer(HeartbeatReply(subscription_changed=not complete))
        heard = broker.client_table.beat(data, client, beat_ms)
        if not is_proxied:  # a proxy's connection also carries the requests of other consumers
            self._end_unsubscribed(connection, data, heard)
            if not heard.left_out:
                self.sharing.heard(client, data, user)
        notify_consumers(self.broker, heard.changed)
        _log(heard)
        for group in heard.changed:
            for item in group.subscriptions.values():
                broker.filter_warnings.check(
                    group.name, item.topic, item.expression_type, item.sub_string
                )
        answer = Answer(HeartbeatReply(subscription_changed=bool(heard.changed)))
        if remark := heard.left_out or next((each.remark for each in heard.taken), ""):
            answer.code, answer.remark = ResponseCode.SYSTEM_ERROR, remark
        elif unsupported := next(filter(None, map(_unsupported, sent.consumer_data_set)), None):
            answer.code, answer.remark = ResponseCode.REQUEST_CODE_NOT_SUPPORTED, unsupported
        missing = missing_groups(
            broker, (consumer.group_name for consumer in data.consumer_data_set)
        )
        if not missing and not (data.consumer_data_set and broker.leadership.leads):
            return answer
        deferred = context.deferred()
        if not missing:  # another consumer may have created the group just before
            broker.registrar.once_known(lambda: deferred.answer(answer))
            return deferred
        *before, last = missing
        for command in before:
            broker.proposer.propose(command)
        # Even if a proposal failed: the client is in the table, and sends further heartbeats.

        def respond(_outcome: object) -> None:
            deferred.answer(answer)

        broker.proposer.propose(last, respond, respond)
        return deferred

    @handles(UnregisterClient)
    def unregister(self, request: UnregisterClient, context: RequestContext) -> Answer[Any]:
        """Remove the client from these groups."""
        if request.consumer_group:
            self._end_waits(context.connection, request.consumer_group)
            self.pop_owners.left(context.connection, request.consumer_group)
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
        return Answer()

    @handles(CheckClientConfig)
    def check(self, request: CheckClientConfig, context: RequestContext) -> Answer[Any]:
        """Check the filter expression of a subscription. As in RocketMQ, every tag expression is
        correct."""
        body = context.frame.body
        data = decode_body(CheckClientRequestBody, body).subscription_data if body else None
        if data is not None and not is_by_tag(data.expression_type):
            filter_of(data.expression_type, data.sub_string)
        return Answer()

    @handles(GetConsumerIds)
    def consumer_ids(self, request: GetConsumerIds, context: RequestContext) -> Answer[Any]:
        """The ids of the consumers of the group; clients share its queues out by this list."""
        if self.broker.lost_pulls.is_left_out(context.connection, request.consumer_group):
            return Answer(body=encode_body(ConsumerIds(consumer_id_list=(OTHER_CONSUMER,))))
        group = self.broker.client_table.consumer_group(request.consumer_group)
        if group is None:
            raise Refused(f"no consumer for this group, {request.consumer_group}")
        return Answer(body=encode_body(ConsumerIds(consumer_id_list=tuple(sorted(group.clients)))))

    # --- called by other parts -------------------------------------------------------------------

    def role_changed(self) -> None:
        """A new leader creates the groups of the heartbeats that came while it followed."""
        consumers = self.broker.client_table.consumer_groups()
        ensure_groups(self.broker, (group.name for group in consumers))

    def expire(self) -> None:
        """Remove clients that have been silent for too long."""
        notify_consumers(self.broker, self.broker.client_table.expire(self.broker.monotonic_ms()))
        self.pop_owners.look()

    def _admitted(self, heartbeat: HeartbeatData) -> HeartbeatData:
        consumers = heartbeat.consumer_data_set
        kept = tuple(
            data
            for data in consumers
            if names.group_name_error(data.group_name) is None
            and may_exist(self.broker, data.group_name)
            and _unsupported(data) is None
        )
        if len(kept) == len(consumers):
            return heartbeat
        return evolve(heartbeat, consumer_data_set=kept)

    def _end_unsubscribed(
        self, connection: Connection, data: HeartbeatData, heard: HeartbeatChanges
    ) -> None:
        changed = {group.name for group in heard.changed}
        for consumer in data.consumer_data_set:
            if consumer.group_name in changed:
                topics = {subscription.topic for subscription in consumer.subscription_data_set}
                self._end_waits(connection, consumer.group_name, topics)

    def _end_waits(
        self, connection: Connection, group: str, kept_topics: Collection[str] = ()
    ) -> None:
        """Respond to the waiting pops, notifications and pulls of a consumer that has left."""
        broker = self.broker
        if group in broker.state.groups or broker.client_table.consumer_group(group) is not None:
            broker.held_pops.left(connection, group, kept_topics)
            broker.long_polls.end_of_group(connection.id, group, kept_topics)

    def _watch(self, connection: Connection) -> None:
        if WATCHED not in connection.attributes:
            connection.attributes[WATCHED] = True
            connection.on_close(lambda: self._closed(connection))

    def _closed(self, connection: Connection) -> None:
        self.pop_owners.closed(connection)
        notify_consumers(self.broker, self.broker.client_table.connection_closed(connection))


def _unsupported(consumer: ConsumerData) -> str | None:
    """The error for a consumer whose selection of messages the broker cannot apply, or None."""
    if consumer.message_model is MessageModel.LITE_SELECTIVE:
        reason = "lite topics are not supported; use CLUSTERING or BROADCASTING"
    elif any(subscription.class_filter_mode for subscription in consumer.subscription_data_set):
        reason = "filter classes are not supported; filter by tags or SQL92"
    else:
        return None
    return f"group {consumer.group_name[: names.GROUP_LENGTH_MAX]!r}: {reason}"


def _log(heard: HeartbeatChanges) -> None:
    """Log what an operator may have to correct."""
    for taken in heard.taken:
        if taken.is_new:
            log.warning(
                "client.id_taken",
                group=taken.group,
                client_id=taken.client.client_id,
                addresses=[taken.client.address, taken.other.address],
                advice="both get every message: give each client an id of its own",
            )
    for disagreement in heard.disagreements:
        log.warning(
            "group.subscriptions_differ",
            group=disagreement.group,
            topic=disagreement.topic,
            subscriptions={
                expression or "(not subscribed)": [*ids[:SHOWN_MAX]]
                for expression, ids in disagreement.expressions.items()
            },
            advice="the group loses messages: let all its consumers subscribe alike",
        )
