"""The synchronous client, for programs without an event loop.

    from dledger_py.client.sync import connect

    with connect("127.0.0.1:9876") as mq:
        mq.send("Orders", b"...", tag="paid")
        with mq.consumer("billing", {"Orders": "paid"}) as messages:
            for message in messages:
                with message.ack_on_success():
                    handle(message)

Names, arguments, results, errors and guarantees are the same as in the async client.

Invariants:

* The async client runs on an event loop in a background thread for the duration of the `with`
  block. Each call blocks the calling thread.
* Any number of threads may share a client or a consumer.
* Every call has a timeout. The exception is iterating over a consumer, which continues until the
  consumer is stopped or closed, or the user presses Ctrl-C.
* A client belongs to the process that created it. In a forked child, every call raises
  ClientForked, and leaving the block does not affect the parent's connections.
"""

import inspect
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    contextmanager,
)
from datetime import timedelta
from functools import partial, update_wrapper
from threading import current_thread
from types import TracebackType
from typing import Any, Concatenate, Literal, cast

import anyio
from attrs import field, fields, frozen

from dledger_py.client import deadlines, factory, on_demand
from dledger_py.client import messages as async_messages
from dledger_py.client.arguments import From, checked_timeout
from dledger_py.client.bodies import NO_JSON, encode_body
from dledger_py.client.client import PRODUCER_GROUP
from dledger_py.client.client import Client as AsyncClient
from dledger_py.client.cluster_choice import Cluster
from dledger_py.client.credentials import FilePath
from dledger_py.client.messages import (
    MessageSource,
    Outcome,
    Received,
    as_extension_s,
    as_retry_delay_s,
    report_outcome,
    timeout_or_default,
)
from dledger_py.client.produce.direct_sends import DirectSender
from dledger_py.client.produce.producer import Producer
from dledger_py.client.queues import Queue
from dledger_py.client.telemetry.trace_context import ProcessSpan
from dledger_py.client.transport import retry
from dledger_py.client.transport.loop_thread import LoopThread, is_patched_by_gevent
from dledger_py.client.transport.tls import Tls
from dledger_py.client.usage import SyncContext
from dledger_py.readers.environment import DEFAULT_NAME_SERVERS

__all__ = ["Client", "Consumer", "LiteConsumer", "Message", "PopConsumer", "connect"]


type Check = Callable[[Received], on_demand.transactions.TransactionState]
"""A function that determines the outcome of a transaction. It is called in a worker thread."""

_SENDS = (AsyncClient.send, AsyncClient.send_batch, AsyncClient.send_oneway, AsyncClient.request)
"""The methods whose default timeout does not run while they wait behind sends that succeed."""


def _same_signature_as[**P, T](
    method: Callable[Concatenate[AsyncClient, P], object],
) -> Callable[[Callable[..., T]], Callable[Concatenate[Client, P], T]]:
    """Declare that a method accepts the same arguments as *method* of the async client.

    This makes the arguments visible to type checkers, editors and `help`. The docstring is copied
    too.
    """

    def declare(function: Callable[..., T]) -> Callable[Concatenate[Client, P], T]:
        return update_wrapper(function, method)

    return declare


def _blocking[**P, T](
    method: Callable[Concatenate[AsyncClient, P], Awaitable[T]],
) -> Callable[Concatenate[Client, P], T]:
    """Return a method that calls *method* of the async client, and waits for its result."""

    @_same_signature_as(method)
    def call(self: Client, *arguments: Any, **options: Any) -> T:
        return self._call(method, *arguments, **options)

    return call


