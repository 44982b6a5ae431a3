"""The `dledger admin` commands for lite topics."""

from typing import Any

import click

from dledger_py.admin import UnknownName
from dledger_py.admin.consumers import lite_topics
from dledger_py.cli.admin.command_group import admin, common_options, run_admin
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import format_timestamp
from dledger_py.cli.terminal.output import hint, print_json, print_table, say
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.lite_admin import LIST_MAX

PARENT = click.option("-p", "--parentTopic", "parent", required=True, help="Parent topic name.")
LITE_GROUP = click.option(
    "-g", "--group", "--groupName", "group", required=True, help="Lite group name."
)
IGNORED_PARENT = click.option(
    "-p", "--parentTopic", expose_value=False, help="Ignored, because the group names its parent."
)


@admin.command("getBrokerLiteInfo")
@common_options
@click.option("-c", "--cluster", help="Query only the brokers of this cluster.")
def broker_lite_info(as_json: bool, cluster: str | None) -> None:
    """Count the lite topics of each broker group."""
    infos = run_admin(lite_topics.broker_lite_info, cluster)
    if as_json:
        _print_by_broker(infos)
        return
    print_table(
        ["Broker Name", ">Lite Topics", ">Limit", ">Subscriptions", ">Parents"],
        [
            (
                name,
                info.current_lmq_num,
                info.max_lmq_num,
                info.lite_subscription_count,
                len(info.topic_meta),
            )
            for name, info in infos.items()
        ],
    )


@admin.command("getParentTopicInfo")
@common_options
@PARENT
def parent_topic_info(as_json: bool, parent: str) -> None:
    """Count a parent's lite topics, and list its lite groups."""
    infos = run_admin(lite_topics.parent_info, parent)
    if as_json:
        _print_by_broker(infos)
        return
    print_table(
        ["Broker Name", ">Lite Topics", ">Subscriptions", "Expiration", "Groups"],
        [
            (
                name,
                info.lite_topic_count,
                info.subscription_count,
                f"{info.ttl} min" if info.ttl > 0 else "never",
                ",".join(info.groups),
            )
            for name, info in infos.items()
        ],
    )


@admin.command("getLiteTopicInfo")
@common_options
@PARENT
@click.option("-l", "--liteTopic", "name", required=True, help="Lite topic name.")
def lite_topic_info(as_json: bool, parent: str, name: str) -> None:
    """Show a lite topic's offsets and subscribers.

    The exit code is 1 if the lite topic has neither messages nor subscribers.
    """
    infos = run_admin(lite_topics.lite_topic_info, parent, name)
    offsets = {
        key: info.topic_offset for key, info in infos.items() if info.topic_offset.max_offset
    }
    clients = {(row.group, row.client_id) for info in infos.values() for row in info.subscriber}
    if not offsets and not clients:
        raise UnknownName(f"topic {parent!r} has no lite topic {name!r}")
    if as_json:
        _print_by_broker(infos)
        return
    print_table(
        ["Broker Name", ">Min Offset", ">Max Offset", "Last Updated"],
        [
            (key, row.min_offset, row.max_offset, format_timestamp(row.last_update_timestamp))
            for key, row in offsets.items()
        ],
    )
    say()
    print_table(["Group", "ClientId"], sorted(clients))


@admin.command("getLiteClientInfo")
@common_options
@IGNORED_PARENT
@LITE_GROUP
@click.option("-c", "--clientId", "client_id", required=True, help="Client id.")
def lite_client_info(as_json: bool, group: str, client_id: str) -> None:
    """List the lite topics that a client subscribes to.

    The exit code is 1 if the client has no subscription.
    """
    infos = run_admin(lite_topics.lite_client_info, group, client_id, max_count=LIST_MAX)
    count = max((info.lite_topic_count for info in infos.values()), default=0)
    if count <= 0:
        raise UnknownName(f"client {client_id!r} has no subscription in consumer group {group!r}")
    if count > LIST_MAX:
        hint(f"only the first {LIST_MAX} of {count} lite topics are listed")
    if as_json:
        _print_by_broker(infos)
        return
    print_table(
        ["Broker Name", ">Lite Topics", "Renewed"],
        [
            (key, max(0, info.lite_topic_count), format_timestamp(info.last_access_time))
            for key, info in infos.items()
        ],
    )
    say()
    names = {name for info in infos.values() for name in info.lite_topic_set}
    print_table(["Lite Topic"], [(name,) for name in sorted(names)])


@admin.command("getLiteGroupInfo")
@common_options
@IGNORED_PARENT
@LITE_GROUP
@click.option("-l", "--liteTopic", "name", help="Show the lag in only this lite topic.")
@click.option(
    "-k",
    "--topK",
    "top",
    type=Integer(0),
    default=20,
    show_default=True,
    help="Length of each ranking.",
)
def lite_group_info(as_json: bool, group: str, name: str | None, top: int) -> None:
    """Show where a lite group is furthest behind."""
    infos = run_admin(lite_topics.lite_group_info, group, lite_topic=name, top=top)
    rows = {key: row for key, info in infos.items() if (row := info.lite_topic_offset_wrapper)}
    if name and not rows:
        raise UnknownName(f"the parent of consumer group {group!r} has no lite topic {name!r}")
    if as_json:
        _print_by_broker(infos)
        return
    if name:
        print_table(
            ["Broker Name", ">Broker Offset", ">Consumer Offset", ">Diff"],
            [
                (key, row.broker_offset, row.consumer_offset, infos[key].total_lag_count)
                for key, row in rows.items()
            ],
        )
        return
    for title, by_age in (("Largest lag", False), ("Oldest unconsumed message", True)):
        say(title, style="bold")
        print_table(
            ["Lite Topic", ">Diff", "Unconsumed Since"],
            [
                (lag.lite_topic, lag.lag_count, format_timestamp(lag.earliest_unconsumed_timestamp))
                for lag in lite_topics.furthest_behind(infos, top, by_age=by_age)
            ],
        )
        say()
    say(f"Consume Diff Total: {sum(info.total_lag_count for info in infos.values())}")


def _print_by_broker(infos: dict[str, Any]) -> None:
    print_json([{"brokerName": name} | plain(info) for name, info in infos.items()])
