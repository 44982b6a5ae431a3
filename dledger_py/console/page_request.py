"""A page request, with its fields and user, and helpers for building the response."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import structlog
from attrs import define, frozen
from jinja2 import Environment
from starlette.datastructures import QueryParams
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from dledger_py.admin.requests.missing_groups import describe_missing, missing_so_far
from dledger_py.client import Queue
from dledger_py.client.errors import Refused
from dledger_py.console.checks import Rejected
from dledger_py.console.cluster_status import ClusterStatus
from dledger_py.console.formats import link
from dledger_py.console.sessions import LoginSessions
from dledger_py.console.submissions import Submission
from dledger_py.console.viewer import Viewer
from dledger_py.runtime.progress import ProgressReporter
from dledger_py.values.counts import parse_count

log = structlog.get_logger()


FIELD_CHARACTERS_MAX: Final = 1024
NUMBER_MAX: Final = 10**18  # An offset plus a count still fits in the protocol's 64 bits.
ROWS_MAX: Final = 50
LONG_CHANGES_MAX: Final = 4  # This limits the load that one user can put on the cluster.


@frozen(kw_only=True)
class Slice[T]:
    """The rows of a long list that appear on one page."""

    rows: Sequence[T]
    first: int
    total: int
    previous: str | None
    next: str | None


@define(kw_only=True, eq=False)
class PageRequest:
    """The argument of every page handler.

    The methods that read fields raise `Rejected` if a field is missing or invalid.
    """

    request: Request
    fields: QueryParams
    """The fields of the query string, or of the form that was posted."""
    cookie: str
    sessions: LoginSessions
    viewer: Viewer
    templates: Environment
    is_read_only: bool = False
    cluster_status: ClusterStatus | None = None
    """The cluster status, or None if the user is not permitted to see the cluster's servers."""
    notice: str = ""
    """The message for this page or, if the response is a redirect, for the next one."""
    submission: Submission | None = None
    """The change that a posted form makes."""

    @property
    def is_refresh(self) -> bool:
        return "x-refresh" in self.request.headers

    @property
    def source(self) -> str:
        return self.request.client.host if self.request.client else ""

    def text(self, name: str, default: str | None = None) -> str:
        value = self.fields.get(name, "").strip() or default
        if value is None:
            raise Rejected(f"The field “{name}” is missing.")
        if len(value) > FIELD_CHARACTERS_MAX or any(character < " " for character in value):
            raise Rejected(
                f"The field “{name}” must be one line of at most {FIELD_CHARACTERS_MAX:,} "
                "characters."
            )
        return value

    def number(self, name: str, default: int | None = None) -> int:
        return _number(name, self.text(name, None if default is None else str(default)))

    def numbers(self, name: str) -> list[int]:
        return [_number(name, value) for value in self.fields.getlist(name)]

    def choice(self, name: str, choices: Sequence[str]) -> str:
        """Return a field that must be one of *choices*. The first choice is the default."""
        value = self.text(name, choices[0])
        if value not in choices:
            raise Rejected(f"The field “{name}” must be one of: {', '.join(choices)}.")
        return value

    def queue(self) -> Queue:
        queue_id = self.number("queue")
        if queue_id >= 2**31:
            raise Rejected(f"The queue id {queue_id} is out of range.")
        return Queue(self.text("topic"), self.text("broker"), queue_id)

    def slice[T](self, rows: Sequence[T], field: str = "page") -> Slice[T]:
        last = max(1, -(-len(rows) // ROWS_MAX))
        page = min(max(1, self.number(field, 1)), last)
        first = (page - 1) * ROWS_MAX
        return Slice(
            rows=rows[first : first + ROWS_MAX],
            first=first + 1,
            total=len(rows),
            previous=self.current_url(**{field: page - 1}) if page > 1 else None,
            next=self.current_url(**{field: page + 1}) if page < last else None,
        )

    def current_url(self, **changes: object) -> str:
        """Return the URL of this page with some fields changed."""
        return link(self.request.scope["path"], **{**self.request.query_params, **changes})

    def show(self, template: str, status: int = 200, **values: object) -> Response:
        html = self.templates.get_template(f"{template}.html").render(
            ctx=self,
            cluster_status=self.cluster_status,
            missing=describe_missing(missing_so_far()),
            token=self.sessions.new_token(self.cookie),
            now_ms=time.time() * 1000,
            **values,
        )
        return HTMLResponse(html.encode(errors="replace"), status)

    def redirect(self, address: str, notice: str = "") -> Response:
        self.notice = notice or self.notice
        return RedirectResponse(address, 303)

    def start_long_change(self, activity: str) -> ProgressReporter:
        """Free this change from the request's time limit, and show its progress to the user."""
        assert self.submission is not None
        if len(self.viewer.submissions.long_changes) >= LONG_CHANGES_MAX:
            raise Rejected("Too many changes are in progress. Wait for one to finish.", 409)
        self.submission.become_long(activity)
        return self.submission.tally

    @contextmanager
    def audit_change(self, action: str, **log_fields: object) -> Iterator[dict[str, object]]:
        """Log the change made in the `with` block, whether or not the change succeeds.

        The block may add log fields to the yielded dictionary.
        """
        log_fields |= {"action": action, "user": self.viewer.user, "source": self.source}
        try:
            yield log_fields
        except (Refused, ValueError) as error:
            log.warning("console.change_refused", reason=_with_notes(error), **log_fields)
            raise
        except BaseException as error:
            log.warning("console.change_unconfirmed", reason=_with_notes(error), **log_fields)
            raise
        log.info("console.changed", **log_fields)


def _with_notes(error: BaseException) -> str:
    """Describe an error with its notes, which say how far a change had come."""
    return " ".join([str(error), *getattr(error, "__notes__", ())])


def _number(name: str, text: str) -> int:
    try:
        return parse_count(_ungrouped(text), most=NUMBER_MAX)
    except ValueError as error:
        raise Rejected(f"The field “{name}”: {error}.") from None


def _ungrouped(text: str) -> str:
    """Remove the commas from an offset that was copied from a page, such as `1,200`."""
    return text.replace(",", "") if re.fullmatch(r"[0-9]{1,3}(,[0-9]{3})+", text) else text
