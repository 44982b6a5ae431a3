"""Handles SyncLiteSubscription, and removes the subscriptions of clients that shut down.

Invariant: the proxy keeps no subscriptions. The brokers replicate them, so a client can continue on
any proxy and any leader without subscribing again.

Source: RocketMQ's ClientActivity.java, LiteSubscriptionService.java.
"""

import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define

from dledger_py.access.permissions import SUB
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.lite_groups import check_parent, lite_parent
from dledger_py.proxy.names import check_lite_topic
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK, ProxyError
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    OffsetOption,
    OffsetType,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)

NAMES_MAX: Final = 100_000  # per request; a broker group cannot hold more subscriptions than this
REMOVAL_TIMEOUT_S: Final = 2.0  # Clients wait 3 s for the response to their termination request.


@define(eq=False)
class LiteSubscriptionHandler:
    """Forwards changes to lite subscriptions to every broker group that has the parent topic."""

    proxy: ProxyContext

    async def sync(
        self, caller: Caller, request: rpc.SyncLiteSubscriptionRequest
    ) -> rpc.SyncLiteSubscriptionResponse:
        """Apply a change, and respond once every broker group has committed it.

        **Raises** ProxyError if the request is invalid or a broker group fails. In the latter case,
        the other groups keep the change until the client next sends its complete set.
        """
        change = _to_change(caller, request)
        metadata = self.proxy.metadata
        if lite_parent(await metadata.group(change.group)) != change.topic:
            check_parent(await metadata.current_group(change.group), change.topic)
        await self._send_to_all(caller, change)
        return rpc.SyncLiteSubscriptionResponse(status=OK)

    async def remove_all(self, caller: Caller, group: str) -> None:
        """Remove all of a client's subscriptions if `group` is a lite group.

        Failures are ignored, because the brokers drop subscriptions that are not refreshed.
        """
        with trio.move_on_after(REMOVAL_TIMEOUT_S), suppress(ProxyError):
            if parent := lite_parent(await self.proxy.metadata.group(group)):
                change = SubscriptionChange(
                    action=SubscriptionAction.COMPLETE_REMOVE,
                    client_id=caller.client_id,
                    group=group,
                    topic=parent,
                )
                await self._send_to_all(caller, change)

    async def _send_to_all(self, caller: Caller, change: SubscriptionChange) -> None:
        """Send the change to the broker groups concurrently, so that one cannot delay another."""
        brokers = (await self.proxy.metadata.topic(change.topic)).readable_queues()
        body = encode_body(SubscriptionChanges(subscription_set=(change,)))
        # A client's calls may overlap, so each has its own sequence, which covers our retries.
        request = ChangeLiteSubscriptions(sequence_id=secrets.randbits(63), sequence_number=1)
        errors: list[ProxyError] = []

        async def send(broker: str) -> None:
            try:
                await self.proxy.brokers.call(caller, broker, request, body)
            except ProxyError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for broker in brokers:
                nursery.start_soon(send, broker)
        if errors:
            raise errors[0]


def _to_change(caller: Caller, request: rpc.SyncLiteSubscriptionRequest) -> SubscriptionChange:
    """Validate a request and the caller's permissions, and convert the request."""
    topic, group = caller.topic(request.topic, SUB), caller.group(request.group)
    if request.action not in pb.LiteSubscriptionAction.values():
        raise ProxyError(pb.BAD_REQUEST, f"unknown lite subscription action {request.action}")
    action, names = SubscriptionAction(request.action), _names(caller, request)
    if len(names) > NAMES_MAX:
        raise ProxyError(
            pb.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
            f"the request has {len(names)} lite topics; the limit is {NAMES_MAX}",
        )
    if action in (SubscriptionAction.PARTIAL_ADD, SubscriptionAction.COMPLETE_ADD):
        for name in names:
            check_lite_topic(name)
    is_partial_add = action is SubscriptionAction.PARTIAL_ADD
    return SubscriptionChange(
        action=action,
        client_id=caller.client_id,
        group=group,
        topic=topic,
        lite_topic_set=tuple(dict.fromkeys(names)),
        offset_option=_to_offset_option(request.offset_option) if is_partial_add else None,
        version=request.version,
    )


def _names(caller: Caller, request: rpc.SyncLiteSubscriptionRequest) -> Sequence[str]:
    """Return the lite topics that a request refers to.

    Apache's Python client adds one lite topic per request, but version 5.1.2 sends each character
    of the name as a separate entry. Joining the entries is also correct for a single intact name.
    """
    names = request.lite_topic_set
    is_python = caller.metadata.get("x-mq-language") == "PYTHON"
    if is_python and request.action == pb.PARTIAL_ADD and set(map(len, names)) == {1}:
        return ["".join(names)]
    return names


def _to_offset_option(option: pb.OffsetOption) -> OffsetOption | None:
    kind = option.WhichOneof("offset_type")
    if kind is None:
        return None
    if kind == "policy" and option.policy not in pb.OffsetOption.Policy.values():
        raise ProxyError(
            pb.BAD_REQUEST, f"unknown offset policy {option.policy}; use LAST, MIN or MAX"
        )
    return OffsetOption(type=OffsetType[kind.upper()], value=getattr(option, kind))
