"""The `dledger admin` commands for consumer groups."""

import json
import re
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

import click

from dledger_py.admin import (
    Admin,
    GroupProgress,
    UnknownName,
    groups,
    message_states,
    partial_results,
)
from dledger_py.admin.base import progress_at
from dledger_py.admin.consumers import message_groups
from dledger_py.admin.consumers.unread_queues import unread_lagging_queues
from dledger_py.admin.costs import unfinished
from dledger_py.admin.definitions.retry_policies import format_policy, parse_policy
from dledger_py.admin.definitions.units import describe_attributes
from dledger_py.admin.names import Kind, require
from dledger_py.admin.requests.config_tables import read_groups
from dledger_py.admin.requests.requester import map_concurrently, preferred_address
from dledger_py.cli.admin.command_group import (
    ATTRIBUTES,
    GROUP,
    QUERIED_CLUSTER,
    TOPIC,
    admin,
    common_options,
    run_admin,
    target_options,
)
from dledger_py.cli.admin.message_states import (
    STATE_COLUMNS,
    counts_document,
    state_cells,
    warn_if_incomplete,
)
from dledger_py.cli.admin.new_names import confirm_new_name
from dledger_py.cli.admin.topics import warn_about_unread
from dledger_py.cli.options.declarations import Decorator, Parsed, usage_errors
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import format_timestamp
from dledger_py.cli.terminal.confirmation import DRY_RUN, FORCE, confirm_changes
from dledger_py.cli.terminal.output import (
    Field,
    as_document,
    hint,
    print_json,
    print_queues,
    print_result,
    print_table,
    say,
)
from dledger_py.client.errors import ClientError, NoRoute
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.message_states import MessageCounts

RETRY_POLICY = Parsed("policy", parse_policy)
"""A retry policy, given as its delays or as a JSON object."""


def _setting(short: str, long: str, kind: Any, help_text: str) -> Decorator:
    """Return an option for the attribute of `GroupConfig` that has its name in snake case."""
    attribute = re.sub("(?=[A-Z])", "_", long.removeprefix("--")).lower()
    return click.option(short, long, attribute, type=kind, help=help_text)


@admin.command("updateSubGroup")
@common_options
@target_options
@GROUP
@_setting("-s", "--consumeEnable", bool, "Whether the group may consume messages.")
@_setting(
    "-m", "--consumeFromMinEnable", bool, "Value of RocketMQ's consumeFromMinEnable group setting."
)
@_setting(
    "-d", "--consumeBroadcastEnable", bool, "Whether the group may consume in broadcasting mode."
)
@_setting("-o", "--consumeMessageOrderly", bool, "Whether the group consumes messages in order.")
@_setting("-q", "--retryQueueNums", Integer(0), "Number of queues in the retry topic.")
@_setting(
    "-r", "--retryMaxTimes", Integer(), "Number of retries before a message becomes a dead letter."
)
@_setting(
    "-p",
    "--groupRetryPolicy",
    RETRY_POLICY,
    "Retry delays, such as '10s, 1m, 5m' or '5s to 2h, factor 2', or RocketMQ's JSON.",
)
@_setting("-i", "--brokerId", Integer(), "Value of RocketMQ's brokerId group setting.")
@_setting(
    "-w",
    "--whichBrokerWhenConsumeSlowly",
    Integer(),
    "Value of RocketMQ's whichBrokerWhenConsumeSlowly group setting.",
)
@click.option(
    "-a",
    "--notifyConsumerIdsChanged",
    "notify_consumer_ids_changed_enable",
    type=bool,
    help="Whether to notify consumers when others join or leave the group.",
)
@click.option(
    "--attributes",
    type=ATTRIBUTES,
    default="",
    help="Attributes to set or remove, as +key=value,-key. For example, +lite.bind.topic=Sessions.",
)
@FORCE
def update_group(
    as_json: bool,
    broker: str | None,
    cluster: str | None,
    group: str,
    attributes: str,
    force: bool,
    **options: Any,
) -> None:
    """Create or update a consumer group.

    Settings that you do not specify keep their current values. The command asks for confirmation if
    the change would strand or reorder messages, or if the name of a new group looks like a
    misspelling of another one.
    """
    changes = {name: value for name, value in options.items() if value is not None}

    with usage_errors("--attributes"):
        fields = {**changes, "attributes": groups.attribute_changes(attributes)}
    addresses = run_admin(Admin.masters, cluster, broker)
    others = run_admin(_comparable_groups, addresses[0], group)
    similar = confirm_new_name("consumer group", group, others, ask=not force)
    confirm_changes(run_admin(groups.preview_update, addresses, group, fields), ask=not force)
    created_by_address = run_admin(
        groups.create_or_update,
        group,
        changes,
        attributes=attributes,
        cluster=cluster,
        broker_address=broker,
        force=True,
    )
    is_new, described = all(created_by_address.values()), _describe(changes, attributes)
    if as_json:
        details = {"created": is_new, "similarGroup": similar, "changes": described}
        print_json({"group": group, "brokers": list(created_by_address), **details})
        return
    for address, created in created_by_address.items():
        change = "create subscription group to" if created else "update subscription group on"
        say(f"{change} {address} success.")
    verb = "Created the new consumer group" if is_new else "Updated consumer group"
    say(f"{verb} {group}{': ' if described else ''}{'; '.join(described)}.")


