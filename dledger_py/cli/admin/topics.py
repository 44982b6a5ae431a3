"""The `dledger admin` commands for topics, with the same names and options as in mqadmin."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click
from attrs import frozen

from dledger_py.admin import (
    Admin,
    GroupsMissing,
    QueueState,
    UnknownName,
    message_states,
    partial_results,
    retention,
)
from dledger_py.admin.base import place_everywhere, topic_configs
from dledger_py.admin.consumers.unread_queues import UnreadQueues, unread_queues
from dledger_py.admin.costs import plans
from dledger_py.admin.costs.check import Consequence
from dledger_py.admin.definitions import definitions
from dledger_py.admin.definitions.topic_shapes import topic_shape
from dledger_py.admin.definitions.units import (
    describe_attributes,
    format_retention,
    parse_retention,
)
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.admin.requests.requester import edit_concurrently
from dledger_py.admin.retention import Shortening, TopicRetention
from dledger_py.cli.admin.command_group import (
    ATTRIBUTES,
    CLUSTER,
    TOPIC,
    admin,
    common_options,
    report_missing_hosts,
    run_admin,
    target_options,
)
from dledger_py.cli.admin.message_states import warn_if_incomplete
from dledger_py.cli.admin.new_names import confirm_new_name
from dledger_py.cli.options.declarations import usage_errors
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import format_timestamp
from dledger_py.cli.terminal.confirmation import DRY_RUN, FORCE, confirm_changes
from dledger_py.cli.terminal.output import (
    Field,
    hint,
    print_json,
    print_queues,
    print_records,
    print_result,
    print_table,
    say,
)
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.message_states import MessageCounts
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.values.sizes import format_size

QUEUES: Final = Integer(0, 65_536)
"""The range of queue counts that a broker accepts. RocketMQ's brokers have no upper limit."""

PRIORITIES: Final = Integer(-1_000_000, 1_000_000)
"""The values that a broker accepts for the attribute `priority.lowest`."""


@frozen(kw_only=True)
class TopicUpdate:
    """The arguments and the consequences of `updateTopic`."""

    attributes: Mapping[str, str]
    """The attribute changes for each broker address, as `+key=value,-key`."""
    existing: Mapping[str, TopicConfig]
    """The topic's settings at the brokers that already have it, by address."""
    consequences: Sequence[Consequence]


@admin.command("topicList")
@common_options
@click.option(
    "-c",
    "--clusterModel",
    "by_cluster",
    is_flag=True,
    help="Also show the cluster and consumer groups of each topic.",
)
def topic_list(as_json: bool, by_cluster: bool) -> None:
    """List all topics.

    The list includes system topics and the retry and dead-letter topics of consumer groups.
    """
    if not by_cluster:
        topics = run_admin(Admin.topic_list)
        print_result(list(topics), *topics, as_json=as_json)
        return
    entries = run_admin(Admin.topic_groups)
    if as_json:
        print_json([{"cluster": c, "topic": t, "groups": list(groups)} for c, t, groups in entries])
        return
    rows = [(c, t, group) for c, t, groups in entries for group in groups or ("",)]
    print_table(["Cluster Name", "Topic", "Consumer Group"], rows)


@admin.command("topicRoute")
@common_options
@TOPIC
def topic_route(as_json: bool, topic: str) -> None:
    """Show the brokers and queue counts of a topic."""
    with suppress(GroupsMissing):  # The route may exist although none of its groups responds.
        report_missing_hosts(topic)
    route = run_admin(Admin.topic_route, topic)
    if as_json:
        print_json(plain(route))
        return
    groups = {group.broker_name: group for group in route.broker_datas}
    rows = []
    for queues in route.queue_datas:
        group = groups.get(queues.broker_name) or BrokerData(broker_name=queues.broker_name)
        settings = queues.read_queue_nums, queues.write_queue_nums, queues.perm
        addresses = " ".join(f"{id_}={at}" for id_, at in sorted(group.broker_addrs.items()))
        rows.append((group.cluster, queues.broker_name, *settings, addresses))
    print_table(["Cluster", "Broker Name", ">Read", ">Write", ">Perm", "Addresses"], rows)


QUEUE: Final = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("queueId", ">QID", "queue_id"),
    Field("minOffset", ">Min Offset", "min_offset"),
    Field("maxOffset", ">Max Offset", "max_offset"),
    Field("lastUpdated", "Last Updated", "last_update_ms", format_timestamp),
)