@frozen
class _ThreadedSource:
    """Forwards a message's outcome to the consumer, which runs in the event loop thread."""

    thread: LoopThread
    source: MessageSource
    message: async_messages.Message

    @property
    def group(self) -> str:
        return self.source.group

    @property
    def _retry_after_s_max(self) -> float:
        return self.source._retry_after_s_max

    def _acknowledge(self, _message: Received) -> None:
        self.thread.check()  # Later calls follow this one, so the thread need not wait for it.
        self.thread.call_soon(partial(self.source._acknowledge, self.message))

    def _fail_message(
        self, _message: Received, after_s: float | None, reason: str | None = None
    ) -> None:
        self.thread.call(self.source._fail_message, self.message, after_s, reason)

    def _release(self, _message: Received) -> None:
        self.thread.call(self.source._release, self.message)

    def _reject(self, _message: Received, reason: str | None = None) -> None:
        self.thread.call(self.source._reject, self.message, reason)

    async def _extend(self, _message: Received, invisible_s: float | None) -> None:
        await self.source._extend(self.message, invisible_s)

    async def _reply(
        self,
        _message: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        await self.source._reply(self.message, body, properties, timeout_s)


@frozen
class _AckScope:
    """The context manager that `Message.ack_on_success` returns."""

    message: Message
    source: MessageSource
    after_s: float | None
    span: ProcessSpan = field(factory=ProcessSpan)

    def __enter__(self) -> Message:
        self.span.begin(self.message, self.source.group)
        return self.message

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
    """A message received by the synchronous client. See `Received` for its fields.

    :meta private-constructor:
    """

    def ack_on_success(
        self, retry_after: float | timedelta | None = None
    ) -> AbstractContextManager[Message, bool]:
        """Return a context manager that acknowledges the message if its block succeeds.

        If the block raises an `Exception`, the exception is logged and suppressed, and the message
        is redelivered as if `nack(retry_after)` had been called. A KeyboardInterrupt (Ctrl-C)
        propagates and does not count as a failure.
        """
        if retry_after is not None:
            retry_after = as_retry_delay_s(retry_after, self._checked_source())
        return _AckScope(self, self._source or self._checked_source(), retry_after)

    def _delivered(self) -> Received:
        return self._source.message if isinstance(self._source, _ThreadedSource) else self

    def _settle(self, outcome: Outcome) -> Outcome | None:
        return Received._settle(self._delivered(), outcome)

    def extend(self, duration: float | timedelta | None = None) -> None:
        """Hide a popped message from other consumers for *duration*, counted from now.

        The argument and errors are the same as for `dledger_py.client.Message.extend`.
        """
        source = self._checked_source()
        assert isinstance(source, _ThreadedSource)
        source.thread.call(source._extend, self, as_extension_s(duration))

    def reply(
        self,
        body: bytes | str | None = None,
        *,
        json: object = NO_JSON,
        properties: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Reply to a message that was sent with `Client.request`, without acknowledging it.

        The arguments and errors are the same as for `dledger_py.client.Message.reply`.
        """
        source = self._checked_source()
        assert isinstance(source, _ThreadedSource)
        source.thread.call(source._reply, self, encode_body(body, json), properties, timeout_s)


_FIELDS = tuple(attribute.name for attribute in fields(Received) if attribute.name != "_source")


def _to_sync_message(message: async_messages.Message, thread: LoopThread) -> Message:
    values = {name: getattr(message, name) for name in _FIELDS}
    source = None if message._source is None else _ThreadedSource(thread, message._source, message)
    return Message(**values, source=source)


class _Messages:
    """An iterator over a consumer's messages."""

    def __init__(
        self,
        thread: LoopThread,
        consumer: on_demand.consumer.Consumer | on_demand.pop_consumer.PopConsumer,
    ) -> None:
        self._thread = thread
        self._messages = consumer
        self.group = consumer.group
        self._probe = consumer._probe
        if self._probe is not None:
            self._probe.opener = current_thread()

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        message = self.receive()
        if message is None:
            raise StopIteration
        return message

    def receive(self, timeout_s: float | None = None) -> Message | None:
        """Return the next message, or None if the consumer stops or *timeout_s* expires first.

        By default there is no timeout.

        **Raises** ConsumerFailed if the consumer cannot continue.
        """
        if self._probe is not None:
            self._probe.record_receiver(current_thread())
        message = self._thread.call(self._receive, checked_timeout(timeout_s))
        return None if message is None else _to_sync_message(message, self._thread)

    def stop(self) -> None:
        """Stop delivering messages. Each loop over this consumer ends after its current message.

        This method is safe to call from a signal handler. On exit, the `with` block waits up to
        10 s for messages that other threads are still handling.
        """
        self._thread.call_soon(self._messages.stop)

    async def _receive(self, timeout_s: float | None) -> async_messages.Message | None:
        with anyio.move_on_after(timeout_s):
            return await anext(self._messages, None)
        return None


class Consumer(_Messages):
    """An iterator over the messages of a consumer, created by `Client.consumer`.

    :meta private-constructor:
    """

    _messages: on_demand.consumer.Consumer

    @property
    def queues(self) -> tuple[Queue, ...]:
        """The queues that are currently assigned to this consumer."""
        return self._messages.queues

    def seek(self, queue: Queue, to: int | From) -> None:
        """Continue reading *queue* at a different position, like the async `Consumer.seek`."""
        self._thread.call(self._messages.seek, queue, to)


class PopConsumer(_Messages):
    """An iterator over popped messages, created by `Client.pop_consumer`.

    :meta private-constructor:
    """

    _messages: on_demand.pop_consumer.PopConsumer

    def receive_nowait(self) -> Message | None:
        """Return the next message if one is ready, and None otherwise or after `stop`."""
        message = self._thread.call(self._messages.receive_nowait)
        return message and _to_sync_message(message, self._thread)

    def wait_ready(self, timeout_s: float | None = None) -> bool:
        """Wait like the async `PopConsumer.wait_ready`. Return False if *timeout_s* expires."""
        return bool(self._thread.call(self._wait_ready, checked_timeout(timeout_s)))

    async def _wait_ready(self, timeout_s: float | None) -> bool:
        with anyio.move_on_after(timeout_s):
            await self._messages.wait_ready()
        return self._messages._is_ready()

    async def _receive(self, timeout_s: float | None) -> async_messages.Message | None:
        # A short timeout can expire before the consumer has looked for a message.
        return await super()._receive(timeout_s) or self._messages.receive_nowait()


class LiteConsumer(PopConsumer):
    """An iterator over the messages of lite topics, created by `Client.lite_consumer`.

    :meta private-constructor:
    """

    _messages: on_demand.lite_consumer.LiteConsumer

    @property
    def subscriptions(self) -> frozenset[str]:
        """The names of the lite topics that this consumer currently subscribes to."""
        return self._messages.subscriptions

    def subscribe(
        self, name: str, *more_names: str, from_: on_demand.lite_subscriptions.LiteFrom = None
    ) -> None:
        """Subscribe to one or more lite topics, like the async `LiteConsumer.subscribe`."""
        self._thread.call(self._messages.subscribe, name, *more_names, from_=from_)

    def unsubscribe(self, name: str, *more_names: str) -> None:
        """Stop receiving from these lite topics, like the async `LiteConsumer.unsubscribe`."""
        self._thread.call(self._messages.unsubscribe, name, *more_names)


class Client:
    """A connected synchronous client, created by `connect`. Any number of threads may share it.

    :meta private-constructor:
    """

    _direct: DirectSender | None = None

    def __init__(self, thread: LoopThread, client: AsyncClient) -> None:
        self._thread = thread
        self._client = client
        self._timeout_s = client._timeout_s
        self.client_id = client.client_id

    def _call[T](self, method: Callable[..., Awaitable[T]], *arguments: Any, **options: Any) -> T:
        """Run *method* of the async client in the event loop thread, and wait for the result."""
        timeout_s, remaining_s = self._timeout_of(options), deadlines.remaining_s()
        if method is AsyncClient.send and (direct := self._direct) and direct.lock.acquire(False):
            try:
                if not direct.is_busy():
                    options.pop("timeout_s", None)
                    return cast(T, direct.send(arguments, options, min(timeout_s, remaining_s)))
            finally:
                direct.lock.release()
        function: Callable[..., Awaitable[T]] = partial(method, self._client, *arguments, **options)
        if remaining_s < math.inf:
            cancel_after_s = timeout_s = min(timeout_s, remaining_s)
            if "timeout_s" in (method.__kwdefaults__ or ()):  # A send then reports its own outcome.
                function, cancel_after_s = partial(function, timeout_s=timeout_s), math.inf
            function = partial(deadlines.run_within, cancel_after_s, function)
        may_wait = method in _SENDS and remaining_s == math.inf and options.get("timeout_s") is None
        result: T = self._thread.call_within(timeout_s, function, may_wait=may_wait)
        return result

    def _timeout_of(self, options: Mapping[str, Any]) -> float:
        """Return how long a call with these keyword arguments may take."""
        timeout_s = timeout_or_default(options.get("timeout_s"), self._timeout_s)
        if "wait_s" in options:
            return on_demand.pull.pull_timeout_s(options["wait_s"], timeout_s)
        return timeout_s

    # --- sending ---------------------------------------------------------------------------------

    send = _blocking(AsyncClient.send)
    recall = _blocking(AsyncClient.recall)
    create_topic = _blocking(AsyncClient.create_topic)
    ensure_topic = _blocking(AsyncClient.ensure_topic)
    send_batch = _blocking(AsyncClient.send_batch)
    send_oneway = _blocking(AsyncClient.send_oneway)

    @_same_signature_as(AsyncClient.request)
    def request(self, *arguments: Any, **options: Any) -> Message:
        """Send a request message, and return a consumer's reply."""
        reply = self._call(AsyncClient.request, *arguments, **options)
        return _to_sync_message(reply, self._thread)

    @_same_signature_as(AsyncClient.transaction)
    def transaction(
        self, *arguments: Any, **options: Any
    ) -> AbstractContextManager[on_demand.transactions.Transaction]:
        """Return a context manager that ties a message to a local transaction in its block."""
        context = self._thread.open(self._client.transaction(*arguments, **options))
        return SyncContext(context, "mq.transaction(...) as transaction")

    # --- consuming -------------------------------------------------------------------------------

    @_same_signature_as(AsyncClient.consumer)
    def consumer(self, *arguments: Any, **options: Any) -> AbstractContextManager[Consumer]:
        """Return a context manager that joins a consumer group and yields a `Consumer`."""
        context = self._open_consumer(self._client.consumer(*arguments, **options), Consumer)
        return SyncContext(context, "mq.consumer(...) as messages")

    @_same_signature_as(AsyncClient.pop_consumer)
    def pop_consumer(self, *arguments: Any, **options: Any) -> AbstractContextManager[PopConsumer]:
        """Return a context manager that joins a consumer group and yields a `PopConsumer`."""
        context = self._open_consumer(self._client.pop_consumer(*arguments, **options), PopConsumer)
        return SyncContext(context, "mq.pop_consumer(...) as messages")

    @_same_signature_as(AsyncClient.lite_consumer)
    def lite_consumer(
        self, *arguments: Any, **options: Any
    ) -> AbstractContextManager[LiteConsumer]:
        """Return a context manager that subscribes to lite topics and yields a `LiteConsumer`."""
        manager = self._client.lite_consumer(*arguments, **options)
        context = self._open_consumer(manager, LiteConsumer)
        return SyncContext(context, "mq.lite_consumer(...) as messages")

    @contextmanager
    def _open_consumer[T](
        self, manager: AbstractAsyncContextManager[Any], kind: Callable[[LoopThread, Any], T]
    ) -> Iterator[T]:
        with self._thread.open(manager) as consumer:
            yield kind(self._thread, consumer)

    # --- pulling ---------------------------------------------------------------------------------

    queues = _blocking(AsyncClient.queues)
    pull = _blocking(AsyncClient.pull)
    min_offset = _blocking(AsyncClient.min_offset)
    max_offset = _blocking(AsyncClient.max_offset)
    search_offset = _blocking(AsyncClient.search_offset)
    committed_offset = _blocking(AsyncClient.committed_offset)
    commit_offset = _blocking(AsyncClient.commit_offset)
    reset_offset = _blocking(AsyncClient.reset_offset)


def connect(
    name_servers: Cluster = DEFAULT_NAME_SERVERS,
    *,
    producer_group: str = PRODUCER_GROUP,
    check: Check | None = None,
    trace: bool = False,
    metrics: on_demand.metrics.Metrics = False,
    client_id: str | None = None,
    timeout_s: float = retry.CALL_TIMEOUT_S,
    startup_wait_s: float | None = None,
    access_key: str | None = None,
    secret_key: str | None = None,
    credentials_file: FilePath | None = None,
    tls: Tls = None,
    backend: Literal["trio", "asyncio"] | None = None,
) -> AbstractContextManager[Client]:
    """Return a context manager that connects to a cluster and yields a synchronous `Client`.

    *check* is an ordinary function, which is called in a worker thread. *backend* selects the event
    loop for the client's background thread. The default is Trio, or asyncio under gevent. The other
    arguments and the errors are the same as for `dledger_py.client.connect`.
    """

    if backend not in (None, "trio", "asyncio"):
        raise ValueError(f"backend must be 'trio', 'asyncio' or None, not {backend!r}")

    if inspect.iscoroutinefunction(check):  # Its libraries may need another event loop.
        raise TypeError("the blocking client needs a plain check function; remove its `async`")

    client_context = factory.connect(
        name_servers,
        producer_group=producer_group,
        check=check,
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
    return SyncContext(_ClientContext(client_context, backend), "connect(...) as mq")


class _ClientContext:
    """Starts and stops the event loop thread and the async client that runs in it."""

    def __init__(
        self, client_context: AbstractAsyncContextManager[AsyncClient], backend: str | None
    ) -> None:
        self._client_context = client_context
        self._backend = backend

    def __enter__(self) -> Client:
        with ExitStack() as stack:
            self._thread = LoopThread(self._backend)
            stack.callback(self._thread.end)
            client = stack.enter_context(self._thread.open(self._client_context))
            blocking, producer = Client(self._thread, client), client._producer
            # The other senders record traces or metrics.
            if type(producer) is Producer and not is_patched_by_gevent():
                blocking._direct = DirectSender(
                    self._thread,
                    producer,
                    client._admission,
                    client._ids,
                    client._pool.tls,
                )
                stack.callback(blocking._direct.close)
            self._stack = stack.pop_all()
        return blocking

    def __exit__(self, *exception: Any) -> bool | None:
        if self._thread.forked:
            self._stack.pop_all()  # The client belongs to the parent process.
            return None
        self._thread.ended = True
        return self._stack.__exit__(*exception)
