"""Propagates the OpenTelemetry context from producers to consumers in message properties.

This module imports OpenTelemetry only if the application has already imported it.
"""

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Final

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

    def begin(self, topic: str, message_id: str, properties: Mapping[str, str]) -> None:
        if _API not in sys.modules:
            return
        from opentelemetry import context, propagate, trace

        sender_context = propagate.extract(properties)
        sender = trace.get_current_span(sender_context).get_span_context()
        with ExitStack() as stack:
            if not trace.get_current_span().get_span_context().is_valid:
                stack.callback(context.detach, context.attach(sender_context))
            span = trace.get_tracer("dledger_py").start_as_current_span(
                f"process {topic}",
                kind=trace.SpanKind.CONSUMER,
                links=[trace.Link(sender)] if sender.is_valid else [],
                attributes={
                    "messaging.system": "rocketmq",
                    "messaging.operation.type": "process",
                    "messaging.destination.name": topic,
                    "messaging.message.id": message_id,
                },
            )
            stack.enter_context(span)
            self._exit_stack = stack.pop_all()

    def end(self, error: BaseException | None) -> None:
        if self._exit_stack is None:
            return
        if error is None:
            self._exit_stack.close()
        else:
            self._exit_stack.__exit__(type(error), error, error.__traceback__)
