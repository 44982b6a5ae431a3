"""The pages that run or cancel a waiting job, and purge a consumer group's queue."""

from typing import Final

from starlette.responses import Response

from dledger_py.admin import job_actions, jobs
from dledger_py.admin.costs import dropped_jobs
from dledger_py.admin.messages.task_calls import task_call
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.forms import (
    Field,
    Form,
    confirm,
    consent_fields,
    require_consent,
    wants_preview,
)
from dledger_py.console.pages.jobs import list_link, list_position, parse_id
from dledger_py.remoting.commands.job_actions import EndedWait
from dledger_py.remoting.commands.job_ids import JobId, JobPlace
from dledger_py.remoting.commands.message_states import MessageState

SCHEDULED: Final = Field(
    name="scheduled",
    label="Scheduled messages",
    hint="they belong to the topic, not to one consumer group",
    choices={"keep": "Keep them", "drop": "Drop them for every consumer group"},
)


async def preview_run(ctx: PageRequest) -> Response:
    group, job_id = _waiting_job(ctx)
    job = (details := await jobs.get_job(ctx.viewer.reader, group, str(job_id))).job
    await job_actions.run_now(ctx.viewer.admin, group, job_id, dry_run=True)
    effects = [f"The message is delivered to {_receivers(group, job)} now, instead of at its time."]
    if job.is_exhausted:
        effects.append("It has no attempts left, so it becomes a dead letter if it fails again.")
    return _confirm(ctx, details, title="Run a job now", effects=effects, button="Run now")


async def run(ctx: PageRequest) -> Response:
    group, job_id = _waiting_job(ctx)
    with ctx.audit_change("run_job", group=group, job_id=str(job_id)):
        result = await job_actions.run_now(ctx.viewer.admin, group, job_id)
    return ctx.redirect(_list_of(ctx, result), "The job is ready to run.")


async def preview_cancellation(ctx: PageRequest) -> Response:
    group, job_id = _waiting_job(ctx)
    job = (details := await jobs.get_job(ctx.viewer.reader, group, str(job_id))).job
    await job_actions.cancel(ctx.viewer.admin, group, job_id, dry_run=True)
    effects = [f"The message is dropped for {_receivers(group, job)}, and leaves no dead letter."]
    return _confirm(
        ctx,
        details,
        title="Cancel a job",
        effects=effects,
        button="Cancel job",
        warnings=("This cannot be undone.",),
    )


async def cancel(ctx: PageRequest) -> Response:
    group, job_id = _waiting_job(ctx)
    with ctx.audit_change("cancel_job", group=group, job_id=str(job_id)):
        result = await job_actions.cancel(ctx.viewer.admin, group, job_id)
    return ctx.redirect(_list_of(ctx, result), "The job was cancelled.")


async def purge_form(ctx: PageRequest) -> Response:
    group, topic = ctx.text("group"), ctx.text("topic")
    form = Form(
        title=f"Purge {topic} for {group}",
        fields=[SCHEDULED],
        hidden=[("group", group), ("topic", topic)],
        back=link("/group", name=group),
    )
    if not wants_preview(ctx):
        return form.show(ctx)
    result = await _purge(ctx, dry_run=True)
    if missing_so_far():
        return form.show(ctx, Rejected("A purge needs all of the topic's broker groups.", 503))
    return form.preview(
        ctx,
        title=form.title,
        effects=_purge_effects(result),
        button="Purge",
        warnings=["This cannot be undone."],
        extra_fields=consent_fields(dropped_jobs.of_purge(result)),
    )


async def purge(ctx: PageRequest) -> Response:
    group, topic = ctx.text("group"), ctx.text("topic")
    with ctx.audit_change("purge_queue", group=group, topic=topic, scheduled=_drops_scheduled(ctx)):
        require_consent(ctx, dropped_jobs.of_purge(await _purge(ctx, dry_run=True)))
        await _purge(ctx, dry_run=False)
    return ctx.redirect(link("/group", name=group), f"{topic} was purged for {group}.")


def _waiting_job(ctx: PageRequest) -> tuple[str, JobId]:
    if (job_id := parse_id(ctx.text("id"))).place is JobPlace.DEAD:
        raise Rejected("This job is a dead letter. Resend it or discard it instead.")
    return ctx.text("group"), job_id


def _receivers(group: str, job: jobs.Job) -> str:
    return f"every consumer group of {job.topic}" if job.state is MessageState.SCHEDULED else group


def _confirm(
    ctx: PageRequest,
    details: jobs.JobDetails,
    *,
    title: str,
    effects: list[str],
    button: str,
    warnings: tuple[str, ...] = (),
) -> Response:
    job, body = details.job, task_call(details.message) or details.job.preview
    facts = {"Topic": job.topic, "Tag": job.tag, "Keys": " ".join(job.keys), "Body": body}
    return confirm(
        ctx,
        title=title,
        facts=[(name, value) for name, value in facts.items() if value],
        effects=effects,
        warnings=warnings,
        button=button,
        fields=[*list_position(ctx).items(), ("id", job.id)],
        back=list_link(ctx, job.state),
    )


def _list_of(ctx: PageRequest, result: EndedWait) -> str:
    return list_link(ctx, MessageState.SCHEDULED if result.is_scheduled else MessageState.RETRYING)


def _drops_scheduled(ctx: PageRequest) -> bool:
    return ctx.choice(SCHEDULED.name, list(SCHEDULED.choices)) == "drop"


async def _purge(ctx: PageRequest, *, dry_run: bool) -> job_actions.Purge:
    admin, group, topic = ctx.viewer.admin, ctx.text("group"), ctx.text("topic")
    return await job_actions.purge(
        admin, group, topic, scheduled=_drops_scheduled(ctx), dry_run=dry_run
    )


def _purge_effects(result: job_actions.Purge) -> list[str]:
    unfinished, scheduled = "", "all scheduled messages"
    if (counts := result.counts) is not None:
        at_least = "" if result.is_count_complete else "at least "
        unfinished = (
            f": {at_least}{counts.ready:,} ready, {counts.in_flight:,} in flight, "
            f"{counts.retrying:,} retrying and {counts.blocked:,} blocked"
        )
        scheduled = at_least + counted(counts.scheduled, "scheduled message")
    return [
        f"{result.group} loses its unfinished messages in {result.topic}{unfinished}.",
        f"Every consumer group of {result.topic} loses {scheduled}."
        if result.includes_scheduled
        else "Scheduled messages are kept, and other consumer groups are not affected.",
        "Dead letters are kept, and handlers that are running are not interrupted.",
        "A group of push consumers that reads several topics keeps the retries that are already "
        "due.",
    ]
