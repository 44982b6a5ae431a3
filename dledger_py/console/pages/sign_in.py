"""The pages for signing in and out. The cluster, not the console, verifies the keys."""

import re
from contextlib import ExitStack
from typing import Final

import structlog
from starlette.responses import Response

from dledger_py.client.credentials import Credentials
from dledger_py.console.page_request import PageRequest
from dledger_py.console.sessions import new_cookie

log = structlog.get_logger()

_OWN_PAGE: Final = re.compile(r"(/[a-z]+)+(\?[!-~]*)?")


async def form(visit: PageRequest) -> Response:
    return visit.show("sign_in", problem="")


async def sign_in(visit: PageRequest) -> Response:
    user = visit.text("user")
    # Without access control, any user name would be accepted and would appear in the log.
    if await visit.sessions.anonymous.is_admitted():
        return visit.go_to(
            "/", "This cluster does not enforce access control, so you do not need to sign in."
        )
    viewer = visit.sessions.new_viewer(Credentials(user, visit.fields.get("secret", "")))
    with ExitStack() as on_failure:
        on_failure.callback(viewer.close)
        if not await viewer.is_admitted():
            log.warning("console.sign_in_refused", user=user[:128], source=visit.source)
            return visit.show("sign_in", 403, problem="The cluster does not accept these keys.")
        on_failure.pop_all()
    visit.sessions.end(visit.cookie)
    visit.cookie = visit.sessions.begin(viewer)
    log.info("console.signed_in", user=user, source=visit.source)
    next_url = visit.fields.get("next", "")
    return visit.go_to(next_url if _OWN_PAGE.fullmatch(next_url) else "/")


async def sign_out(visit: PageRequest) -> Response:
    log.info("console.signed_out", user=visit.viewer.user, source=visit.source)
    visit.sessions.end(visit.cookie)
    visit.cookie = new_cookie()
    return visit.go_to("/sign-in", "You are signed out.")
