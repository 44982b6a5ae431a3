"""The `dledger admin` commands that move or copy a consumer group's offsets."""

from collections import Counter
from contextlib import nullcontext, suppress
from typing import Any, Final

import click

from dledger_py.admin import Admin, UnknownName, groups, message_states, partial_results
from dledger_py.admin.consumers import reset_preview
from dledger_py.admin.consumers.reset_preview import ResetPreview
from dledger_py.cli.admin.command_group import TOPIC, admin, common_options, run_admin
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import TIMESTAMP
from dledger_py.cli.terminal.confirmation import FORCE, confirm_changes
from dledger_py.cli.terminal.output import (
    Field,
    hint,
    hint_at_empty_levels,
    print_queues,
    print_records,
    print_result,
)
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.gaps import Gaps
from dledger_py.values.times import MARKER_MAX, format_time

GROUP: Final = click.option(
    "-g", "--group", "--groupName", "group", required=True, help="Consumer group name."
)
DRY_RUN: Final = click.option(
    "--dry-run", is_flag=True, help="Show how the offsets would move, and change nothing."
)

NEW_OFFSET_FIELDS = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("queueId", ">QID", "queue_id"),
    Field("offset", ">Offset", "offset"),
)

MOVE_FIELDS: Final = (
    *NEW_OFFSET_FIELDS[:2],
    Field("currentOffset", ">Current Offset", "before"),
    Field("offset", ">New Offset", "after"),
    Field("repeated", ">Repeated", lambda move: move.repeated if move.is_known else None),
    Field("skipped", ">Skipped", lambda move: move.skipped if move.is_known else None),
)


@admin.command("resetOffsetByTime")
@common_options
@GROUP
@TOPIC
@click.option(
    "-s",
    "--timestamp",
    "at_ms",
    type=TIMESTAMP,
    help="Reset to this store time, such as '2026-01-31 13:45', '2h ago', 'now' or seconds since "
    "1970. Use 0 for the oldest message, and -1 for the end of each queue.",
)
@click.option("-q", "--queue", "queue_id", type=Integer(0), help="Reset only this queue.")
@click.option("-o", "--offset", type=Integer(0), help="Reset to this offset. Requires -q or -l.")
@click.option(
    "-b", "--brokerName", "broker_name", help="Reset only the queues of this broker group."
)
@click.option("-l", "--liteTopic", "lite_topic", help="Reset a lite group in only this lite topic.")
@DRY_RUN
@FORCE
def reset_offset(
    as_json: bool, group: str, topic: str, dry_run: bool, force: bool, **options: Any
) -> None:
    """Reset the offsets of a consumer group.

    The group resumes consuming from a given time, or from a given offset in one queue. The command
    asks for confirmation if that skips unfinished messages.
    """
    target = {name: value for name, value in options.items() if value is not None}
    if ("at_ms" in target) == ("offset" in target):
        raise click.UsageError("specify either a time with -s or an offset with -o")
    if "offset" in target and not target.keys() & {"queue_id", "lite_topic"}:
        raise click.UsageError("-o requires a queue; specify it with -q")
    _reset(group, topic, target, as_json=as_json, dry_run=dry_run, force=force)


@admin.command("skipAccumulatedMessage")
@common_options
@GROUP
@TOPIC
@DRY_RUN
@FORCE
def skip(as_json: bool, group: str, topic: str, dry_run: bool, force: bool) -> None:
    """Skip a consumer group's backlog in a topic.

    The retries of pop consumers are dropped too. To drop all retries, use purgeQueue. The command
    asks for confirmation if there is anything to skip.
    """
    _reset(group, topic, {}, as_json=as_json, dry_run=dry_run, force=force)


def _reset(
    group: str, topic: str, target: dict[str, Any], *, as_json: bool, dry_run: bool, force: bool
) -> None:
    """Reset the offsets. `target` holds the keyword arguments of `groups.reset`."""
    target = {"at_ms": groups.END_OF_QUEUE_MS} | target
    change = f"{group} in {topic} to {_describe(target)}{_describe_scope(target)}"

    async def preview(admin: Admin) -> ResetPreview:
        await groups.any_settings(admin, group)  # This raises if the group does not exist.
        return await reset_preview.preview_reset(admin, group, topic, **target)

    if dry_run:
        _show_preview(run_admin(preview), f"reset {change}", as_json=as_json)
        return
    # Apache's brokers can reset a queue for which they report no progress.
    with suppress(UnknownName) if force else nullcontext():
        costs = run_admin(reset_preview.costs_of_reset, group, topic, **target)
        confirm_changes(costs, ask=not force)
    offsets = run_admin(groups.reset, group, topic, **target, force=True)
    empty = set() if as_json else run_admin(_empty_levels, topic)
    listed = [new for new in offsets if (new.broker_name, new.queue_id) not in empty]
    print_records(listed, NEW_OFFSET_FIELDS, as_json=as_json)
    hint_at_empty_levels(len(offsets) - len(listed))
    hint(f"reset {change}")
    if target["at_ms"] < 0 and "offset" not in target:  # A replay may still be cancelling retries.
        warn_about_retries(group, topic, "a reset")


