"""The console's routes, and the dispatcher that checks each request and calls its page handler."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Final

import structlog
import trio
from attrs import define, evolve
from jinja2 import Environment
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from dledger_py.admin import shared_connections
from dledger_py.admin.requests.missing_groups import partial_results
from dledger_py.client.errors import AccessDenied, ClientError
from dledger_py.client.transport.tls import Tls, find_context
from dledger_py.console import assets, submissions
from dledger_py.console.checks import HEADERS, Rejected, is_trusted_host, read_form
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages import (
    cluster,
    dead_letters,
    errors,
    group_settings,
    groups,
    job_changes,
    jobs,
    lite_topics,
    members,
    messages,
    policies,
    progress,
    resets,
    send,
    servers,
    sign_in,
    topic_changes,
    topics,
    user_quotas,
    users,
)
from dledger_py.console.sessions import LoginSessions, new_cookie

log = structlog.get_logger()

Page = Callable[[PageRequest], Awaitable[Response]]

PAGES: Final[Mapping[str, Page]] = {
    "/": cluster.overview,
    "/consensus": cluster.consensus,
    "/consensus/transfer": members.preview_transfer,
    "/consensus/add": members.preview_addition,
    "/consensus/remove": members.preview_removal,
    "/servers": servers.trees,
    "/topics": topics.listing,
    "/topic": topics.topic,
    "/topic/create": topic_changes.creation_form,
    "/topic/settings": topic_changes.settings_form,
    "/topic/delete": topic_changes.preview_deletion,
    "/topic/queue": topics.queue,
    "/topic/send": send.form,
    "/topic/lite": lite_topics.lite_topic,
    "/groups": groups.listing,
    "/groups/jobs": jobs.by_group,
    "/group": groups.group,
    "/group/settings": group_settings.form,
    "/group/attributes": group_settings.attribute_form,
    "/group/lite-client": lite_topics.lite_client,
    "/group/lite-lag": lite_topics.lite_lag,
    "/group/jobs": jobs.listing,
    "/group/job": jobs.job,
    "/group/run": job_changes.preview_run,
    "/group/cancel": job_changes.preview_cancellation,
    "/group/purge": job_changes.purge_form,
    "/group/reset": resets.preview,
    "/group/unsubscribe": groups.preview_unsubscribing,
    "/group/resend": dead_letters.preview_resending,
    "/group/discard": dead_letters.preview_discarding,
    "/messages": messages.search,
    "/message": messages.message,
    "/message/body": messages.download,
    "/users": users.listing,
    "/user": users.user,
    "/user/create": users.creation_form,
    "/user/settings": users.settings_form,
    "/user/quotas": user_quotas.form,
    "/user/secret": users.preview_new_secret,
    "/user/delete": users.preview_deletion,
    "/user/policy": policies.entry_form,
    "/user/revoke": policies.preview_removal,
    "/progress": progress.page,
    "/sign-in": sign_in.form,
    "/{unknown:path}": errors.unknown,
}

FORMS: Final[Mapping[str, Page]] = {
    "/consensus/transfer": members.transfer,
    "/consensus/add": members.add,
    "/consensus/remove": members.remove,
    "/topic/create": topic_changes.create,
    "/topic/settings": topic_changes.save,
    "/topic/delete": topic_changes.delete,
    "/topic/send": send.send,
    "/group/settings": group_settings.save,
    "/group/attributes": group_settings.change_attributes,
    "/group/run": job_changes.run,
    "/group/cancel": job_changes.cancel,
    "/group/purge": job_changes.purge,
    "/group/reset": resets.reset,
    "/group/unsubscribe": groups.unsubscribe,
    "/group/resend": dead_letters.resend,
    "/group/discard": dead_letters.discard,
    "/user/create": users.create,
    "/user/settings": users.save,
    "/user/quotas": user_quotas.save,
    "/user/secret": users.replace_secret,
    "/user/delete": users.delete,
    "/user/policy": policies.set_entry,
    "/user/revoke": policies.remove,
    "/sign-in": sign_in.sign_in,
    "/sign-out": sign_in.sign_out,
}

_PUBLIC: Final = (sign_in.form, sign_in.sign_in, sign_in.sign_out, errors.unknown)

CONCURRENT_PAGES_MAX: Final = 16  # This limits the load on the cluster. Further requests wait.
REQUEST_TIMEOUT_S: Final = 60


@asynccontextmanager
async def open_app(
    name_servers: str,
    tls: Tls,
    host_names: Sequence[str],
    *,
    read_only: bool = False,
    requires_sign_in: bool = False,
) -> AsyncIterator[Starlette]:
    """Yield the ASGI application, and run its connection and sampling tasks in the background."""
    templates = await trio.to_thread.run_sync(assets.load_templates)
    async with trio.open_nursery() as nursery:
        dispatcher = _Dispatcher(
            nursery,
            LoginSessions(nursery, name_servers, find_context(tls), are_required=requires_sign_in),
            templates,
            frozenset(name.lower() for name in host_names),
            trio.CapacityLimiter(CONCURRENT_PAGES_MAX),
            read_only,
        )
        routes = [Route("/static/{name}", assets.static_file)]
        for method, table in (("POST", FORMS), ("GET", PAGES)):
            routes += [
                Route(path, partial(dispatcher.dispatch, page), methods=[method])
                for path, page in table.items()
            ]
        yield Starlette(routes=routes)
        nursery.cancel_scope.cancel()


@define(eq=False)
class _Dispatcher:
    nursery: trio.Nursery
    sessions: LoginSessions
    templates: Environment
    host_names: frozenset[str]
    limiter: trio.CapacityLimiter
    is_read_only: bool

    async def dispatch(self, page: Page, request: Request) -> Response:
        if not is_trusted_host(request.headers.get("host", ""), self.host_names):
            advice = "Unknown host name. Use an IP address, or start the console with --host-name."
            return PlainTextResponse(advice, 421, HEADERS)
        # The cookie name includes the port, because browsers share cookies between ports.
        name = f"dledger-console-{request.scope['server'][1]}"
        cookie = request.cookies.get(name, "")[:64] or new_cookie()
        ctx = PageRequest(
            request=request,
            fields=request.query_params,
            cookie=cookie,
            sessions=self.sessions,
            viewer=self.sessions.viewer_of(cookie),
            templates=self.templates,
            is_read_only=self.is_read_only,
        )
        if request.method != "POST" and not ctx.is_refresh:
            ctx.notice = self.sessions.pop_notice(cookie)
        # A page shows what is available, but a change is refused if it would omit a broker group.
        with nullcontext() if request.method == "POST" else partial_results():
            response = await _respond(partial(self._open, page), ctx, trio.CancelScope())
        if ctx.notice and "location" in response.headers:
            self.sessions.set_notice(ctx.cookie, ctx.notice)
        if ctx.cookie != request.cookies.get(name):
            # Behind a proxy, only the Origin header shows whether the browser uses TLS.
            secure = request.headers.get("origin", request.scope["scheme"]).startswith("https")
            response.set_cookie(name, ctx.cookie, httponly=True, samesite="lax", secure=secure)
        response.headers.update(HEADERS)
        return response

    async def _open(self, page: Page, ctx: PageRequest) -> Response:
        if self.sessions.are_required and ctx.viewer.user is None and page not in _PUBLIC:
            return errors.ask_to_sign_in(ctx)
        if ctx.request.method == "POST":
            ctx.fields = await read_form(ctx.request)
            if not self.sessions.is_valid_token(ctx.cookie, ctx.fields.get("token", "")):
                if page is (sign_in.sign_in if ctx.viewer.user else sign_in.sign_out):
                    return ctx.redirect("/")  # The first of two clicks has replaced the cookie.
                raise Rejected(
                    "The form has expired, or cookies are blocked. Nothing was changed. Go back "
                    "and reload the page.",
                    403,
                )
        if self.is_read_only and page not in _PUBLIC and ctx.request.scope["path"] in FORMS:
            raise Rejected("This console is read-only, so it cannot change anything.", 403)
        async with self.limiter:
            if ctx.request.method == "POST" and page not in _PUBLIC:
                return await progress.respond(ctx, self._submit(page, ctx))
            return await self._call(page, ctx)

    def _submit(self, page: Page, ctx: PageRequest) -> submissions.Submission:
        """Start the change that a form requests, unless the form has been submitted before."""
        submission_id = submissions.id_of(ctx.request.scope["path"], ctx.fields)
        if (earlier := ctx.viewer.submissions.get(submission_id)) is not None:
            return earlier
        submission = ctx.viewer.submissions.add(submission_id)
        change = evolve(ctx, submission=submission)

        async def run() -> None:
            response = await _respond(partial(self._call, page), change, submission.time_limit)
            submission.finish(submissions.Outcome(response, change.notice))

        self.nursery.start_soon(run)
        return submission

    async def _call(self, page: Page, ctx: PageRequest) -> Response:
        async with shared_connections():
            if page not in _PUBLIC:
                await self._load_status(ctx)
            return await page(ctx)

    async def _load_status(self, ctx: PageRequest) -> None:
        """Load the cluster status, and end the session if the user's keys have become invalid."""
        if not ctx.is_refresh:
            ctx.viewer.clear_cache()
        try:
            ctx.cluster_status = await ctx.viewer.cluster_status()
        except AccessDenied:
            if ctx.viewer.user is None or not await ctx.viewer.is_authenticated():
                self.sessions.end(ctx.cookie)
                ctx.viewer = self.sessions.anonymous
                raise


async def _respond(page: Page, ctx: PageRequest, time_limit: trio.CancelScope) -> Response:
    """Call a page handler within the time limit, and turn its errors into pages."""
    time_limit.relative_deadline = REQUEST_TIMEOUT_S
    try:
        with time_limit:
            return await page(ctx)
    except (Rejected, ClientError, trio.TooSlowError) as error:
        return errors.explain(ctx, error)
    except Exception:
        log.exception("console.page_failed", path=ctx.request.scope["path"])
        return errors.explain(ctx, Rejected("See the console's log for details.", 500))
    return errors.explain(ctx, trio.TooSlowError())
