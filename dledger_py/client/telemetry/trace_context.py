"""Propagates the OpenTelemetry context from producers to consumers in message properties.

This module imports OpenTelemetry only if the application has already imported it.

Source: OpenTelemetry's semantic conventions for messaging spans.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

from dledger_py.remoting.wire.properties import CORRELATION_ID

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from dledger_py.client.messages import Received

_API: Final = "opentelemetry.trace"


def with_context(properties: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """Return *properties* plus the current trace context, unless a context is already set."""
    if _API not in sys.modules:
        return properties
    from opentelemetry import propagate

    if properties and (not isinstance(properties, Mapping) or "traceparent" in properties):
        return properties
    context: dict[str, str] = {}
    propagate.inject(context)
    return {name: value for name, value in context.items() if value} | dict(properties or ())


class ProcessSpan:
    """The span in which a consumer handles a message.

    The span is linked to the producer's span. If no other span is active, the producer's span also
    becomes the parent span.
    """

    _exit_stack: ExitStack | None = None
    _span: Span
    _message: Received

    def begin(self, message: Received, group: str) -> None:
        if _API not in sys.modules:
            return
        from opentelemetry import context, propagate, trace

        sender_context = propagate.extract(message.properties)
        sender = trace.get_current_span(sender_context).get_span_context()
        with ExitStack() as stack:
            if not trace.get_current_span().get_span_context().is_valid:
                stack.callback(context.detach, context.attach(sender_context))
            span = trace.get_tracer("dledger_py").start_as_current_span(
                f"process {message.topic}",
                kind=trace.SpanKind.CONSUMER,
                links=[trace.Link(sender)] if sender.is_valid else [],
                attributes=_process_attributes(message, group),
            )
            self._span, self._message = stack.enter_context(span), message
            self._exit_stack = stack.pop_all()

    def end(self, error: BaseException | None) -> None:
        if self._exit_stack is None:
            return
        if (outcome := self._message._first_outcome()) is not None:
            self._record_own_outcome(outcome)
        if error is None:
            self._exit_stack.close()
            return
        if isinstance(error, Exception):  # A cancellation is not a failure.
            self._span.set_attribute("error.type", _error_type(error))
        self._exit_stack.__exit__(type(error), error, error.__traceback__)

    def _record_own_outcome(self, outcome: str) -> None:
        """Record how the message was settled inside the span."""
        from opentelemetry.trace import StatusCode

        self._span.set_attribute("dledger.message.outcome", outcome)
        # A worker has already set a status that describes its handler's exception.
        status = getattr(self._span, "status", None)
        if outcome in ("nack", "reject") and (status is None or status.is_unset):
            self._span.set_status(StatusCode.ERROR, f"the message was settled with {outcome}()")


def _process_attributes(message: Received, group: str) -> dict[str, Any]:
    attributes = {
        "messaging.system": "rocketmq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.consumer.group.name": group,
        "messaging.destination.name": message.topic,
        "messaging.destination.partition.id": str(message.queue.queue_id),
        "messaging.message.id": message.message_id,
        "messaging.message.conversation_id": message.properties.get(CORRELATION_ID),
        "rocketmq.message.tag": message.tag,
        "rocketmq.message.keys": message.keys,
        "rocketmq.message.group": message.group,
    }
    return {name: value for name, value in attributes.items() if value}


def _error_type(error: Exception) -> str:
    kind = type(error)
    if kind.__module__ == "builtins":
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"
