"""Remembers the forms that a user has submitted, so that each of them acts once.

Every page has its own token, so only a double click or a reload submits the same fields twice. The
second request then gets the outcome of the first. A change runs in a task of its own, which
continues if the browser abandons the request.
"""

import hashlib
from math import inf
from typing import Final

import trio
from attrs import define, field, frozen
from starlette.datastructures import QueryParams
from starlette.responses import Response

from dledger_py.runtime.progress import BYTES, ProgressReporter

SUBMISSIONS_MAX: Final = 1_000  # This is far more than a browser's history holds.
OUTCOMES_MAX: Final = 32  # An outcome can be a page that repeats a large form.

REPEAT_S_MAX: Final = 30
"""How long an outcome is shown again. A new secret must not stay in the browser's history."""

PATIENCE_S: Final = 1.5
"""How long a request waits for a long change, before it shows the progress instead."""


@frozen
class Outcome:
    """The response to a form, and the message for the page to which it redirects."""

    response: Response
    notice: str = ""


@define(eq=False)
class Tally(ProgressReporter):
    """Keeps the progress that an operation reports."""

    done: int = 0
    total: int = 0

    def begin(self, what: str, total: int, unit: str = BYTES, *, done: int = 0) -> None:
        self.done, self.total = done, total

    def advance(self, amount: int) -> None:
        self.done += amount


@define(eq=False)
class Submission:
    """A change that is in progress or has finished."""

    id: str
    time_limit: trio.CancelScope = field(factory=trio.CancelScope, init=False)
    activity: str = field(default="", init=False)
    """What a long change is doing. It is empty for other changes."""
    tally: Tally = field(factory=Tally, init=False)
    _outcome: Outcome | None = field(default=None, init=False)
    _expires_s: float = field(default=inf, init=False)
    _is_presentable: trio.Event = field(factory=trio.Event, init=False)
    _finished: trio.Event = field(factory=trio.Event, init=False)

    def become_long(self, activity: str) -> None:
        """Lift the time limit, and let the user watch the `tally`."""
        self.activity, self.time_limit.deadline = activity, inf
        self._is_presentable.set()

    def finish(self, outcome: Outcome) -> None:
        self._outcome = outcome
        self._is_presentable.set()
        self._finished.set()

    @property
    def is_finished(self) -> bool:
        return self._finished.is_set()

    async def wait(self) -> None:
        """Wait until the change has finished, but only briefly if it is a long one."""
        await self._is_presentable.wait()
        with trio.move_on_after(PATIENCE_S):
            await self._finished.wait()

    def outcome(self) -> Outcome | None:
        """Return the outcome, unless it was first returned more than `REPEAT_S_MAX` ago.

        The outcome of a long change is kept, because it says how far the change has come.
        """
        self._expires_s = min(self._expires_s, trio.current_time() + REPEAT_S_MAX)
        if trio.current_time() > self._expires_s and not self.activity:
            self.forget_outcome()
        return self._outcome

    def forget_outcome(self) -> None:
        self._outcome = None


@define(eq=False)
class Submissions:
    """The submissions of one login session, oldest first."""

    _by_id: dict[str, Submission] = field(factory=dict, init=False)

    def get(self, submission_id: str) -> Submission | None:
        return self._by_id.get(submission_id)

    def add(self, submission_id: str) -> Submission:
        finished = [other for other in self._by_id.values() if other.is_finished]
        for other in finished[:-OUTCOMES_MAX]:
            other.forget_outcome()
        for other in finished[:-SUBMISSIONS_MAX]:
            del self._by_id[other.id]
        submission = self._by_id[submission_id] = Submission(submission_id)
        return submission

    @property
    def long_changes(self) -> list[Submission]:
        """The long changes that are in progress."""
        return [other for other in self._by_id.values() if other.activity and not other.is_finished]


def id_of(path: str, fields: QueryParams) -> str:
    """Return the id of a submission. It cannot be guessed, because the fields include a token."""
    return hashlib.blake2s(f"{path}?{fields}".encode(), digest_size=16).hexdigest()
