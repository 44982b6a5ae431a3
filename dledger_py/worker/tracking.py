"""Reports the failures of handlers to Sentry and OpenTelemetry, if the application uses them.

Invariants:

* Neither library is imported unless the application has imported it.
* What a call sets in Sentry's scopes appears only in the events of that call.
* A failure is one Sentry event, so the worker's own log entries about it are not events.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Final

from dledger_py.client import Message
from dledger_py.client.logs import short_traceback, shorten
from dledger_py.worker.handlers import Handler
from dledger_py.worker.outcomes import describe

if TYPE_CHECKING:
    from sentry_sdk.types import Event, Hint

MESSAGE_IDS_MAX: Final = 100
"""How many ids of a batch an event lists. Sentry discards events that are too large."""

_NO_EFFECT: Final = nullcontext()


class CallScope:
    """The error tracker's state for one call. This base class is used without Sentry."""

    def active(self) -> AbstractContextManager[None]:
        """Make this the current scope, also of the tasks and threads that the block starts."""
        return _NO_EFFECT

    def muted(self) -> AbstractContextManager[None]:
        """Like `active`, but the block's log entries do not become events."""
        return _NO_EFFECT

    def capture(self, error: BaseException, messages: Sequence[Message] = ()) -> None:
        """Send one event for *error*. *messages* have failed, by default all those of the call."""


_NO_SCOPE: Final = CallScope()


def new_scope(handler: Handler, messages: Sequence[Message]) -> CallScope:
    """Return the scope for a call of *handler*."""
    if "sentry_sdk" not in sys.modules:
        return _NO_SCOPE
    import sentry_sdk  # This waits if another thread is still importing it.

    return _SentryScope(handler, messages) if sentry_sdk.is_initialized() else _NO_SCOPE


def flush_events() -> None:
    """Block until the events have been sent, for a process that skips its exit handlers."""
    if "sentry_sdk" in sys.modules:
        import sentry_sdk

        sentry_sdk.flush()


class _SentryScope(CallScope):
    """Keeps its own scopes, because the broker's decision arrives later and in another task."""

    def __init__(self, handler: Handler, messages: Sequence[Message]) -> None:
        import sentry_sdk

        self._handler_name = handler.name
        self._captured: list[BaseException] = []
        self._current = sentry_sdk.get_current_scope().fork()
        self._isolation = scope = sentry_sdk.get_isolation_scope().fork()
        scope.clear_breadcrumbs()  # The worker's own log entries may be about other jobs.
        scope.set_new_propagation_context()
        self._current.set_new_propagation_context()
        scope.set_tag("dledger.handler", handler.name)
        scope.set_tag("dledger.topic", handler.topic)
        scope.set_tag("dledger.consumer_group", handler.group)
        scope.set_tags(_message_tags(messages[0]))
        if handler.batch:
            ids = [message.message_id for message in messages[:MESSAGE_IDS_MAX]]
            scope.set_context("dledger.batch", {"size": len(messages), "message_ids": ids})
        scope.add_event_processor(partial(_name_transaction, handler.name))

    @contextmanager
    def active(self) -> Iterator[None]:
        from sentry_sdk.scope import use_isolation_scope, use_scope

        with use_isolation_scope(self._isolation), use_scope(self._current):
            yield

    @contextmanager
    def muted(self) -> Iterator[None]:
        import sentry_sdk

        with self.active(), sentry_sdk.new_scope() as scope:
            scope.add_event_processor(lambda _event, _hint: None)
            yield

    def capture(self, error: BaseException, messages: Sequence[Message] = ()) -> None:
        import sentry_sdk

        if any(error is captured for captured in self._captured):
            return
        self._captured.append(error)
        with self.active(), sentry_sdk.new_scope() as scope:
            if messages:
                scope.set_tags(_message_tags(messages[0]))
            if error.__traceback__ is None:  # Sentry would merge the time-outs of all handlers.
                scope.fingerprint = ["{{ default }}", self._handler_name]
            sentry_sdk.capture_exception(error)


def _name_transaction(name: str, event: Event, _hint: Hint) -> Event:
    """Unlike `set_transaction_name`, this does not rename a span that surrounds the worker."""
    event["transaction"] = name  # Otherwise, it can be the call's last SQL statement.
    return event


def _message_tags(message: Message) -> dict[str, str]:
    return {
        "dledger.message_id": message.message_id,
        **({"dledger.key": message.keys[0]} if message.keys else {}),
        "dledger.attempt": str(message.delivery_attempt),
    }


def record_in_span(error: BaseException) -> None:
    """Mark the current span as failed, if the application uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return
    from opentelemetry import trace  # This waits if another thread is still importing it.

    if (span := trace.get_current_span()).is_recording():
        text, traceback = shorten(str(error)), short_traceback(error)
        span.record_exception(error, {"exception.message": text, "exception.stacktrace": traceback})
        span.set_attribute("error.type", type(error).__qualname__)
        span.set_status(trace.StatusCode.ERROR, shorten(describe(error)))
