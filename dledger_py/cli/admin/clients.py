"""The `dledger admin` commands that show connected consumers and producers."""

from typing import Any

import click

from dledger_py.admin import Admin, UnknownName, groups
from dledger_py.cli.admin.command_group import (
    GROUP,
    QUERIED_CLUSTER,
    admin,
    broker_option,
    common_options,
    run_admin,
)
from dledger_py.cli.terminal.output import hint, print_json, print_table, say
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.statistics import ClientConnection, ConsumerConnections
from dledger_py.values.json_output import json_text


@admin.command("consumerConnection")
@common_options
@GROUP
@QUERIED_CLUSTER
def consumer_connection(as_json: bool, group: str, cluster: str | None) -> None:
    """List a group's consumers and their subscriptions.

    The exit code is 1 if no consumer is connected.
    """
    connections = run_admin(groups.consumers, group, cluster=cluster)
    _warn_about_differences(group, connections)
    if as_json:
        print_json(plain(connections))
        return
    _print_clients(connections.connection_set)
    say()
    print_table(
        ["Topic", "Type", "Expression"],
        [
            (topic, subscription.expression_type, subscription.sub_string)
            for topic, subscription in sorted(connections.subscription_table.items())
        ],
    )
    say(f"\nConsumeType: {connections.consume_type.name}")
    say(f"MessageModel: {connections.message_model.name}")
    say(f"ConsumeFromWhere: {connections.consume_from_where.name}")


@admin.command("consumerStatus")
@common_options
@GROUP
@click.option(
    "-i",
    "--clientId",
    "client_id",
    help="Show only this consumer. Defaults to all consumers of the group.",
)
@click.option(
    "-s",
    "--jstack",
    "stacks",
    is_flag=True,
    help="Include thread stacks, if the consumers report them.",
)
def consumer_status(as_json: bool, group: str, client_id: str | None, stacks: bool) -> None:
    """Show the state reported by a group's consumers.

    The exit code is 1 if no consumer is online.
    """

    async def request(admin: Admin) -> tuple[ConsumerConnections, dict[str, Any]]:
        group_connections = await groups.consumers(admin, group)
        connected_ids = [client.client_id for client in group_connections.connection_set]
        states = {
            id_: await groups.consumer_running_info(admin, group, id_, stacks=stacks)
            for id_ in (connected_ids if client_id is None else [client_id])
        }
        return group_connections, states

    group_connections, consumer_states = run_admin(request)
    _warn_about_differences(group, group_connections)
    if as_json:
        print_json(consumer_states)
        return
    for reporter_id, state in consumer_states.items():
        say(reporter_id, style="bold")
        print(state if isinstance(state, str) else json_text(state, indent=2))


@admin.command("producerConnection")
@common_options
@click.option("-g", "--producerGroup", "group", required=True, help="Producer group name.")
@click.option("-t", "--topic", required=True, help="A topic that the producer group sends to.")
def producer_connection(as_json: bool, group: str, topic: str) -> None:
    """List the online producers of a producer group.

    The exit code is 1 if there are none.
    """
    producers = run_admin(groups.group_producers, group, topic)
    if not producers:
        raise UnknownName(
            f"no producer of group {group} is connected to a broker that hosts topic {topic}"
        )
    if as_json:
        print_json(plain(producers))
        return
    _print_clients(producers)


@admin.command("producer")
@common_options
@broker_option("Broker group name or broker address.", required=True)
def list_producers(as_json: bool, broker: str) -> None:
    """List all producers that are connected to a broker."""
    producers = run_admin(groups.producers, broker)
    if as_json:
        print_json(plain(producers))
        return
    print_table(
        ["Group", "ClientId", "Addr", "Language", ">Version"],
        [
            (group, client.client_id, client.remote_address, client.language, client.version)
            for group, clients in sorted(producers.items())
            for client in clients
        ],
    )


def _warn_about_differences(group: str, connections: ConsumerConnections) -> None:
    """Warn if a group's consumers have different subscriptions, because queues can then wait."""
    for topic, expressions in sorted((connections.subscription_differences or {}).items()):
        details = "; ".join(
            f"{', '.join(ids)}: {repr(expression) if expression else 'not subscribed'}"
            for expression, ids in sorted(expressions.items())
        )
        hint(
            f"consumers in group {group} have different subscriptions to {topic}, so its queues "
            f"can wait until all consumers use the same subscription. {details}"
        )


def _print_clients(clients: tuple[ClientConnection, ...]) -> None:
    print_table(
        ["ClientId", "ClientAddr", "Language", ">Version"],
        [
            (client.client_id, client.client_addr, client.language, client.version)
            for client in clients
        ],
    )