@admin.command("topicStatus")
@common_options
@TOPIC
def topic_status(as_json: bool, topic: str) -> None:
    """Show the offsets of each queue of a topic, and how many messages are scheduled for it."""

    async def request(admin: Admin) -> tuple[tuple[QueueState, ...], MessageCounts | None]:
        queues = await admin.topic_status(topic)
        warn_about_unread(await unread_queues(admin, topic))
        return queues, await message_states.scheduled(admin, topic)

    queues, counts = run_admin(request)
    print_queues(queues, QUEUE, as_json=as_json)
    warn_if_incomplete(counts)
    if counts is not None and counts.total.scheduled:
        hint(f"delayed messages that are scheduled for this topic: {counts.total.scheduled:,}")


@admin.command("topicRetention")
@common_options
@TOPIC
def topic_retention(as_json: bool, topic: str) -> None:
    """Show the retention rule and the stored size of a topic.

    To change the rule, use updateTopic --retention.
    """

    def rule_text(row: TopicRetention) -> str:
        keeps = row.rule is None and row.storage is not None and row.storage.keeps_unfinished
        return format_retention(row.rule) + " (keeps unfinished)" * keeps

    fields = (
        Field("brokerName", "Broker Name", "broker_name"),
        Field("retention", "Retention", lambda row: format_retention(row.rule), text=rule_text),
        _stored("logMessages", ">Log Messages", "log_messages"),
        _stored("logBytes", ">Log Size", "log_bytes"),
        _stored("archiveMessages", ">Archived Messages", "archive_messages"),
        _stored("archiveBytes", ">Archive Size", "archive_bytes"),
    )
    rows = run_admin(retention.status, topic)
    print_records(rows, fields, as_json=as_json)


def _stored(name: str, column: str, attribute: str) -> Field:
    """Return a field of `TopicStorage`. Sizes have units in a table, but not in JSON."""

    def cell(number: int | None) -> object:
        return format_size(number) if number is not None and name.endswith("Bytes") else number

    return Field(name, column, lambda row: getattr(row.storage, attribute, None), cell)


