"""Stores one copy if a consumer repeats a send-back because the response was late.

Only requests with a `request_id` are compared. The same message can also fail twice, for example
after an offset reset, and then needs two copies. A new leader does not know the earlier requests.
"""

from typing import Any, Final

from attrs import define, field

from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.router import DeferredResponse, Response

STORED_MAX: Final = 10_000
"""How many completed requests are remembered. A consumer repeats one within seconds."""

_Key = tuple[str, int, int | None]


@define(eq=False)
class RepeatedSendBacks:
    """The recent send-backs that this member has handled as the leader."""

    _pending: dict[_Key, list[DeferredResponse[Any]]] = field(factory=dict, init=False)
    """The repetitions of each request whose copy is being replicated."""
    _stored: dict[_Key, None] = field(factory=dict, init=False)

    def is_repeated(self, request: SendBack, deferred: DeferredResponse[Any]) -> bool:
        """Check for a repetition, which receives the outcome of the first request."""
        key = _key(request)
        if key in self._stored:
            deferred.respond(Response())
        elif key in self._pending:
            self._pending[key].append(deferred)
        else:
            return False
        return True

    def start(self, request: SendBack) -> None:
        """Record that a copy is being replicated. `finish` must follow."""
        if request.request_id is not None:
            self._pending[_key(request)] = []

    def finish(
        self, request: SendBack, deferred: DeferredResponse[Any], error: Exception | None = None
    ) -> None:
        """Respond to a request and its repetitions."""
        key = _key(request)
        if error is None and request.request_id is not None:
            self._stored[key] = None
            if len(self._stored) > STORED_MAX:
                del self._stored[next(iter(self._stored))]
        for waiting in (deferred, *self._pending.pop(key, ())):
            waiting.refuse(error) if error else waiting.respond(Response())


def _key(request: SendBack) -> _Key:
    return request.group, request.offset, request.request_id
