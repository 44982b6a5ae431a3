"""Extends the invisible time of messages that the application is handling.

Invariants:

* An extension replaces the message's handle, so at most one is in flight per message, and the
  message's outcome is reported only after it has completed (see `outcomes`).
* The request runs in a task of the consumer. If it were cancelled together with its caller, the new
  handle would be lost, and the acknowledgement would have no effect.
* On dledger-py's brokers, the handle is marked as renewable. It then stays valid even if the
  response is lost, as can happen when the leader changes.
"""

from collections.abc import Callable

import anyio
from attrs import define, evolve, field

from dledger_py.client.errors import ClientError, ConsumerFailed, ResponseError
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.pop import IN_ORDER, RENEWABLE, Outcome
from dledger_py.remoting.wire.codes import ResponseCode


def consumer_closed() -> ConsumerFailed:
    """Return the error for an extension that its consumer can no longer perform."""
    return ConsumerFailed("cannot extend the invisible time, because the consumer has been closed")


@define(eq=False)
class _Extension:
    """The result of one request."""

    done: anyio.Event = field(factory=anyio.Event)
    error: ClientError | None = field(factory=consumer_closed)


@define(eq=False, kw_only=True)
class Extender:
    """Sends one consumer's extensions."""

    requester: QueueRequester
    tasks: Starter
    group: str
    on_extended: Callable[[], None]
    pending: int = field(default=0, init=False)
    """The number of extensions in flight."""

    async def extend(self, popped: PoppedMessage, invisible_s: float) -> None:
        """Keep a message invisible for *invisible_s* seconds from now.

        No other request for the message may be in flight.

        **Raises** ClientError if the broker did not confirm the extension.
        """
        assert not popped.is_renewing
        software = self.requester.software(popped.message.queue)
        # The handle of an ordered pop does not change, and Apache uses this field as a queue id.
        if popped.handle.revive_qid != IN_ORDER and software and not software.is_apache:
            popped.handle = evolve(popped.handle, revive_qid=RENEWABLE)
        extension = _Extension()
        popped.is_renewing = True
        self.pending += 1
        self.tasks.start_soon(self._request, popped, invisible_s, extension)
        await extension.done.wait()
        error = extension.error
        if isinstance(error, ResponseError) and error.code == ResponseCode.NO_MESSAGE:
            hint = "the invisible time has expired, so another consumer may receive the message"
            raise ResponseError(error.code, error.remark, hint=hint) from error
        if error is not None:
            raise error

    async def _request(
        self, popped: PoppedMessage, invisible_s: float, extension: _Extension
    ) -> None:
        try:
            await popped.report(self.requester, self.group, Outcome.RENEW, invisible_s)
            extension.error = None
        except ClientError as error:
            extension.error = error
        finally:
            popped.is_renewing = False
            self.pending -= 1
            extension.done.set()
            self.on_extended()
