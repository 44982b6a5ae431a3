"""The error page."""

from typing import Final

import trio
from starlette.responses import Response

from dledger_py.admin import UnknownName
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.client.errors import (
    AccessDenied,
    Indefinite,
    NoRoute,
    Refused,
    ResponseError,
    Unreachable,
)
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link, reason
from dledger_py.console.page_request import PageRequest
from dledger_py.remoting.wire.codes import ResponseCode

_TITLES: Final = {
    403: "Not permitted",
    404: "Not found",
    409: "The cluster rejected the request",
    500: "Internal console error",
    503: "The cluster is not available",
    504: "The outcome is unknown",
}


async def unknown(ctx: PageRequest) -> Response:
    raise Rejected("The console has no page at this address.", 404)


def ask_to_sign_in(ctx: PageRequest) -> Response:
    next_url = ctx.current_url() if ctx.request.method == "GET" else None
    return ctx.redirect(link("/sign-in", next=next_url))


def explain(ctx: PageRequest, error: Exception) -> Response:
    if isinstance(error, AccessDenied) and ctx.viewer.user is None:
        return ask_to_sign_in(ctx)
    status, text = describe(ctx, error)
    title = _TITLES.get(status, "Invalid request")
    return ctx.show("error", status, title=title, text=text, is_temporary=status == 503)


def describe(ctx: PageRequest, error: Exception) -> tuple[int, str]:
    """Return the HTTP status and the message to show to the user."""
    notes = getattr(error, "__notes__", ())
    # A failed send wraps AccessDenied in another error, so unwrap it.
    if isinstance(error, Refused) and isinstance(error.__cause__, AccessDenied):
        error = error.__cause__
    text = "The request timed out." if isinstance(error, trio.TooSlowError) else reason(error)
    text = " ".join([text, *notes])
    is_change = ctx.request.method == "POST"
    match error:
        case Rejected():
            return error.status, text
        case ValueError():
            return 400, text
        case AccessDenied():
            return 403, text
        case NoRoute() | UnknownName() if not is_change:
            if missing_so_far():
                return 503, "The requested item may be in a broker group that is down."
            return 404, text
        case Indefinite() | trio.TooSlowError() if is_change:
            return 504, (f"{text} The change may have been applied, so check before you repeat it.")
        case Indefinite() | trio.TooSlowError() | Unreachable():
            return 503, text
        case ResponseError(code=ResponseCode.SERVICE_NOT_AVAILABLE):
            return 503, text
        case ResponseError(code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED):
            return 409, f"{text} The broker is too old for this feature, or is one of Apache's."
        case _:
            return 409, text
