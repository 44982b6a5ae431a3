"""The `Worker`, whose decorators register handlers and hooks."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import Context
from datetime import timedelta, tzinfo
from functools import partial
from typing import Any, Final, Literal

from attrs import evolve

from dledger_py.client import Sql, connect
from dledger_py.client.arguments import checked_flag, checked_group, checked_integer
from dledger_py.client.failures import UNLIMITED_ATTEMPTS
from dledger_py.client.messages import checked_topic
from dledger_py.client.subscriptions import check_ordered, parse_subscriptions
from dledger_py.readers.environment import DEFAULT_NAME_SERVERS
from dledger_py.values.cluster_urls import ClusterUrl
from dledger_py.worker.handlers import Handler, check_compatible, subscriptions
from dledger_py.worker.hooks import Hook, HookKind
from dledger_py.worker.host import Host
from dledger_py.worker.interceptors import Interceptor
from dledger_py.worker.job_owners import with_owners
from dledger_py.worker.options import (
    checked_seconds,
    parse_tags,
)
from dledger_py.worker.outcomes import RETRY_DELAY_S_MAX
from dledger_py.worker.periodic import Scheduler, timers_hook, topic_of
from dledger_py.worker.periodic_schedules import parse_schedule
from dledger_py.worker.running import RunningWorker, open_worker
from dledger_py.worker.selection import select_handlers
from dledger_py.worker.signatures import (
    Function,
    UnresolvedAnnotation,
    check_runs_when_called,
    name_of,
    names_in_caller,
)
from dledger_py.worker.wrappers import Around, Wrappers

BATCH_WAIT_S: Final = 0.1

WAIT_S_MIN: Final = 0.001
"""The shortest time limit. A limit of zero would expire before any work was done."""


class Worker:
    """A set of handlers and hooks. Creating a worker does not connect to anything.

    - *invisible_s*: how long a message stays hidden from other workers if this one dies, from 1 to
      300 seconds. The worker extends this time for as long as the handler runs.
    - *drain_timeout_s*: how long a stopping worker waits for its handlers before it cancels them.
    """

    def __init__(
        self, *, invisible_s: float | str = 30.0, drain_timeout_s: float | str = 25.0
    ) -> None:
        self.invisible_s = checked_seconds("invisible_s", invisible_s, least=1, most=300)
        self.drain_timeout_s = checked_seconds("drain_timeout_s", drain_timeout_s)
        self._handlers: list[Handler] = []
        self._hooks: list[Hook] = []
        self._schedulers: list[Scheduler] = []
        self._around: list[Around] = []
        self._create_context: Callable[[], Context] | None = None
        """Set for a Django project. It returns the context for one call of a handler."""
        self._host: Host | None = None
        """Set by `dledger worker`. Inside another program, a worker must not end the process."""

    @property
    def handlers(self) -> tuple[Handler, ...]:
        """The registered handlers, each of which has a `name`, a `topic` and a `group`."""
        return tuple(self._handlers)

    def handler[F: Callable[..., object]](
        self,
        topic: str,
        *,
        group: str = "",
        tags: str | Sequence[str] | Sql = "*",
        concurrency: int = 16,
        attempts: int | Literal["default"] | None = "default",
        backoff: float | str | timedelta | Sequence[float | str | timedelta] = (),
        timeout_s: float | str | None = None,
        ordered: bool | None = None,
        fair: bool = False,
        batch: int | None = None,
        batch_wait_s: float | str | None = None,
        from_: Literal["first", "last"] = "first",
    ) -> Callable[[F], F]:
        """Return a decorator that registers a handler for *topic*, and returns it unchanged.

        The function's annotations determine its arguments: the decoded body, the `Message` and the
        `Client`. A plain function runs in a thread. Returning acknowledges the message, and an
        exception retries it.

        - *group*: the consumer group, which is required. Each group receives every message once.
        - *tags*: a tag expression (`"paid || shipped"`), a list of tags, or an `Sql` filter.
        - *concurrency*: the maximum number of simultaneous calls in each process.
        - *attempts*: how many deliveries may fail before the message becomes a dead letter, or None
          for no limit. By default, an ordered message has no limit, and any other message has the
          consumer group's limit.
        - *backoff*: the delay before each retry, or a list of delays whose last item repeats. A
          delay is a number of seconds, a `timedelta`, or a text such as `"30s"` or `"1h30m"`.
          Without it, the group's retry policy applies, or by default 1 to 60 s if *ordered*.
        - *timeout_s*: the time limit of a call. An async handler is cancelled at the limit. To stop
          a plain one, `dledger worker` replaces its process. `running` lets it finish.
        - *ordered*: handle the messages that were sent with the same `group=` one at a time. By
          default, this applies if the topic has the type FIFO. False ignores a FIFO topic's order.
        - *fair*: serve the message groups in turn, although their messages are not ordered. An
          ordered handler always does that.
        - *batch*: pass a list of at most this many messages to each call.
        - *batch_wait_s*: how long the first message of a batch waits for more, by default 0.1 s.
        - *from_*: where a new consumer group starts.

        **Raises** TypeError or ValueError if an argument or the function is unsuitable, or if the
        handler cannot share its group with an earlier one.
        """
        if callable(topic) or group == "":
            raise TypeError(
                "a handler needs a topic and a consumer group, as in "
                '@app.handler("Orders", group="billing")'
            )
        if from_ not in ("first", "last"):
            raise ValueError(f"from_ must be 'first' or 'last', not {from_!r}")
        check_ordered(ordered)
        if batch_wait_s is None:
            batch_wait_s = BATCH_WAIT_S
        elif batch is None:
            raise ValueError("batch_wait_s= has no effect without batch=; add batch=, or remove it")
        create_handler = partial(
            Handler,
            topic=checked_topic(topic),
            group=checked_group(group),
            tags=parse_tags(tags),
            sql=tags if isinstance(tags, Sql) else None,
            concurrency=checked_integer("concurrency", concurrency, 1),
            ordered=ordered,
            fair=checked_flag("fair", fair),
            batch=None if batch is None else checked_integer("batch", batch, 1),
            batch_wait_s=checked_seconds("batch_wait_s", batch_wait_s, least=WAIT_S_MIN),
            from_=from_,
            **_failure_options(attempts, backoff, timeout_s),
        )

        def register(function: F) -> F:
            check_runs_when_called(function)
            name = self._unique_name(name_of(function))
            self._add(create_handler(function=function, name=name, local_names=names_in_caller(2)))
            return function

        return register

    def periodic[F: Callable[..., object]](
        self,
        name: str,
        *,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        every: float | str | timedelta | None = None,
        attempts: int | None = 1,
        backoff: float | str | timedelta | Sequence[float | str | timedelta] = (),
        timeout_s: float | str | None = None,
        owner: str | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that registers a periodic job, and returns it unchanged.

        Each tick is enqueued once, however many workers run, and the runs of a job do not overlap.
        The function may have the parameters of a handler. The body is the time of the tick, as a
        `datetime`.

        - *name*: identifies the job in the cluster. Its topic and its consumer group are named
          `periodic-NAME`.
        - *cron*, *timezone*: an expression with five fields, and its time zone, by default UTC.
        - *every*: an interval of whole seconds, instead of *cron*. The ticks are its multiples
          since the Unix epoch.
        - *attempts*, *backoff*, *timeout_s*: as for an ordered `handler`.
        - *owner*: identifies the application, because a worker is refused while another application
          runs a job with this name. By default, workers are one application if they have a
          consumer group in common or, without handlers, if the function has the same path.

        **Raises** TypeError or ValueError if an argument or the function is unsuitable.
        """
        scheduler = Scheduler(topic_of(name), parse_schedule(cron, timezone, every), owner)
        options = _failure_options(attempts, backoff, timeout_s)

        def register(function: F) -> F:
            check_runs_when_called(function)
            if any(handler.group == scheduler.topic for handler in self._handlers):
                raise ValueError(f"the worker already has a periodic job named {name!r}")
            for handler in scheduler.handlers(function, names_in_caller(2), **options):
                self._add(handler)
            self._schedulers.append(scheduler)
            return function

        return register

    def on_startup[F: Callable[..., object]](self, function: F) -> F:
        """Register a function that runs before the first message. It may take the `Client`.

        If it raises an exception, the worker does not start.
        """
        self._add_hook("on_startup", function)
        return function

    def on_shutdown[F: Callable[..., object]](self, function: F) -> F:
        """Register a function that runs after the drain. It may take the `Client`."""
        self._add_hook("on_shutdown", function)
        return function

    def lifespan[L: Callable[..., AsyncIterator[None]]](self, function: L) -> L:
        """Register an async generator that yields once. The handlers run during the `yield`."""
        self._add_hook("lifespan", function)
        return function

    def around_calls[F: Callable[..., object]](self, function: F) -> F:
        """Register a generator that yields once. Each call of a handler runs during the `yield`.

        A plain generator surrounds the plain handlers, in their threads, and an async generator
        surrounds the async handlers. This includes the `on_startup` and `on_shutdown` hooks. An
        exception of the call is raised at the `yield`. Registering a generator again has no effect.

        The generator may have parameters for the `Message` and the `Client`, as a handler does. If
        it takes the message, it does not surround the hooks. With `list[Message]`, it receives a
        batch, or a list of one message. `running` refuses a generator that takes a single `Message`
        if it would surround a handler with *batch*.
        """
        around = Around(function, names_in_caller(2))
        with suppress(UnresolvedAnnotation):
            _ = around.signature
        if all(function != other.function for other in self._around):
            self._around.append(around)
        return function

    def running(
        self,
        name_servers: str | Sequence[str] | ClusterUrl = DEFAULT_NAME_SERVERS,
        *,
        connect_wait_s: float | str | None = None,
        handlers: str | Sequence[str] | None = None,
        **options: Any,
    ) -> AbstractAsyncContextManager[RunningWorker]:
        """Return a context manager that runs the worker in the background.

        Leaving the block drains the worker and runs the shutdown hooks. If the block is cancelled,
        async handlers are cancelled immediately, and their messages are redelivered. In both cases,
        the block waits for the threads of the handlers, which keep their messages.

        - *name_servers*, *options*: the arguments of `dledger_py.client.connect`.
        - *connect_wait_s*: how long to keep trying if no name server responds. By default, there
          is no limit.
        - *handlers*: the names of the handlers to run, by default all. `NAME` also selects
          `NAME.something` and `NAME#2`. All hooks run in any case.

        **Raises** ValueError if the worker has no handlers, if a name is unknown, or if *handlers*
        selects only a part of a consumer group. On entry, raises the errors of `connect` and of the
        start-up hooks. On exit, raises the errors of the shutdown hooks, and ConsumerFailed if a
        broker refused a consumer.
        """
        if not self._handlers:
            raise ValueError(
                "the worker has no handlers; decorate a function with @app.handler(...), and "
                "import its module before the worker starts"
            )
        if connect_wait_s is not None:
            connect_wait_s = checked_seconds("connect_wait_s", connect_wait_s)
        # The owners of periodic jobs depend on all handlers, whichever of them this process runs.
        selected = [*map(self._surrounded, select_handlers(with_owners(self._handlers), handlers))]
        groups = {handler.group for handler in selected}
        hooks = [
            hook if hook.kind == "lifespan" else self._surrounded(hook) for hook in self._hooks
        ]
        hooks.append(timers_hook([job for job in self._schedulers if job.topic in groups]))
        used: list[Handler | Hook] = [*selected, *hooks]
        for item in used:
            _ = item.signature  # Report the annotations that are still unresolved.
        create_worker = partial(
            RunningWorker,
            selected,
            hooks,
            invisible_s=self.invisible_s,
            drain_timeout_s=self.drain_timeout_s,
            host=self._host,
        )
        options.setdefault("startup_wait_s", 0)  # The worker waits, and warns only once.
        return open_worker(create_worker, partial(connect, name_servers, **options), connect_wait_s)

    def _surrounded[R: (Handler, Hook)](self, item: R) -> R:
        if not self._around:
            return item
        create_context = self._create_context if isinstance(item, Handler) else None
        return evolve(item, wrappers=Wrappers(tuple(self._around), create_context))

    def _add(self, handler: Handler) -> None:
        with suppress(UnresolvedAnnotation):  # The module may define the name further down.
            _ = handler.signature
        for other in self._handlers:
            check_compatible(other, handler)
        sharing = [other for other in self._handlers if other.group == handler.group]
        parse_subscriptions(subscriptions([*sharing, handler]))  # This checks the combined filters.
        self._handlers.append(handler)

    def _add_intercepted(
        self, function: Function, interceptor: Interceptor, *, name: str, **options: Any
    ) -> None:
        """Register a handler for `dledger_py.tasks`. *options* are those of `handler`."""
        self.handler(**options)(function)
        handler = self._handlers.pop()
        self._handlers.append(
            evolve(handler, name=self._unique_name(name), interceptor=interceptor)
        )

    def _add_hook(self, kind: HookKind, function: Function) -> None:
        if kind != "lifespan":
            check_runs_when_called(function)
        hook = Hook(kind, function, names_in_caller(3))
        with suppress(UnresolvedAnnotation):
            _ = hook.signature
        self._hooks.append(hook)

    def _unique_name(self, name: str) -> str:
        """Number the handlers that have the same name, as when decorators are stacked."""
        count = sum(handler.name.partition("#")[0] == name for handler in self._handlers)
        return f"{name}#{count + 1}" if count else name


def _failure_options(
    attempts: int | Literal["default"] | None,
    backoff: float | str | timedelta | Sequence[float | str | timedelta],
    timeout_s: float | str | None,
) -> dict[str, Any]:
    """Validate the arguments that say when a call has failed, and what happens then."""
    if timeout_s is not None:
        timeout_s = checked_seconds("timeout_s", timeout_s, least=WAIT_S_MIN)
    delays = (
        (backoff,) if isinstance(backoff, str) or not isinstance(backoff, Sequence) else backoff
    )
    if attempts is None:
        attempts = UNLIMITED_ATTEMPTS
    elif attempts == 1 and delays:
        raise ValueError("backoff= has no effect with one attempt; raise attempts=, or remove it")
    return {
        "attempts": None if attempts == "default" else checked_integer("attempts", attempts, 1),
        "backoff_s": tuple(
            checked_seconds("backoff", delay, most=RETRY_DELAY_S_MAX) for delay in delays
        ),
        "timeout_s": timeout_s,
    }