def warn_about_retries(group: str, topic: str, change: str) -> None:
    """Name the retries that a consumer group still has after *change*, and how to drop them."""
    due, waiting = run_admin(_retries, group, topic)
    for name, count in due:
        is_shared = name == f"%RETRY%{group}"
        advice = " in all topics of the group; to skip all of" if is_shared else "; to skip"
        hint(
            f"{change} does not affect some retries, of which {count:,} are due{advice} them, run "
            f"skipAccumulatedMessage -g {group} -t '{name}'"
        )
    if waiting:
        hint(
            f"{waiting:,} failed messages wait for their retry; to drop them with the backlog, run "
            f"purgeQueue -g {group} -t '{topic}'"
        )


async def _empty_levels(admin: Admin, topic: str) -> set[tuple[str, int]]:
    """Return the broker group and the id of each priority level that is known to be empty."""
    with suppress(ClientError, UnknownName), partial_results():
        queues = await admin.topic_status(topic)
        return {(queue.broker_name, queue.queue_id) for queue in queues if queue.is_empty_level}
    return set()


async def _retries(admin: Admin, group: str, topic: str) -> tuple[list[tuple[str, int]], int]:
    """Return the lag in each retry topic that serves a topic, and the number of waiting retries."""
    names, lags, waiting = {f"%RETRY%{group}", f"%RETRY%{group}+{topic}"}, Counter[str](), 0
    # This is only advice, and the user may not have permission to see the lag.
    with suppress(ClientError, UnknownName), partial_results():
        for queue in (await admin.consumer_progress(group)).queues:
            if queue.topic in names and queue.topic != topic and queue.lag > 0:
                lags[queue.topic] += queue.lag
        if counts := await message_states.counts(admin, group, topic=topic):
            waiting = counts.total.retrying
    return sorted(lags.items()), waiting


def _describe(target: dict[str, Any]) -> str:
    if "offset" in target:
        return f"offset {target['offset']}"
    if target["at_ms"] < 0:
        return "the end"
    return "the oldest message" if target["at_ms"] <= MARKER_MAX else format_time(target["at_ms"])


def _describe_scope(target: dict[str, Any]) -> str:
    labels = {"lite_topic": "lite topic", "queue_id": "queue", "broker_name": "broker group"}
    parts = [f"{label} {target[key]}" for key, label in labels.items() if key in target]
    return f", only in {' of '.join(parts)}" if parts else ""


def _show_preview(preview: ResetPreview, change: str, *, as_json: bool) -> None:
    print_queues(preview.moves, MOVE_FIELDS, as_json=as_json)
    if preview.is_known:
        effect = f"messages repeated: {preview.repeated:,}, skipped: {preview.skipped:,}"
    else:
        effect = "the new offsets in lite topics are found only during the reset"
    hint(f"this was a dry run; the command would {change} ({effect})")
    confirm_changes(preview.consequences, ask=False)


@admin.command("cloneGroupOffset")
@common_options
@click.option(
    "-s", "--srcGroup", "source", required=True, help="The consumer group to copy offsets from."
)
@click.option(
    "-d", "--destGroup", "destination", required=True, help="The consumer group to copy offsets to."
)
@click.option("-t", "--topic", required=True, help="Copy the offsets for this topic.")
@click.option(
    "-o",
    "--offline",
    type=bool,
    default=True,
    show_default=True,
    help="Whether to copy the offsets even if no consumer is online.",
)
@DRY_RUN
@FORCE
def clone_offsets(
    as_json: bool,
    source: str,
    destination: str,
    topic: str,
    offline: bool,
    dry_run: bool,
    force: bool,
) -> None:
    """Copy a topic's offsets to another consumer group.

    The command asks for confirmation if that group would skip unfinished messages.
    """

    async def check(admin: Admin) -> None:
        progress = await admin.consumer_progress(source, topic=topic)
        if not any(Gaps(queue.gaps).rank(queue.consumer_offset) for queue in progress.queues):
            raise UnknownName(
                f"consumer group {source!r} has not consumed any messages from topic {topic!r}"
            )
        if dry_run or not force:
            await groups.any_settings(admin, destination)  # This raises for an unknown group.

    run_admin(check)
    names = source, destination, topic
    if dry_run:
        preview = run_admin(reset_preview.preview_clone, *names, offline=offline)
        change = f"copy the offsets of {source} in {topic} to {destination}"
        _show_preview(preview, change, as_json=as_json)
        return
    with suppress(UnknownName) if force else nullcontext():
        costs = run_admin(reset_preview.costs_of_clone, *names, offline=offline)
        confirm_changes(costs, ask=not force)
    run_admin(groups.clone, *names, offline=offline, force=True)
    document = {"srcGroup": source, "destGroup": destination, "topic": topic}
    text = f"copied the offsets of {source} in topic {topic} to {destination}"
    print_result(document, text, as_json=as_json)