async def _comparable_groups(admin: Admin, address: str, group: str) -> Collection[str]:
    """Return the consumer groups that may have been meant, or none if this one exists."""
    try:
        with partial_results():  # The command has already reported the missing broker groups.
            return () if await groups.is_known(admin, group) else await read_groups(admin, address)
    except ClientError:  # A user may be allowed to create a group, but not to list the others.
        return ()


def _describe(changes: dict[str, Any], attributes: str) -> list[str]:
    """Describe the given settings as they were understood, under the names of their options."""
    labels = {option.name: option.opts[-1].lstrip("-") for option in update_group.params}
    parts = []
    for name, value in changes.items():
        text = format_policy(value) if isinstance(value, dict) else str(value).lower()
        parts.append(f"{labels[name]} = {text}")
    return parts + describe_attributes(attributes)


@admin.command("deleteSubGroup")
@common_options
@target_options
@GROUP
@click.option(
    "-r",
    "--removeOffset",
    "clean",
    type=bool,
    default=False,
    help="Whether to also delete the group's offsets, retries and dead letters (true or false).",
)
@DRY_RUN
@FORCE
def delete_group(
    as_json: bool,
    broker: str | None,
    cluster: str | None,
    group: str,
    clean: bool,
    dry_run: bool,
    force: bool,
) -> None:
    """Delete a consumer group.

    The command asks for confirmation if the group has unfinished work. If the group has running
    consumers, their next heartbeat will recreate it.
    """
    delete = partial(groups.delete, clean=clean, cluster=cluster, broker_address=broker, force=True)
    addresses = run_admin(delete, group, dry_run=True)
    costs = run_admin(unfinished.of_group_deletion, addresses, group, clean=clean)
    confirm_changes(costs, ask=not (force or dry_run))
    if dry_run:
        lines = [
            f"Would delete {group} from {address}. Nothing was changed." for address in addresses
        ]
    else:
        addresses = run_admin(delete, group)
        lines = [f"delete subscription group from {address} success." for address in addresses]
    print_result({"group": group, "brokers": addresses}, *lines, as_json=as_json)
    if not addresses:
        scope = f"on {broker}" if broker else f"in {cluster or 'the cluster'}"
        raise UnknownName(f"consumer group {group!r} does not exist {scope}; nothing was deleted")


