"""The `dledger admin` commands that run, cancel, purge and discard jobs."""

from typing import Final

import click

from dledger_py.admin import UnknownName, job_actions
from dledger_py.admin.costs.dropped_jobs import (
    describe_discard,
    describe_purge,
    of_discard,
    of_purge,
)
from dledger_py.admin.job_actions import Discard, Purge
from dledger_py.admin.requests.missing_groups import qualified
from dledger_py.cli.admin.command_group import (
    DEAD_LETTER_ID,
    GROUP,
    TASK,
    TOPIC,
    WAITING_JOB_ID,
    admin,
    common_options,
    run_admin,
)
from dledger_py.cli.admin.offsets import warn_about_retries
from dledger_py.cli.terminal.confirmation import DRY_RUN, NO_CONFIRMATION, confirm_changes
from dledger_py.cli.terminal.output import print_result
from dledger_py.remoting.commands.job_ids import JobId

OPTIONAL_GROUP: Final = click.option(
    "-g", "--groupName", "group", default="", help="Consumer group name. A retry requires it."
)
WAITING_JOB: Final = click.option(
    "-i", "--id", "job", type=WAITING_JOB_ID, required=True, help="The job's id."
)


@admin.command("runJob")
@common_options
@OPTIONAL_GROUP
@WAITING_JOB
@DRY_RUN
def run_job(as_json: bool, group: str, job: JobId, dry_run: bool) -> None:
    """Deliver a retrying or scheduled message now."""
    _end_wait(group, job, cancel=False, as_json=as_json, dry_run=dry_run)


@admin.command("cancelJob")
@common_options
@OPTIONAL_GROUP
@WAITING_JOB
@DRY_RUN
def cancel_job(as_json: bool, group: str, job: JobId, dry_run: bool) -> None:
    """Drop a retrying or scheduled message."""
    _end_wait(group, job, cancel=True, as_json=as_json, dry_run=dry_run)


def _end_wait(group: str, job: JobId, *, cancel: bool, as_json: bool, dry_run: bool) -> None:
    action = job_actions.cancel if cancel else job_actions.run_now
    result = run_admin(action, group, job, dry_run=dry_run)
    subject = f"the retry of message {result.message_id} for consumer group {group}"
    if result.is_scheduled:
        subject = f"scheduled message {result.message_id} for every reader of topic {job.topic}"
    verbs = ("cancelled", "would cancel") if cancel else ("released", "would release")
    text = f"{verbs[dry_run]} {subject}{'' if cancel else ', so that it runs now'}"
    fields = {"messageId": result.message_id, "scheduled": result.is_scheduled}
    print_result({"id": str(job), **fields, "dryRun": dry_run}, text, as_json=as_json)


@admin.command("purgeQueue")
@common_options
@GROUP
@TOPIC
@click.option(
    "--scheduled",
    is_flag=True,
    help="Also drop the topic's scheduled messages, which affects every consumer group.",
)
@DRY_RUN
@NO_CONFIRMATION
def purge_queue(
    as_json: bool, group: str, topic: str, scheduled: bool, dry_run: bool, force: bool
) -> None:
    """Drop a group's backlog and retries in a topic."""

    def purge(*, dry_run: bool) -> Purge:
        return run_admin(job_actions.purge, group, topic, scheduled=scheduled, dry_run=dry_run)

    if not (dry_run or force):
        confirm_changes(of_purge(purge(dry_run=True)), ask=True)
    result = purge(dry_run=dry_run)
    keys = ("ready", "in_flight", "retrying", "blocked", "scheduled")
    counts = result.counts and {key: getattr(result.counts, key) for key in keys}
    document = {"group": group, "topic": topic, "counts": counts, "dryRun": dry_run}
    text = f"{'would drop' if dry_run else 'dropped'} {describe_purge(result)}"
    print_result(document, text, as_json=as_json)
    if not dry_run:
        warn_about_retries(group, topic, "the purge")


@admin.command("discardDeadLetters")
@common_options
@GROUP
@click.option("-i", "--id", "job", type=DEAD_LETTER_ID, help="Discard this dead letter.")
@TASK
@click.option("--all", "discard_all", is_flag=True, help="Discard all current dead letters.")
@DRY_RUN
@NO_CONFIRMATION
def discard_dead_letters(
    as_json: bool,
    group: str,
    job: JobId | None,
    task: str | None,
    discard_all: bool,
    dry_run: bool,
    force: bool,
) -> None:
    """Discard some or all of a group's dead letters."""
    if discard_all + (job is not None) + (task is not None) != 1:
        raise click.UsageError("specify either --id, --task or --all")

    def discard(preview: Discard | None, *, dry_run: bool) -> Discard:
        if job is not None:
            return run_admin(job_actions.discard_dead_letter, group, job, dry_run=dry_run)
        return run_admin(
            job_actions.discard_all_dead_letters, group, task=task, preview=preview, dry_run=dry_run
        )

    preview = discard(None, dry_run=True) if job is None and not (dry_run or force) else None
    if preview is not None:
        confirm_changes(of_discard(preview, group), ask=True)
    result = discard(preview, dry_run=dry_run)
    if task is not None and not result.dead + result.resent:
        raise UnknownName(qualified(f"consumer group {group} has no dead letter of task {task!r}"))
    document = {"dead": result.dead, "resent": result.resent, "dryRun": dry_run}
    text = f"{'would discard' if dry_run else 'discarded'} {describe_discard(result, group)}"
    print_result(document, text, as_json=as_json)
