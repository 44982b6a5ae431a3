"""The `dledger admin` commands that move or copy a consumer group's offsets."""

from typing import TYPE_CHECKING

import click

from dledger_py.cli.admin_group import TOPIC, admin, common_options, run_admin
from dledger_py.cli.output import Field, print_json, print_records, say
from dledger_py.cli.timestamps import TIMESTAMP

if TYPE_CHECKING:
    from dledger_py.admin import Admin

NEW_OFFSET_FIELDS = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("queueId", ">QID", "queue_id"),
    Field("offset", ">Offset", "offset"),
)


@admin.command("resetOffsetByTime")
@common_options
@click.option("-g", "--group", "--groupName", "group", required=True, help="Consumer group name.")
@TOPIC
@click.option(
    "-s",
    "--timestamp",
    "at_ms",
    type=TIMESTAMP,
    help="Reset to this store time: 'now', milliseconds since 1970, or a time such as "
    "'2026-01-31 13:45:00'. Use -1 for the end of each queue.",
)
@click.option("-q", "--queue", "queue_id", type=click.IntRange(0), help="Reset only this queue.")
@click.option(
    "-o", "--offset", type=click.IntRange(0), help="Reset to this offset. Requires -q or -l."
)
@click.option("-b", "--brokerName", "broker", help="Reset only the queues of this broker group.")
@click.option("-l", "--liteTopic", "lite_topic", help="Reset a lite group in only this lite topic.")
def reset_offset(
    name_servers: str,
    as_json: bool,
    group: str,
    topic: str,
    at_ms: int | None,
    queue_id: int | None,
    offset: int | None,
    broker: str | None,
    lite_topic: str | None,
) -> None:
    """Reset the offsets of a consumer group.

    The group resumes consuming from a given time, or from a given offset in one queue.
    """
    if (at_ms is None) == (offset is None):
        raise click.UsageError("specify either a time with -s or an offset with -o")
    if offset is not None and queue_id is None and lite_topic is None:
        raise click.UsageError("-o requires a queue; specify it with -q")
    _reset(name_servers, as_json, group, topic, at_ms, queue_id, offset, broker, lite_topic)


@admin.command("skipAccumulatedMessage")
@common_options
@click.option("-g", "--group", "--groupName", "group", required=True, help="Consumer group name.")
@TOPIC
def skip(name_servers: str, as_json: bool, group: str, topic: str) -> None:
    """Skip a consumer group's backlog in a topic."""
    _reset(name_servers, as_json, group, topic, -1, None, None, None)


def _reset(
    name_servers: str,
    as_json: bool,
    group: str,
    topic: str,
    at_ms: int | None,
    queue_id: int | None,
    offset: int | None,
    broker: str | None,
    lite_topic: str | None = None,
) -> None:
    from dledger_py.admin import groups

    new_offsets = run_admin(
        name_servers,
        lambda admin: groups.reset(
            admin,
            group,
            topic,
            at_ms=groups.END_OF_QUEUE_MS if at_ms is None else at_ms,
            queue_id=-1 if queue_id is None else queue_id,
            offset=groups.NO_OFFSET if offset is None else offset,
            broker_name=broker,
            lite_topic=lite_topic,
        ),
    )
    print_records(new_offsets, NEW_OFFSET_FIELDS, as_json=as_json)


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
def clone_offsets(
    name_servers: str, as_json: bool, source: str, destination: str, topic: str, offline: bool
) -> None:
    """Copy a topic's offsets to another consumer group."""

    async def request(admin: "Admin") -> None:
        from dledger_py.admin import UnknownName, groups

        progress = await admin.consumer_progress(source, topic=topic)
        if not any(queue.consumer_offset for queue in progress.queues):
            raise UnknownName(
                f"consumer group {source!r} has not consumed any messages from topic {topic!r}"
            )
        await groups.clone(admin, source, destination, topic, offline=offline)

    run_admin(name_servers, request)
    if as_json:
        print_json({"srcGroup": source, "destGroup": destination, "topic": topic})
    else:
        say(f"copied the offsets of {source} in topic {topic} to {destination}")