@admin.command("unsubscribeGroup")
@common_options
@GROUP
@TOPIC
@click.option("-c", "--clusterName", "cluster", help="Cluster name, if there are several.")
@click.option("--dry-run", is_flag=True, help="Only count the messages that would be released.")
@FORCE
def unsubscribe_group(
    as_json: bool, group: str, topic: str, cluster: str | None, dry_run: bool, force: bool
) -> None:
    """Unsubscribe a consumer group from one topic.

    The group loses its offsets and pop retries in the topic, and retention stops waiting for it.
    Its running consumers must not subscribe to the topic. The command asks for confirmation if the
    group has unfinished work in the topic.
    """

    unsubscribe = partial(Admin.unsubscribe, cluster=cluster, force=True)
    count = run_admin(unsubscribe, group, topic, dry_run=True)
    if count is not None:
        addresses = run_admin(Admin.masters, cluster, None)
        costs = run_admin(unfinished.of_unsubscribing, addresses, group, topic)
        confirm_changes(costs, ask=not (force or dry_run))
    if not dry_run:
        count = run_admin(unsubscribe, group, topic)
    if count is None:
        raise UnknownName(f"consumer group {group!r} is not subscribed to topic {topic!r}")
    if as_json:
        print_json({"group": group, "topic": topic, "releasedMessages": count, "dryRun": dry_run})
        return
    verb, noun = "would unsubscribe" if dry_run else "unsubscribed", "message" + "s" * (count != 1)
    say(f"{verb} {group} from {topic}, releasing {count:,} unconsumed {noun}")


@admin.command("getConsumerConfig")
@common_options
@GROUP
@QUERIED_CLUSTER
def group_settings(as_json: bool, group: str, cluster: str | None) -> None:
    """Show the settings of a consumer group.

    The settings are listed for each broker group in which the consumer group exists.
    """
    results = run_admin(groups.settings, group, cluster=cluster)
    if as_json:
        print_json([{"brokerName": entry.broker_name} | plain(entry.config) for entry in results])
        return
    for group_config in results:
        say(group_config.broker_name, style="bold")
        print_table(
            ["Key", "Value"],
            [
                (key, value if isinstance(value, str) else json.dumps(value))
                for key, value in plain(group_config.config).items()
            ],
        )


QUEUE_LAG_FIELDS = (
    Field("topic", "Topic", "topic"),
    Field("brokerName", "Broker Name", "broker_name"),
    Field("queueId", ">QID", "queue_id"),
    Field("brokerOffset", ">Broker Offset", "broker_offset"),
    Field("consumerOffset", ">Consumer Offset", "consumer_offset"),
    Field("diff", ">Diff", "lag"),
    Field("inflight", ">Inflight", "inflight"),
    Field("lastTimestamp", "LastTime", "last_ms", format_timestamp),
)


@admin.command("consumerProgress")
@common_options
@click.option(
    "-g", "--groupName", "group", help="Consumer group name. Defaults to all consumer groups."
)
@click.option("-t", "--topicName", "topic", help="Show only this topic.")
@click.option("-c", "--cluster", "cluster", help="Query only the brokers of this cluster.")
def consumer_progress(
    as_json: bool, group: str | None, topic: str | None, cluster: str | None
) -> None:
    """Show the offsets of consumer groups, and how many messages are in each state."""

    async def selected_groups(admin: Admin) -> Sequence[str]:
        if group is not None:
            return [group]
        try:
            return await (
                admin.topic_readers(topic, cluster=cluster) if topic else groups.names(admin)
            )
        except NoRoute:
            return []

    async def request(admin: Admin) -> list[tuple[GroupProgress, MessageCounts | None]]:
        names = await selected_groups(admin)
        brokers = await admin.broker_groups(cluster, topic=topic) if names else ()
        addresses = list(map(preferred_address, brokers))

        async def query(name: str) -> tuple[GroupProgress, MessageCounts | None] | None:
            try:
                progress = await progress_at(admin, addresses, name, topic)
            except UnknownName:  # It may have consumed nothing, or only its retry topic remains.
                if group is not None:
                    raise
                return None
            return progress, await message_states.counts_at(admin, addresses, name, topic)

        entries = list(filter(None, await map_concurrently(names, query)))
        queues = [queue for entry, _counts in entries for queue in entry.queues]
        if topic and not queues:
            await require(admin, Kind.TOPIC, topic)
        warn_about_unread(await unread_lagging_queues(admin, queues))
        return entries

    results = run_admin(request)
    warn_if_incomplete(*(counts for _entry, counts in results))
    if as_json:
        print_json(
            [_progress(entry) | {"states": counts_document(counts)} for entry, counts in results]
        )
    elif group is None:
        _print_groups(results)
    else:
        _print_progress(*results[0])
    for entry, _counts in results:
        if entry.model == "CLUSTERING":  # Stopped consumers may be about to return.
            _hint_at_unsubscribing(entry)


