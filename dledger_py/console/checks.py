"""The checks that run before each page handler, and the headers added to every response."""

import re
from collections.abc import Container
from typing import Final
from urllib.parse import parse_qsl

import trio
from starlette.datastructures import QueryParams
from starlette.requests import ClientDisconnect, Request

from dledger_py.runtime.addresses import is_ip

FORM_BYTES_MAX: Final = 256 * 1024  # Enough for the largest test message, fully escaped.
FORM_FIELDS_MAX: Final = 100
FORM_TIMEOUT_S: Final = 10

HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none';"
    " frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}

_HOST: Final = re.compile(r"(\[[0-9a-f:.]+\]|[a-z0-9._-]+)(:[0-9]{1,5})?")


class Rejected(Exception):
    """Raised when the console itself rejects a request. The message is shown to the user."""

    def __init__(self, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.status = status


def is_trusted_host(header: str, names: Container[str]) -> bool:
    """Check whether the Host header is trusted, as a defence against DNS rebinding."""
    match = _HOST.fullmatch(header.lower())
    if match is None:
        return False
    return is_ip(match[1].strip("[]")) or match[1] == "localhost" or match[1] in names


async def read_form(request: Request) -> QueryParams:
    """Return the fields of a submitted form.

    **Raises** Rejected if the form is invalid or came from another site.
    """
    body = await _read_body(request)
    origin = request.headers.get("origin")
    if origin is not None and origin.partition("://")[2] != request.headers["host"]:
        raise Rejected("The form came from another site. Nothing was changed.", 403)
    try:
        return QueryParams(
            [*parse_qsl(body.decode(), errors="strict", max_num_fields=FORM_FIELDS_MAX)]
        )
    except ValueError:
        raise Rejected(
            f"The form must be encoded in UTF-8 and have at most {FORM_FIELDS_MAX} fields."
        ) from None


async def _read_body(request: Request) -> bytearray:
    body = bytearray()
    try:
        with trio.fail_after(FORM_TIMEOUT_S):
            # Read the entire body. Otherwise, the browser would never see the response.
            async for chunk in request.stream():
                if len(body) <= FORM_BYTES_MAX:
                    body += chunk
    except trio.TooSlowError, ClientDisconnect:
        raise Rejected("Timed out while receiving the form.", 408) from None
    if len(body) > FORM_BYTES_MAX:
        raise Rejected(
            f"The form is larger than {FORM_BYTES_MAX // 1024} KiB. Nothing was changed.", 413
        )
    return body
