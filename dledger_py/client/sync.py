"""The client without async: the same names, for programs that have no event loop.

    from dledger_py.client.sync import connect

    with connect("127.0.0.1:9876") as mq:
        mq.send("Orders", b"...", tag="paid")
        with mq.consumer("billing", {"Orders": "paid"}) as messages:
            for message in messages:
                with message.ack_on_success():
                    handle(message)

Arguments, results, errors and guarantees are those of the async client.

Invariants:

* An event loop runs in one thread for as long as the `with` block lasts, and the async client runs
  there. Each call blocks the thread that makes it.
* Any number of threads may use one client, and one consumer.
* Every call has a deadline. A loop over a consumer has none: it ends with the block, by `stop`, or
  by Ctrl-C.
* A client belongs to the process that made it. In a forked child every call raises ClientForked,
  and leaving the block does not touch the parent's connections.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    contextmanager,
)
from datetime import timedelta
from functools import update_wrapper
from threading import current_thread
from types import TracebackType
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar

import anyio
import anyio.to_thread
from attrs import field, fields, frozen

from dledger_py.client import consumer as async_consumer
from dledger_py.client import factory
from dledger_py.client import messages as async_messages
from dledger_py.client import pop_consumer as async_popping
from dledger_py.client.client import PRODUCER_GROUP
from dledger_py.client.client import Client as AsyncClient
from dledger_py.client.credentials import FilePath
from dledger_py.client.messages import (
    MessageSource,
    Receipt,
    Received,
    as_seconds,
    report_outcome,
)
from dledger_py.client.pull import PullResult
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import From
from dledger_py.client.telemetry.metrics import Metrics
from dledger_py.client.telemetry.trace_context import ProcessSpan
from dledger_py.client.transactions import Transaction, TransactionState
from dledger_py.client.transport import retry
from dledger_py.client.transport.loop_thread import LoopThread
from dledger_py.client.transport.tls import Tls

P = ParamSpec("P")
T = TypeVar("T")

Check = Callable[[Received], TransactionState]
"""Finds out what became of a transaction; called in a worker thread."""


def _like(
    method: Callable[Concatenate[AsyncClient, P], object],
) -> Callable[[Callable[..., T]], Callable[Concatenate["Client", P], T]]:
    """Declare that a method takes the arguments of this *method* of the async client.

    Type checkers, editors and `help` then show those arguments; `help` shows its documentation too.
    """

    def declare(function: Callable[..., T]) -> Callable[Concatenate["Client", P], T]:
        return update_wrapper(function, method)

    return declare


@frozen
class _ThreadedSource:
    """Passes on what became of a message to its consumer, in the thread of the event loop."""

    thread: LoopThread
    source: MessageSource
    message: async_messages.Message

    def acknowledge(self, _message: Received) -> None:
        self.thread.call(self.source.acknowledge, self.message)

    def give_back(self, _message: Received, after_s: float | None) -> None:
        self.thread.call(self.source.give_back, self.message, after_s)

    def put_back(self, _message: Received) -> None:
        self.thread.call(self.source.put_back, self.message)

    def give_up(self, _message: Received) -> None:
        self.thread.call(self.source.give_up, self.message)

    async def reply(
        self,
        _message: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        await self.source.reply(self.message, body, properties, timeout_s)

    def reply_now(
        self, body: bytes, properties: Mapping[str, str] | None, timeout_s: float | None
    ) -> None:
        self.thread.call(self.source.reply, self.message, body, properties, timeout_s)


@frozen
class _AckScope:
    """The scope of `Message.ack_on_success`."""

    message: "Message"
    source: MessageSource
    after_s: float | None
    span: ProcessSpan = field(factory=ProcessSpan)

    def __enter__(self) -> "Message":
        message = self.message
        self.span.begin(message.topic, message.message_id, message.properties)
        return message

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        self.span.end(error)
        return report_outcome(self.message, self.source, self.after_s, error)


@frozen(kw_only=True)
class Message(Received):
    """A received message."""

    def ack_on_success(
        self, retry_after: float | timedelta | None = None
    ) -> AbstractContextManager["Message", bool]:
        """A scope that acknowledges the message when its block succeeds, and reports a failure if
        it raises.

        An `Exception` is logged and suppressed; the message is then delivered again as after
        `nack(retry_after)`. Ctrl-C does not count as a failure.
        """
        return _AckScope(self, self._checked_source(), as_seconds(retry_after))

    def reply(
        self,
        body: bytes,
        *,
        properties: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Reply to a request (see `Client.request`). This does not acknowledge the message."""
        source = self._checked_source()
        assert isinstance(source, _ThreadedSource)
        source.reply_now(async_messages.checked_body(body), properties, timeout_s)


