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

_LOCAL_URL: Final = re.compile(r"(/[a-z]+)+(\?[!-~]*)?")
_NOT_ENFORCED: Final = (
    "This console requires a sign-in, but the cluster does not enforce access control. Enforce it, "
    "or start the console with DLEDGER_ACCESS__MODE=disabled."
)


async def form(ctx: PageRequest) -> Response:
    return ctx.show("sign_in", problem="")


async def sign_in(ctx: PageRequest) -> Response:
    user = ctx.text("user")
    # Without access control, any user name would be accepted and would appear in the log.
    if await ctx.sessions.anonymous.is_authenticated():
        if ctx.sessions.are_required:
            return ctx.show("sign_in", 403, problem=_NOT_ENFORCED)
        return ctx.redirect(
            "/", "This cluster does not enforce access control, so you do not need to sign in."
        )
    viewer = ctx.sessions.new_viewer(Credentials(user, ctx.fields.get("secret", "")))
    with ExitStack() as on_failure:
        on_failure.callback(viewer.close)
        if not await viewer.is_authenticated():
            log.warning("console.sign_in_refused", user=user[:128], source=ctx.source)
            return ctx.show("sign_in", 403, problem="The cluster does not accept these keys.")
        on_failure.pop_all()
    ctx.sessions.end(ctx.cookie)
    ctx.cookie = ctx.sessions.begin(viewer)
    log.info("console.signed_in", user=user, source=ctx.source)
    next_url = ctx.fields.get("next", "")
    return ctx.redirect(next_url if _LOCAL_URL.fullmatch(next_url) else "/")


async def sign_out(ctx: PageRequest) -> Response:
    log.info("console.signed_out", user=ctx.viewer.user, source=ctx.source)
    ctx.sessions.end(ctx.cookie)
    ctx.cookie = new_cookie()
    return ctx.redirect("/sign-in", "You are signed out.")