@admin.command("updateTopic")
@common_options
@target_options
@TOPIC
@click.option(
    "--queues",
    type=Integer(1, 65_536),
    help="Number of queues in each broker group. A new topic has 8 by default.",
)
@click.option(
    "--fifo", is_flag=True, help="Make it a FIFO topic, which keeps each message group in order."
)
@click.option(
    "--priority-levels",
    type=Integer(1, 65_536),
    help="Make it a priority topic with this number of levels. Each level is one queue.",
)
@click.option(
    "--lowest-priority",
    type=PRIORITIES,
    help="With --priority-levels, the number that tools show for the lowest level instead of 0.",
)
@click.option("--lite", is_flag=True, help="Make it a parent topic for lite topics.")
@click.option(
    "-r",
    "--readQueueNums",
    "read",
    type=QUEUES,
    help="Number of read queues only, as in mqadmin. --queues sets both numbers.",
)
@click.option(
    "-w",
    "--writeQueueNums",
    "write",
    type=QUEUES,
    help="Number of write queues only, as in mqadmin.",
)
@click.option(
    "-p",
    "--perm",
    type=click.Choice(["2", "4", "6"]),
    help="Permission: 2 for write, 4 for read, 6 for read and write. A new topic has 6 by default.",
)
@click.option("-o", "--order", type=bool, help="Whether the topic is ordered.")
@click.option(
    "-a",
    "--attributes",
    type=ATTRIBUTES,
    default="",
    help="Attributes to set or remove, as +key=value,-key.",
)
@click.option(
    "--retention",
    "rule",
    metavar="RULE",
    help="How long messages are kept, such as 7d, 20GiB, '7d,20GiB', 'until consumed,30d' or "
    "forever. With default, the broker's settings apply.",
)
@DRY_RUN
@FORCE
def update_topic(
    as_json: bool,
    broker: str | None,
    cluster: str | None,
    topic: str,
    dry_run: bool,
    force: bool,
    **settings: Any,
) -> None:
    """Create or update a topic.

    \b
    dledger admin updateTopic -t Orders --queues 8
    dledger admin updateTopic -t Payments --fifo
    dledger admin updateTopic -t Jobs --priority-levels 3

    Unlike in mqadmin, settings that you do not specify keep their current values. The command asks
    for confirmation if the change would delete, strand or reorder messages, or if the name of a
    new topic looks like a misspelling of another one.
    """
    settings = _in_rocketmq_terms(settings)
    perm = None if settings["perm"] is None else int(settings["perm"])
    queues = {"read_queues": settings["read"], "write_queues": settings["write"]}

    async def prepare(admin: Admin) -> TopicUpdate:
        addresses = await admin.masters(cluster, broker)
        existing = await topic_configs(admin, addresses, topic)
        attributes = {}
        for address in addresses:
            old = existing[address].attributes if address in existing else {}
            texts = settings["attributes"], retention.changes_for(old, settings["rule"])
            attributes[address] = ",".join(filter(None, texts))
        if dry_run:
            await definitions.check_topic_update(admin, topic, attributes, **queues)
        plan = plans.topic_plan(
            topic,
            {address: existing.get(address) for address in addresses},
            attributes,
            read_queue_nums=settings["read"],
            write_queue_nums=settings["write"],
            perm=perm,
        )
        consequences = await plans.of_plan(admin, plan)
        return TopicUpdate(attributes=attributes, existing=existing, consequences=consequences)

    async def change(admin: Admin, address: str) -> None:
        await admin.update_topic(
            topic,
            broker_address=address,
            **queues,
            perm=perm,
            order=settings["order"],
            attributes=update.attributes[address],
            based_on=update.existing,
            force=True,
        )

    async def request(admin: Admin) -> tuple[UnreadQueues, ...]:
        if broker is None and not update.existing and missing_so_far():
            await place_everywhere(
                admin,
                addresses[0],
                topic,
                update.attributes[addresses[0]],
                read_queue_nums=settings["read"],
                write_queue_nums=settings["write"],
                perm=perm,
                order=settings["order"],
            )
        for exists in (False, True):  # See `Admin.update_topic` for the order.
            selected = [address for address in addresses if (address in update.existing) == exists]
            await edit_concurrently(selected, lambda address: change(admin, address))
        return await _unread_after_update(admin, topic, settings)

    _check_rule(settings["rule"], settings["attributes"])
    update = run_admin(prepare)
    addresses = list(update.attributes)
    others = () if update.existing else run_admin(_comparable_topics, topic)
    similar = confirm_new_name("topic", topic, others, ask=not (force or dry_run))
    confirm_changes(update.consequences, ask=not (force or dry_run))
    if not dry_run:
        warn_about_unread(run_admin(request))
    changes = _describe(settings)
    if as_json:
        document = _deletions(update) if dry_run else {"brokers": addresses}
        created = {"created": not update.existing, "similarTopic": similar}
        print_json({"topic": topic} | document | created | {"changes": changes})
    else:
        _report_update(topic, update, changes, dry_run=dry_run)


