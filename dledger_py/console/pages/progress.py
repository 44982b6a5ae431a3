"""The page that shows the progress of a long change, and then its outcome."""

from starlette.responses import Response

from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.submissions import Submission


async def page(ctx: PageRequest) -> Response:
    submission = ctx.viewer.submissions.get(ctx.text("id"))
    if submission is None or not submission.activity:
        raise Rejected(
            "The console does not know this change. If the console has restarted, the change may "
            "have stopped halfway. It is safe to start it again.",
            404,
        )
    if ctx.is_refresh:
        await submission.wait()
    if not submission.is_finished:
        return ctx.show("progress", submission=submission)
    # The script loads the page again if a response lacks the parts that it refreshes.
    return Response(status_code=204) if ctx.is_refresh else _outcome(ctx, submission)


async def respond(ctx: PageRequest, submission: Submission) -> Response:
    """Respond to a form with its outcome, or with the address of its progress."""
    await submission.wait()
    if submission.is_finished:
        return _outcome(ctx, submission)
    return ctx.redirect(link("/progress", id=submission.id))


def _outcome(ctx: PageRequest, submission: Submission) -> Response:
    if (outcome := submission.outcome()) is None:
        text = "This form has been submitted before, so nothing more was changed."
        return ctx.show("error", 409, title="Already submitted", text=text, is_temporary=False)
    ctx.notice = outcome.notice
    return outcome.response
