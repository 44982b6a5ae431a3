"""The handler that subscribes clients to lite topics.

A client that is evicted by one broker group drops the lite topic in all of them, and it subscribes
only in the groups that are in the route. What a member knew before it last entered the routes may
therefore be outdated, and never causes the eviction of a client that renews.

See also: `state.commands.lite` contains the rules for quotas and exclusive subscriptions.

Source: docs/internals/protocol/lite-and-priority.md; LiteSubscriptionCtlProcessor.java.
"""

from collections import OrderedDict
from typing import Any, Final

from attrs import define, evolve, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import IllegalOperation, InvalidParameter, TooManySubscriptions
from dledger_py.broker.pop.lite_clients import CLIENT_ID_MAX, LiteClients
from dledger_py.broker.pop.lite_queues import check_lite_consumer
from dledger_py.broker.state.commands.lite import ChangeLiteSubscription
from dledger_py.broker.state.lite_subscriptions import CLIENT_SUBSCRIPTIONS_MAX
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    OffsetOption,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.commands.pop import NUMBER_MAX
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles

CHANGES_MAX: Final = 100
"""The maximum number of changes per request. Each needs a log entry, and proxies send only one."""

SEQUENCES_MAX: Final = 100_000
"""How many sequences are remembered. The one that has been inactive for longest is dropped."""


@define(eq=False)
class LiteSubscriptionHandler:
    """Handles changes to lite topic subscriptions (code 200071)."""

    broker: BrokerContext
    clients: LiteClients
    _ended: OrderedDict[int, int] = field(factory=OrderedDict, init=False)
    """By sequence id, the latest request that has succeeded on this leader or has a successor."""

    @handles(ChangeLiteSubscriptions)
    def change(
        self, request: ChangeLiteSubscriptions, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Validate all changes, and respond when they have been committed."""
        broker, body = self.broker, context.frame.body
        changes = decode_body(SubscriptionChanges, body).subscription_set if body else ()
        if not 0 < len(changes) <= CHANGES_MAX:
            raise IllegalOperation(
                f"expected 1 to {CHANGES_MAX} subscription changes, got {len(changes)}"
            )
        if sum(len(change.lite_topic_set) for change in changes) > CLIENT_SUBSCRIPTIONS_MAX:
            raise TooManySubscriptions(
                f"a request may name at most {CLIENT_SUBSCRIPTIONS_MAX} lite topics"
            )
        for change in changes:
            self.clients.record_connection(change.group, change.client_id, context)
            self._claim(change)  # The member that has the connection repeats the notifications.
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        sequence_id, number = request.sequence_id, request.sequence_number or 0
        if sequence_id is not None and number <= self._ended.get(sequence_id, -1):
            return Response()  # Executing it now could undo a later change of any client.
        commands = [command for change in changes if (command := self._command(change))]
        if sequence_id is None or len(commands) != 1:
            return broker.proposer.propose_and_respond(commands, context)
        self._record_end(sequence_id, number - 1)
        deferred = context.deferred()

        def respond(_reply: object) -> None:
            self._record_end(sequence_id, number)
            deferred.respond(Response())

        broker.proposer.propose(commands[0], respond, deferred.refuse)
        return deferred

    def _record_end(self, sequence_id: int, number: int) -> None:
        self._ended[sequence_id] = max(number, self._ended.pop(sequence_id, number))
        if len(self._ended) > SEQUENCES_MAX:
            self._ended.popitem(last=False)

    def _claim(self, change: SubscriptionChange) -> set[str]:
        """Record a renewal, and return its lite topics that other clients have taken over."""
        if not self._is_exclusive_renewal(change):
            return set()
        client, since_ms = (change.group, change.client_id), self.broker.registrar.routed_since_ms
        return self.clients.evictions.claim(client, change.lite_topic_set, since_ms)

    def _disputed(self, change: SubscriptionChange, current: frozenset[str]) -> set[str]:
        """Return a renewal's new lite topics whose holders may have lost them elsewhere.

        The renewal neither gets these nor is evicted, until the holder has renewed too.
        """
        if not self._is_exclusive_renewal(change):
            return set()
        table = self.broker.state.lite_subscriptions
        since_ms = self.broker.registrar.routed_since_ms
        return {
            name
            for name in set(change.lite_topic_set) - current
            for holder in table.subscribers(change.topic, name)
            if holder[0] == change.group and table.by_client[holder].renewed_ms < since_ms
        }

    def _is_exclusive_renewal(self, change: SubscriptionChange) -> bool:
        is_exclusive = self.broker.state.groups.options(change.group).is_exclusive
        return is_exclusive and change.action is SubscriptionAction.COMPLETE_ADD

    def _command(self, change: SubscriptionChange) -> ChangeLiteSubscription | None:
        """Return the command for a change, or None if there is nothing to store.

        **Raises** `Refused` if the change is invalid.
        """
        state, action = self.broker.state, change.action
        command = ChangeLiteSubscription(
            stamped_ms=self.broker.now_ms(),
            group=change.group,
            client_id=change.client_id,
            parent="",
            action=action.value,
            names=(),
        )
        if action is SubscriptionAction.COMPLETE_REMOVE:
            # The subscription may still be in flight, so it need not be in the state yet.
            is_lite_group = bool(state.groups.options(change.group).lite_parent)
            return command if is_lite_group and len(change.client_id) <= CLIENT_ID_MAX else None
        check_lite_consumer(self.broker.state, change.group, change.client_id, change.topic)
        if state.groups.options(change.group).is_wildcard:
            if action is SubscriptionAction.PARTIAL_ADD:
                raise IllegalOperation(
                    f"consumer group {change.group!r} receives all lite topics, so its clients "
                    "cannot subscribe to individual ones"
                )
            return None
        client = (change.group, change.client_id)
        current = state.lite_subscriptions.names(client, change.topic)
        lost = self._claim(change) - current
        names = frozenset(change.lite_topic_set) - lost - self._disputed(change, current)
        # An unchanged set in the log shows all members that the client knows of its evictions.
        confirms = not lost and self.clients.evictions.is_unconfirmed(client)
        if action is SubscriptionAction.COMPLETE_ADD and names == current and not confirms:
            # Renew the subscription without writing all of its names to the log again.
            return evolve(command, parent=change.topic, action=SubscriptionAction.PARTIAL_ADD.value)
        for name in names - current:
            if error := lite_name_error(name):
                raise InvalidParameter(error)
        option = change.offset_option or OffsetOption()
        if not 0 <= option.value <= NUMBER_MAX:
            raise InvalidParameter(f"invalid offset option {option.value} (expected 0 or more)")
        return evolve(
            command,
            parent=change.topic,
            names=tuple(sorted(names)),
            offset_type=option.type.value,
            offset_value=option.value,
        )
