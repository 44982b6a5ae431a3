"""The `dledger admin jobs` and `showJob` commands."""

from typing import Any, Final

import click

from dledger_py.admin import jobs
from dledger_py.admin.jobs import Job, JobDetails
from dledger_py.admin.messages.lookups import body_bytes
from dledger_py.admin.messages.task_calls import task_call
from dledger_py.admin.requests.missing_groups import qualified
from dledger_py.cli.admin.command_group import GROUP, TASK, admin, common_options, run_admin
from dledger_py.cli.admin.messages import BODY_SHOWN_CHARACTERS, body_text
from dledger_py.cli.options.declarations import usage_errors
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import as_timestamp, format_timestamp
from dledger_py.cli.terminal.output import (
    hint,
    print_json,
    print_table,
    printable,
    say,
    shortened,
)
from dledger_py.client.failures import own_frames
from dledger_py.remoting.commands.job_ids import JobId
from dledger_py.remoting.wire import properties as props

ERROR_SHOWN_CHARACTERS: Final = 60  # This is enough for the type and the start of an error.


@admin.command("jobs")
@common_options
@GROUP
@click.argument("state", type=click.Choice(["retrying", "scheduled", "dead"]))
@click.option("-t", "--topic", help="List only the jobs of this topic.")
@TASK
@click.option(
    "--limit", type=Integer(1, 1000), default=50, show_default=True, help="Jobs per page."
)
@click.option("--cursor", help="Continue after an earlier page, which prints this value.")
def list_jobs(
    as_json: bool, group: str, state: str, topic: str | None, task: str | None, **paging: Any
) -> None:
    """List a group's retrying, scheduled or dead messages.

    Waiting jobs are listed soonest first, and dead letters newest first.
    """
    with usage_errors():
        page = run_admin(jobs.list_jobs, group, state, topic=topic, task=task, **paging)
    if as_json:
        print_json(
            {
                "jobs": [_job_document(job) for job in page.jobs],
                "cursor": page.cursor,
                "isComplete": page.is_complete,
                "isRestricted": page.is_restricted,
            }
        )
    elif page.jobs:
        calls = run_admin(jobs.calls_of, group, page)
        print_table(
            [
                *("Died" if state == "dead" else "Due", "Topic", "Tag", "Keys"),
                *(">Failed Attempts", "Last Error", "Body", "Job Id"),
            ],
            [_job_row(job, calls.get(job.id)) for job in page.jobs],
        )
    elif page.cursor is None and page.is_complete and not page.is_restricted:
        scope = f" in topic {topic}" if topic else ""
        scope += "" if task is None else f" whose task has the full name {task!r}"
        more = "more " if paging["cursor"] else ""
        say(qualified(f"consumer group {group} has no {more}{state} jobs{scope}"))
    if not page.is_complete:
        hint("jobs may be missing, because a broker has not read all messages; try again shortly")
    if page.is_restricted:
        hint("the list omits the topics that you may not read")
    if page.cursor is not None and not as_json:
        hint(f"for the next page, add --cursor {page.cursor}")


@admin.command("showJob")
@common_options
@GROUP
@click.argument("job_id")
def show_job(as_json: bool, group: str, job_id: str) -> None:
    """Show one job in full, with its error and traceback.

    JOB_ID comes from the command `jobs`. The exit code is 1 if the job is not found.
    """
    with usage_errors():
        JobId.parse(job_id)
    details = run_admin(jobs.get_job, group, job_id)
    if not as_json:
        _print_details(details)
        return
    print_json(
        {
            **_job_document(details.job),
            "traceback": details.traceback,
            "properties": dict(details.message.properties),
            "body": body_bytes(details.message).decode("utf-8", "backslashreplace"),
        }
    )


def _print_details(details: JobDetails) -> None:
    job, message = details.job, details.message
    shown_below = (props.DEAD_LETTER_REASON, props.DEAD_LETTER_TRACEBACK, props.LAST_ERROR)
    fields = {
        "Job id": job.id,
        "State": _state_text(job),
        "Died" if job.state.key == "dead" else "Due": format_timestamp(job.time_ms),
        "Sent": format_timestamp(as_timestamp(message.born_at)),
        "Topic": job.topic,
        "Tag": job.tag or "-",
        "Keys": " ".join(job.keys) or "-",
        "Message id": job.message_id,
        "Failed attempts": job.failed_attempts,
    }
    for name, value in fields.items():
        say(f"{name + ':':<17}{printable(str(value))}")
    properties = [f"{k}={v}" for k, v in sorted(message.properties.items()) if k not in shown_below]
    for title, lines in (
        ("Task", (task_call(message) or "").splitlines()),
        ("Properties", properties),
        ("Body", [body_text(message, None)]),
        ("Last error", job.last_error.splitlines()),
        ("Traceback", own_frames(details.traceback).splitlines()),
    ):
        if lines:
            say(f"\n{title}:", style="bold")
            for line in lines:
                say(f"  {printable(line)}")


def _state_text(job: Job) -> str:
    if job.is_exhausted:
        return (
            f"{job.state.label}; no attempts are left, so it becomes a dead letter when it is due"
        )
    return job.state.label


def _job_row(job: Job, call: str | None) -> tuple[object, ...]:
    return (
        format_timestamp(job.time_ms),
        job.topic,
        job.tag,
        shortened(" ".join(job.keys), BODY_SHOWN_CHARACTERS),
        job.failed_attempts,
        shortened(" ".join(job.last_error.split()), ERROR_SHOWN_CHARACTERS),
        call or shortened(job.preview, BODY_SHOWN_CHARACTERS),
        job.id,
    )


def _job_document(job: Job) -> dict[str, Any]:
    return {
        "id": job.id,
        "state": job.state.key,
        "brokerName": job.broker,
        "topic": job.topic,
        "messageId": job.message_id,
        "keys": list(job.keys),
        "tag": job.tag,
        "failedAttempts": job.failed_attempts,
        "timeMs": job.time_ms,
        "lastError": job.last_error,
        "preview": job.preview,
        "isExhausted": job.is_exhausted,
    }
