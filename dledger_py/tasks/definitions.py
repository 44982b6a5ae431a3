"""A task's place in its worker: the handlers that call its function and its hook.

Invariant: each task has a topic and a consumer group of its own. A worker that does not know a task
therefore never receives its jobs, and one task's backlog does not delay another task.
"""

from typing import Any, Final

from attrs import define, field

from dledger_py.client import Message, sync
from dledger_py.client.logs import escaping_logger
from dledger_py.tasks.arguments import TaskSignature
from dledger_py.tasks.attempts import Attempt, as_attempt
from dledger_py.tasks.errors import TaskLost
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.runners import JobRunner, decision_of, wait_for_row
from dledger_py.tasks.stores import Store
from dledger_py.tasks.table.claims import Claim
from dledger_py.tasks.table.rows import UNSTORED_VALUE, Row
from dledger_py.tasks.table.rules import Verdict
from dledger_py.tasks.table.tables import Table
from dledger_py.tasks.topics import TaskTopics
from dledger_py.worker import Reject, Worker
from dledger_py.worker.handlers import Handler
from dledger_py.worker.interceptors import Call, fatal_reason
from dledger_py.worker.outcomes import UnknownTask, check_returned
from dledger_py.worker.signatures import Function, is_async, name_of, signature_of

logger = escaping_logger(__name__)

HOOK_SUFFIX: Final = "-on-dead"
"""What follows a task's topic in the name of its hook's consumer group."""

HOOK_ATTEMPTS: Final = 17
"""With the brokers' default delays, a failing hook is retried for about five hours."""


@define(eq=False, kw_only=True)
class TaskDefinition(JobRunner):
    """One task of one application."""

    worker: Worker = field(repr=False)
    store: Store = field(repr=False)
    name: str = field(repr=False)
    topic: str
    function: Function = field(repr=False)
    signature: TaskSignature = field(repr=False)
    _has_hook: bool = field(default=False, init=False, repr=False)

    # --- for `JobRunner` -------------------------------------------------------------------------

    def topics(self) -> TaskTopics:
        return self.store.topics()

    def table_of(self, body: TaskMessage) -> Table:
        if self.store.session_table is None:
            raise UnknownTask("the job has a row, but this worker's application has no table")
        return self.store.table()

    def new_row(self, body: TaskMessage) -> Row:
        return Row.from_message(body, backend=self.store.name, topic=self.topic)

    def check(self, body: TaskMessage) -> None:
        if body.task != self.name:
            raise Reject(f"the message is for the task {body.task[:200]!r}, not for {self.name!r}")

    # --- the function ----------------------------------------------------------------------------

    def add_handler(self, **options: Any) -> None:
        """Register the function with the worker. *options* are those of `Worker.handler`."""

        def run(attempt: TaskMessage) -> None:
            self._run(as_attempt(attempt))

        async def run_async(attempt: TaskMessage) -> None:
            await self._run_async(as_attempt(attempt))

        function = run_async if is_async(self.function) else run
        self.worker._add_intercepted(
            function, self, name=self.name, topic=self.topic, group=self.topic, fair=True, **options
        )

    def _run(self, attempt: Attempt) -> None:
        with attempt.running():
            arguments = self.signature.decode(attempt.message)
            value = self.function(*arguments.args, **arguments.kwargs)
            check_returned(value)
            self._keep_value(attempt, value)
            attempt.save(None)  # The worker may have stopped waiting for this thread.

    async def _run_async(self, attempt: Attempt) -> None:
        with attempt.running():
            arguments = self.signature.decode(attempt.message)
            value = await self.function(*arguments.args, **arguments.kwargs)
            check_returned(value)
            self._keep_value(attempt, value)

    def _keep_value(self, attempt: Attempt, value: object) -> None:
        if attempt.claim is None or value is None:
            return
        try:
            attempt.value = self.signature.encode_result(value)
        except Exception as error:  # The work has been done, so it must not be repeated.
            attempt.value = UNSTORED_VALUE
            logger.warning("task %s succeeded, but its result is not stored: %s", self.name, error)

    # --- the hook --------------------------------------------------------------------------------

    def add_hook(self, hook: Function) -> None:
        """See `Task.on_dead`."""
        if self._has_hook:
            raise ValueError(f"task {self.name}() already has an on_dead hook")
        self._check_hook(hook)

        def call(attempt: TaskMessage, reason: str | None) -> Any:
            arguments = self.signature.decode(as_attempt(attempt).message)
            return hook(reason or "", *arguments.args, **arguments.kwargs)

        def run(attempt: TaskMessage, letter: sync.Message) -> None:
            with as_attempt(attempt).running():
                check_returned(call(attempt, letter.dead_letter_reason))

        async def run_async(attempt: TaskMessage, letter: Message) -> None:
            with as_attempt(attempt).running():
                check_returned(await call(attempt, letter.dead_letter_reason))

        self.worker._add_intercepted(
            run_async if is_async(hook) else run,
            _HookInterceptor(self),
            name=f"{self.name}.on_dead",
            topic=f"%DLQ%{self.topic}",
            group=self.topic + HOOK_SUFFIX,
            attempts=HOOK_ATTEMPTS,
        )
        self._has_hook = True

    def _check_hook(self, hook: Function) -> None:
        parameters = self.signature.signature.parameters.values()
        positional = [
            p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)
        ]
        keywords = {p.name: None for p in parameters if p.kind is p.KEYWORD_ONLY}
        signature = signature_of(hook)
        try:
            signature.bind("reason", *positional, **keywords)
            if next(iter(signature.parameters)) in self.signature.signature.parameters:
                raise TypeError("its first parameter is one of the task's")
        except TypeError as error:
            raise TypeError(
                f"hook {name_of(hook)}() must take the error as a str, and then the parameters of "
                f"{self.name}(), but {error}"
            ) from None


@define(eq=False)
class _HookInterceptor:
    """Calls a hook only if its job has really failed, and records that if the broker decided it."""

    task: TaskDefinition

    async def intercept(
        self, handler: Handler, body: TaskMessage, message: Message, call: Call
    ) -> BaseException | None:
        if reason := fatal_reason(handler, message):
            return Reject(reason)
        if body.token is not None:
            try:
                claim = Claim(self.task.table_of(body), body.id, body.token)
            except UnknownTask as error:
                return error
            lost = TaskLost(message.dead_letter_reason or "the broker made the job a dead letter")
            _, verdict = await decision_of(claim.refuse(lost))
            if verdict is not Verdict.FAILED:
                return wait_for_row(message) if verdict is Verdict.WAIT else None
        return await call(Attempt(handler=handler, message=body, number=message.delivery_attempt))