def _in_rocketmq_terms(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with the queue counts and attributes that the plain options stand for."""
    short_options = {"read_queues": "-r", "write_queues": "-w"}
    with usage_errors():
        shape = topic_shape(
            queues=settings["queues"],
            fifo=settings["fifo"],
            lite=settings["lite"],
            priority_levels=settings["priority_levels"],
            lowest_priority=settings["lowest_priority"],
            read_queues=settings["read"],
            write_queues=settings["write"],
            attributes=settings["attributes"],
            spell=lambda name: short_options.get(name, "--" + name.replace("_", "-")),
        )
    counts = {"read": shape.read_queues, "write": shape.write_queues}
    return settings | counts | {"attributes": shape.attributes}


def _report_update(topic: str, update: TopicUpdate, changes: list[str], *, dry_run: bool) -> None:
    if dry_run:
        verb = "Would update topic" if update.existing else "Would create the new topic"
    else:
        verb = "Updated topic" if update.existing else "Created the new topic"
        for address in update.attributes:
            action = "update topic on" if address in update.existing else "create topic to"
            say(f"{action} {address} success.")
    say(f"{verb} {topic}{': ' if changes else ''}{'; '.join(changes)}.")
    if dry_run:
        messages = _deletions(update)["deletedMessages"]
        say(f"This was a dry run. Nothing was changed (messages to delete: {messages:,}).")


async def _comparable_topics(admin: Admin, topic: str) -> list[str]:
    """Return the existing topics that may have been meant instead of this one."""
    if missing_so_far():  # The name may be right, and the topic in a missing broker group.
        return []
    try:
        with partial_results():  # A suggestion need not be complete.
            topics = await admin.topic_list()
    except ClientError:  # A user may be allowed to create a topic, but not to list the others.
        return []
    return [name for name in topics if name.startswith("%") == topic.startswith("%")]


def _describe(settings: dict[str, Any]) -> list[str]:
    """Describe the given settings as they were understood."""
    labels = {"read": "readQueueNums", "write": "writeQueueNums", "perm": "perm", "order": "order"}
    parts = [
        f"{label} = {str(settings[name]).lower()}"
        for name, label in labels.items()
        if settings[name] is not None
    ]
    if settings["rule"] is not None:
        parts.append(f"retention = {format_retention(parse_retention(settings['rule']))}")
    return parts + describe_attributes(settings["attributes"])


def _check_rule(rule: str | None, attributes: str) -> None:
    if rule is None:
        return
    if "reserve." in attributes:
        raise click.UsageError("--retention and the reserve.* attributes cannot be used together")
    with usage_errors("--retention"):
        parse_retention(rule)


def _deletions(update: TopicUpdate) -> dict[str, Any]:
    shortenings = [item for item in update.consequences if isinstance(item, Shortening)]
    return {
        "deletedMessages": sum(shortening.messages for shortening in shortenings),
        "deletedBytes": sum(shortening.size_bytes for shortening in shortenings),
    }


@admin.command("deleteTopic")
@common_options
@CLUSTER
@TOPIC
@DRY_RUN
@FORCE
def delete_topic(
    as_json: bool, cluster: str | None, topic: str, dry_run: bool, force: bool
) -> None:
    """Delete a topic from the brokers and name servers.

    The command asks for confirmation if the topic has unfinished work, or if it remains in another
    cluster, so that keys move there.
    """

    async def preview(admin: Admin) -> tuple[tuple[str, ...], list[Consequence]]:
        name = cluster or await admin.only_cluster()
        hosts = await topic_configs(admin, await admin.masters(name, None, topic=topic), topic)
        return tuple(hosts), await plans.of_topic_deletion(admin, name, hosts, topic)

    addresses, consequences = run_admin(preview)
    confirm_changes(consequences, ask=not (force or dry_run))
    if not dry_run:
        addresses = run_admin(Admin.delete_topic, topic, cluster=cluster, force=True)
    if (missing := " and ".join(sorted(missing_so_far()))) and not dry_run:
        hint(
            f"{topic} may return with {missing}; when that is available, repeat the command. "
            "The topic cannot be re-created while a broker group still has it"
        )
    if as_json:
        print_json({"topic": topic, "brokers": list(addresses)})
    if not addresses:
        scope = "the cluster" if cluster is None else f"cluster {cluster!r}"
        raise UnknownName(f"topic {topic!r} does not exist in {scope}; nothing was deleted")
    if as_json:
        return
    origin = "" if cluster is None else f" from cluster [{cluster}]"
    if dry_run:
        say(f"Would delete topic {topic} from {', '.join(addresses)}. Nothing was changed.")
    elif missing:
        say(f"deleted topic {topic} only from {', '.join(addresses)}")
    else:
        say(f"delete topic [{topic}]{origin} success.")


async def _unread_after_update(
    admin: Admin, topic: str, settings: dict[str, Any]
) -> tuple[UnreadQueues, ...]:
    """Return the queues that no consumer reads, or () if the update changed no queue count."""
    if settings["read"] is None and settings["write"] is None:
        return ()
    try:
        with partial_results():  # Only the groups that were changed matter.
            return await unread_queues(admin, topic)
    except ClientError:  # The update succeeded, but a new topic may not have a route yet.
        return ()


def warn_about_unread(unread: tuple[UnreadQueues, ...]) -> None:
    """Warn about messages that no consumer will receive, and explain how to fix that."""
    for queues in unread:
        location = f"of {queues.topic} on {queues.broker_name}"
        if queues.messages:
            required_queues = max(queues.messages) + 1
            hint(
                f"{queues.waiting} messages are waiting in {_format_queues(queues.messages)} "
                f"{location}, which no consumer reads because readQueueNums is "
                f"{queues.read_queues}. To deliver them, run updateTopic -r {required_queues}"
            )
        if queues.has_unread_write_queues:
            last = queues.write_queues - 1
            hint(
                f"producers are sending to {_format_queues(range(queues.read_queues, last + 1))} "
                f"{location}, which no consumer reads. To stop this, run updateTopic -w "
                f"{queues.read_queues}"
            )


def _format_queues(queues: Iterable[int]) -> str:
    """Format queue ids as `queue 4`, `queues 4, 6` or `queues 4-7`."""
    numbers = sorted(queues)
    if len(numbers) == 1:
        return f"queue {numbers[0]}"
    if numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"queues {numbers[0]}-{numbers[-1]}"
    return f"queues {', '.join(map(str, numbers))}"