_FIELDS = tuple(
    (each.name, str(each.alias)) for each in fields(Received) if each.alias != "settlement"
)


def _wrapped(
    message: async_messages.Message, thread: LoopThread, *, from_consumer: bool
) -> Message:
    values = {alias: getattr(message, name) for name, alias in _FIELDS}
    source = _ThreadedSource(thread, message._checked_source(), message) if from_consumer else None
    return Message(**values, settlement=source)


class _Messages:
    """The messages of a consumer, as an iterator."""

    def __init__(
        self, thread: LoopThread, consumer: async_consumer.Consumer | async_popping.PopConsumer
    ) -> None:
        self._thread = thread
        self._messages = consumer
        self.group = consumer.group
        self._probe = consumer._probe
        if self._probe is not None:
            self._probe.opened_by(current_thread())

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        message = self.receive()
        if message is None:
            raise StopIteration
        return message

    def receive(self, timeout_s: float | None = None) -> Message | None:
        """The next message, waiting for it up to *timeout_s*; None if there was none by then."""
        if self._probe is not None:
            self._probe.asked_by(current_thread())
        message = self._thread.call(self._receive, timeout_s)
        return None if message is None else _wrapped(message, self._thread, from_consumer=True)

    def stop(self) -> None:
        """Hand out no more messages: each loop over this consumer ends after its current message.

        A signal handler may call this. The end of the `with` block waits up to 10 s for messages
        that other threads still handle.
        """
        self._thread.tell(self._messages.stop)

    async def _receive(self, timeout_s: float | None) -> async_messages.Message | None:
        with anyio.move_on_after(timeout_s):
            return await anext(self._messages, None)
        return None


class Consumer(_Messages):
    """A member of a consumer group; iterating over it gives the messages. `Client.consumer` makes
    it."""

    def __init__(self, thread: LoopThread, consumer: async_consumer.Consumer) -> None:
        super().__init__(thread, consumer)
        self._consumer = consumer

    @property
    def queues(self) -> tuple[Queue, ...]:
        """The queues that are assigned to this member."""
        return self._consumer.queues

    def seek(self, queue: Queue, to: int | From) -> None:
        """Continue reading *queue*, one of `queues`, at an offset, a time, or its first or last
        message."""
        self._thread.call(self._consumer.seek, queue, to)


class PopConsumer(_Messages):
    """A member of a group that pops; iterating over it gives the messages."""