def _hint_at_unsubscribing(progress: GroupProgress) -> None:
    """Say how to release the topics that a group holds without consuming them."""
    for topic in progress.idle_topics:
        hint(
            f"{progress.group} holds the messages of {topic}, but no running consumer subscribes "
            f"to it; to release them, run unsubscribeGroup -g {progress.group} -t {topic}"
        )


def _print_groups(results: list[tuple[GroupProgress, MessageCounts | None]]) -> None:
    has_states = any(counts is not None for _progress, counts in results)
    rows = []
    for entry, counts in results:
        total = counts.total if counts and entry.model != "BROADCASTING" else None
        row = [entry.group, entry.online, entry.model, f"{entry.consume_tps:.2f}", entry.lag]
        rows.append([*row, *state_cells(total)] if has_states else row)
    headings = ("Group", ">Count", "Model", ">TPS", ">Diff Total")
    print_table([*headings, *(STATE_COLUMNS if has_states else ())], rows)


def _print_progress(progress: GroupProgress, counts: MessageCounts | None) -> None:
    print_queues(progress.queues, QUEUE_LAG_FIELDS, as_json=False)
    if rows := [(*key, lag) for key, lag in progress.lag_by_priority.items() if lag]:
        say()
        print_table(["Topic", ">Priority", ">Diff"], rows)
    if any(queue.is_lite for queue in progress.queues):
        hint("queue -1 is the sum of all lite topics; getLiteGroupInfo shows individual ones")
    say(f"\nConsume TPS: {progress.consume_tps:.2f}")
    say(f"Consume Diff Total: {progress.lag}")
    say(f"Consume Inflight Total: {progress.inflight}")
    if counts is not None and counts.topics:
        say("\nThe totals above count from the committed offsets. The messages' states are:")
        print_table(
            ["Topic", *STATE_COLUMNS],
            [(row.topic, *state_cells(row)) for row in counts.topics],
        )


def _progress(progress: GroupProgress) -> dict[str, Any]:
    priorities = [
        {"topic": topic, "priority": priority, "diff": lag}
        for (topic, priority), lag in progress.lag_by_priority.items()
    ]
    return {
        "group": progress.group,
        "online": progress.online,
        "model": progress.model,
        "consumeTps": progress.consume_tps,
        "diffTotal": progress.lag,
        "inflightTotal": progress.inflight,
        "idleTopics": list(progress.idle_topics),
        "queues": [as_document(queue, QUEUE_LAG_FIELDS) for queue in progress.queues],
    } | ({"priorities": priorities} if priorities else {})


@admin.command("blockedMessageGroups")
@common_options
@GROUP
@TOPIC
@click.option(
    "-k",
    "--topK",
    "top",
    type=Integer(0),
    default=20,
    show_default=True,
    help="Length of the list.",
)
def blocked_message_groups(as_json: bool, group: str, topic: str, top: int) -> None:
    """List the message groups that wait for an acknowledgement.

    This applies to consumer groups that keep order per message group. The message groups with the
    most failed attempts are listed first.
    """
    blocked = run_admin(message_groups.blocked_groups, group, topic, max_count=top)
    if blocked.full_queues:
        hint(f"queues with a full look-ahead: {blocked.full_queues}; new message groups wait there")
    if as_json:
        print_json(plain(blocked))
        return
    print_table(
        ["Message Group", "Broker Name", ">QID", ">First Offset", ">Failed Attempts", ">Waiting"],
        [
            (
                "(unknown)" if row.message_group is None else row.message_group or "(none)",
                *(row.broker_name, row.queue_id, row.first_offset),
                *(row.failed_attempts, row.waiting_messages),
            )
            for row in blocked.groups
        ],
    )
    say(f"\nBlocked Total: {blocked.count}")
    say(f"Waiting Total: {blocked.waiting_messages}")
