"""The `dledger admin` commands for broker settings and permissions."""

from collections.abc import Mapping
from contextlib import suppress

import click

from dledger_py.admin import Admin
from dledger_py.admin.base import topic_configs
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.costs import plans
from dledger_py.admin.costs.check import Consequence
from dledger_py.admin.queues import resizing
from dledger_py.admin.wording import listing
from dledger_py.cli.admin.command_group import (
    TOPIC,
    admin,
    common_options,
    run_admin,
    target_options,
)
from dledger_py.cli.options.declarations import usage_errors
from dledger_py.cli.terminal.confirmation import DRY_RUN, FORCE, confirm_changes
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import hint, print_json, print_result, print_table, say
from dledger_py.client.errors import ClientError, ConnectionLost
from dledger_py.values.quantities import ROCKETMQ_SETTINGS


@admin.command("getBrokerConfig")
@common_options
@target_options
def broker_config(as_json: bool, broker: str | None, cluster: str | None) -> None:
    """Show the settings of brokers.

    The command queries one broker, or all leaders in a cluster. Settings are shown under their
    RocketMQ names.
    """

    async def read(admin: Admin) -> tuple[tuple[str, Mapping[str, str]], ...]:
        with suppress(ConnectionLost):  # The second attempt finds the new leader, or its absence.
            return await settings.read_settings(admin, cluster=cluster, broker_address=broker)
        return await settings.read_settings(admin, cluster=cluster, broker_address=broker)

    broker_settings = run_admin(read)
    if as_json:
        print_json(
            [{"address": address, "settings": dict(table)} for address, table in broker_settings]
        )
        return
    for address, table in broker_settings:
        say(address, style="bold")
        print_table(["Key", "Value"], sorted(table.items()))


@admin.command("updateBrokerConfig")
@common_options
@target_options
@click.option("-k", "--key", required=True, help="Setting name, such as maxMessageSize.")
@click.option(
    "-v",
    "--value",
    required=True,
    help="New value, such as true, 10GiB or 7d. An empty value restores the value from the "
    "configuration file.",
)
@FORCE
def update_broker_config(
    as_json: bool, broker: str | None, cluster: str | None, key: str, value: str, force: bool
) -> None:
    """Change a setting on running brokers.

    The change applies to all members of a broker group, including those that are down or are added
    later. It needs a majority of the members, but a change of diskFloorBytes needs all of them. If
    the change fails, the command prints the reason and exits with code 1. It asks for confirmation
    if the change lets the log's limits delete unfinished work, or delete it sooner.
    """
    if "\n" in key + value or "=" in key:
        raise click.UsageError(
            "the key must not contain '=', and neither the key nor the value may contain a newline"
        )

    value, description = _plain_setting(key, value)
    changes = {key: value}
    costs = run_admin(settings.preview_update, changes, cluster=cluster, broker_address=broker)
    confirm_changes(costs, ask=not force)
    addresses = run_admin(
        settings.update, changes, cluster=cluster, broker_address=broker, force=True
    )
    print_result(
        {"key": key, "value": value, "brokers": addresses},
        *(f"update broker config success, {address}" for address in addresses),
        f"{key} is now {description}.",
        as_json=as_json,
    )


def _plain_setting(key: str, value: str) -> tuple[str, str]:
    """Return a value without its unit, as Apache's brokers also accept it, and its meaning."""
    quantity = ROCKETMQ_SETTINGS.get(key.strip())
    if quantity is None or not value.strip():
        return value, value.strip() or "the value from the configuration file"
    with usage_errors("--value"):
        number = quantity.parse(value)
    plain, meaning = str(number), quantity.format(number)
    return plain, f"{plain} ({meaning})" if number and meaning != plain else plain


@admin.command("updateTopicPerm")
@common_options
@target_options
@TOPIC
@click.option(
    "-p",
    "--perm",
    type=click.Choice(["0", "2", "4", "6"]),
    required=True,
    help="Permission: 0 for none, 2 for write, 4 for read, 6 for read and write.",
)
@DRY_RUN
@FORCE
def update_topic_perm(
    as_json: bool,
    broker: str | None,
    cluster: str | None,
    topic: str,
    perm: str,
    dry_run: bool,
    force: bool,
) -> None:
    """Change only the permission of a topic.

    The command asks for confirmation if unfinished messages would become unreadable, or if keys
    would move to other broker groups.
    """

    async def preview(admin: Admin) -> tuple[tuple[str, ...], list[Consequence]]:
        hosts = await topic_configs(admin, await admin.masters(cluster, broker, topic=topic), topic)
        plan = plans.topic_plan(topic, hosts, {}, perm=int(perm))
        return tuple(hosts), await plans.of_plan(admin, plan)

    addresses, consequences = run_admin(preview)
    confirm_changes(consequences, ask=not (force or dry_run))
    if not dry_run:
        addresses = run_admin(
            Admin.update_topic_perm,
            topic,
            int(perm),
            cluster=cluster,
            broker_address=broker,
            force=True,
        )
    if not addresses:
        fail(f"topic {topic!r} does not exist")
    if dry_run:
        lines = [f"Would set perm to {perm} in {', '.join(addresses)}. Nothing was changed."]
    else:
        lines = [f"update topic perm to {perm} in {address} success." for address in addresses]
    print_result({"topic": topic, "perm": int(perm), "brokers": addresses}, *lines, as_json=as_json)


@admin.command("wipeWritePerm")
@common_options
@click.option("-b", "--brokerName", "broker", required=True, help="Broker group name.")
def wipe_write_perm(as_json: bool, broker: str) -> None:
    """Close a broker group to producers.

    The group stays closed until you run addWritePerm. Its keys do not move to other groups, so
    their sends fail.
    """
    count = run_admin(Admin.wipe_write_perm, broker)
    _report_routing_change(as_json, broker, count, "sends are no longer routed to")
    run_admin(_explain_closure, broker)


async def _explain_closure(admin: Admin, broker: str) -> None:
    """Tell the operator what happens to the keys of a broker group after `wipeWritePerm`."""
    try:
        group = (await admin.cluster_routes()).broker_addr_table.get(broker)
        if group is None or not group.closed:
            hint(
                f"{broker} has not recorded this change, which needs dledger-py on its members and "
                "the name servers. Its keys may move to other queues, and its next topic change or "
                "leader reopens it"
            )
            return
        hint(
            f"keys stay in {broker}, so their sends now fail instead of moving. To move a topic's "
            f"keys in order, run resizeTopic -t TOPIC --remove {broker}"
        )
        if topics := await resizing.shared_ordered_topics(admin, group):
            hint(f"ordered topics that span {broker} and other broker groups: {listing(topics)}")
    except ClientError as error:  # The change itself has succeeded.
        hint(f"the ordered topics whose sends may now fail could not be listed: {error}")


@admin.command("addWritePerm")
@common_options
@click.option("-b", "--brokerName", "broker", required=True, help="Broker group name.")
def add_write_perm(as_json: bool, broker: str) -> None:
    """Resume routing sends to a broker group.

    A group that is being retired rejects this command; use retireBrokerGroup --reopen instead.
    """
    count = run_admin(Admin.add_write_perm, broker)
    _report_routing_change(as_json, broker, count, "sends are again routed to")


def _report_routing_change(as_json: bool, broker: str, count: int, text: str) -> None:
    if count == 0:
        fail(f"broker group {broker!r} is not registered with any name server")
    document = {"brokerName": broker, "topics": count}
    print_result(document, f"{text} {broker}: {count} topics", as_json=as_json)