class Client:
    """A connected client. `connect` makes it."""

    def __init__(self, thread: LoopThread, client: AsyncClient) -> None:
        self._thread = thread
        self._client = client
        self.client_id = client.client_id

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Run a *method* of the async client in its thread, and wait for the result."""
        return self._thread.call(method, self._client, *arguments, **options)

    # --- sending ---------------------------------------------------------------------------------

    @_like(AsyncClient.send)
    def send(self, *arguments: Any, **options: Any) -> Receipt:
        """Store one message and return where it is."""
        receipt: Receipt = self._call(AsyncClient.send, *arguments, **options)
        return receipt

    @_like(AsyncClient.recall)
    def recall(self, receipt: Receipt) -> None:
        """Take back a message that was sent with a delay and is not due yet."""
        self._call(AsyncClient.recall, receipt)

    @_like(AsyncClient.send_batch)
    def send_batch(self, *arguments: Any, **options: Any) -> tuple[Receipt, ...]:
        """Store *messages* together, all or none, in one queue at consecutive offsets."""
        receipts: tuple[Receipt, ...] = self._call(AsyncClient.send_batch, *arguments, **options)
        return receipts

    @_like(AsyncClient.send_oneway)
    def send_oneway(self, *arguments: Any, **options: Any) -> str:
        """Send one message without waiting for an acknowledgement, and return its unique id."""
        return str(self._call(AsyncClient.send_oneway, *arguments, **options))

    @_like(AsyncClient.request)
    def request(self, *arguments: Any, **options: Any) -> Message:
        """Send a message and wait for the reply of one of its consumers (`Message.reply`)."""
        reply = self._call(AsyncClient.request, *arguments, **options)
        return _wrapped(reply, self._thread, from_consumer=False)

    @_like(AsyncClient.transaction)
    def transaction(self, *arguments: Any, **options: Any) -> AbstractContextManager[Transaction]:
        """Send a message if the block succeeds, and only then."""
        return self._thread.open(self._client.transaction(*arguments, **options))

    # --- consuming -------------------------------------------------------------------------------

    @_like(AsyncClient.consumer)
    def consumer(self, *arguments: Any, **options: Any) -> AbstractContextManager[Consumer]:
        """Join *group* until the block ends, and read the queues assigned to this member."""
        return self._consuming(self._client.consumer(*arguments, **options), Consumer)

    @_like(AsyncClient.pop_consumer)
    def pop_consumer(self, *arguments: Any, **options: Any) -> AbstractContextManager[PopConsumer]:
        """Join *group* until the block ends, and pop messages from any queue of the topics."""
        return self._consuming(self._client.pop_consumer(*arguments, **options), PopConsumer)

    @contextmanager
    def _consuming(
        self, manager: AbstractAsyncContextManager[Any], kind: Callable[[LoopThread, Any], T]
    ) -> Iterator[T]:
        with self._thread.open(manager) as consumer:
            yield kind(self._thread, consumer)

    # --- pulling ---------------------------------------------------------------------------------

    @_like(AsyncClient.queues)
    def queues(self, topic: str) -> tuple[Queue, ...]:
        """The queues of *topic* that can be read."""
        found: tuple[Queue, ...] = self._call(AsyncClient.queues, topic)
        return found

    @_like(AsyncClient.pull)
    def pull(self, *arguments: Any, **options: Any) -> PullResult:
        """Read a queue from an offset on; with *wait_s*, wait up to that long for a message."""
        result: PullResult = self._call(AsyncClient.pull, *arguments, **options)
        return result

    @_like(AsyncClient.min_offset)
    def min_offset(self, *arguments: Any, **options: Any) -> int:
        """The first offset that the queue still has."""
        return int(self._call(AsyncClient.min_offset, *arguments, **options))

    @_like(AsyncClient.max_offset)
    def max_offset(self, *arguments: Any, **options: Any) -> int:
        """The offset that the next message will get."""
        return int(self._call(AsyncClient.max_offset, *arguments, **options))

    @_like(AsyncClient.search_offset)
    def search_offset(self, *arguments: Any, **options: Any) -> int:
        """The offset of the first message stored at or after a time."""
        return int(self._call(AsyncClient.search_offset, *arguments, **options))

    @_like(AsyncClient.committed_offset)
    def committed_offset(self, *arguments: Any, **options: Any) -> int | None:
        """The offset that a group has committed for a queue; None if it never committed one."""
        offset: int | None = self._call(AsyncClient.committed_offset, *arguments, **options)
        return offset

    @_like(AsyncClient.commit_offset)
    def commit_offset(self, *arguments: Any, **options: Any) -> None:
        """Set the offset from which a group reads on: for consumers that pull."""
        self._call(AsyncClient.commit_offset, *arguments, **options)

    @_like(AsyncClient.reset_offset)
    def reset_offset(self, *arguments: Any, **options: Any) -> dict[Queue, int]:
        """Move a group in every queue of a topic to a time, or to the first or last message."""
        found: dict[Queue, int] = self._call(AsyncClient.reset_offset, *arguments, **options)
        return found


def connect(
    name_servers: str | Sequence[str] = "127.0.0.1:9876",
    *,
    producer_group: str = PRODUCER_GROUP,
    check: Check | None = None,
    trace: bool = False,
    metrics: Metrics = False,
    client_id: str | None = None,
    timeout_s: float = retry.CALL_TIMEOUT_S,
    startup_wait_s: float | None = None,
    access_key: str | None = None,
    secret_key: str | None = None,
    credentials_file: FilePath | None = None,
    tls: Tls = None,
    backend: Literal["trio", "asyncio"] = "trio",
) -> AbstractContextManager[Client]:
    """A client for as long as the `with` block lasts.

    *check* is an ordinary function. *backend* is the event loop that runs in the client's thread.
    The other arguments are those of `dledger_py.client.connect`.
    """

    async def checked(message: Received) -> TransactionState:
        assert check is not None
        return await anyio.to_thread.run_sync(check, message)

    opening = factory.connect(
        name_servers,
        producer_group=producer_group,
        check=None if check is None else checked,
        trace=trace,
        metrics=metrics,
        client_id=client_id,
        timeout_s=timeout_s,
        startup_wait_s=startup_wait_s,
        access_key=access_key,
        secret_key=secret_key,
        credentials_file=credentials_file,
        tls=tls,
    )
    return _Connected(opening, backend)


class _Connected:
    """The thread with the event loop, and the client in it."""

    def __init__(self, connecting: AbstractAsyncContextManager[AsyncClient], backend: str) -> None:
        self._connecting = connecting
        self._backend = backend

    def __enter__(self) -> Client:
        with ExitStack() as stack:
            self._thread = LoopThread(self._backend)
            stack.callback(self._thread.end)
            client = stack.enter_context(self._thread.open(self._connecting))
            self._stack = stack.pop_all()
        return Client(self._thread, client)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        if self._thread.forked:
            self._stack.pop_all()  # it belongs to the parent process
            return None
        self._thread.ended = True
        return self._stack.__exit__(kind, error, trace)
