"""The `dledger admin quota` commands."""

from typing import Final

import click

from dledger_py.admin import Admin
from dledger_py.admin.access.quotas import quota_request, store_quota
from dledger_py.cli.admin.command_group import admin, common_options, run_admin
from dledger_py.cli.options.declarations import combined
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.terminal.output import Field, hint, print_records, print_result, say
from dledger_py.values.quantities import COUNT_RATE, SIZE_RATE
from dledger_py.values.sizes import format_size

_CLUSTER: Final = click.option("-c", "--clusterName", "cluster", help="Cluster name.")

_FIELDS: Final = (
    Field("kind", "Kind", "kind"),
    Field("name", "Name", "name"),
    Field("direction", "Direction", "direction"),
    Field("brokerName", "Broker Name", "broker_name"),
    Field("messagesPerSecond", ">Messages/s", "messages_per_second", lambda n: n or "-"),
    Field("bytesPerSecond", ">Bytes/s", "bytes_per_second", lambda n: format_size(n) if n else "-"),
    Field("throttledRequests", ">Throttled Requests", "throttled_requests"),
    Field("isThrottled", "Throttled Now", "is_throttled", lambda now: "yes" if now else "no"),
)


@admin.group("quota")
def quota() -> None:
    """Limit the rate of a topic, a consumer group or a user."""


_subject_options: Final = combined(
    common_options,
    click.option("-t", "--topic", help="A topic, whose sends are limited."),
    click.option("-g", "--groupName", "group", help="A consumer group, whose reads are limited."),
    click.option("-u", "--username", "user", help="A user, whose sends or reads are limited."),
    click.option(
        "--direction",
        type=click.Choice(["send", "receive"]),
        help="Which of a user's two quotas to change.",
    ),
    _CLUSTER,
)


@quota.command("set")
@_subject_options
@click.option(
    "--messages", type=Integer(1, quantity=COUNT_RATE), metavar="N", help="Messages per second."
)
@click.option(
    "--bytes",
    "size_bytes",
    type=Integer(1, quantity=SIZE_RATE),
    metavar="SIZE",
    help="Bytes per second, such as 4096 or 10MiB.",
)
def set_quota(
    as_json: bool,
    cluster: str | None,
    direction: str | None,
    messages: int | None,
    size_bytes: int | None,
    **subjects: str | None,
) -> None:
    """Replace a quota. A rate that is not given is unlimited.

    Each broker group allows the full rate.
    """
    if messages is None and size_bytes is None:
        raise click.UsageError("specify --messages, --bytes or both")
    _change(as_json, cluster, subjects, direction, (messages, size_bytes))
    if not as_json:
        message_rate = "unlimited" if messages is None else COUNT_RATE.format(messages)
        byte_rate = "unlimited" if size_bytes is None else SIZE_RATE.format(size_bytes)
        say(f"Messages: {message_rate}. Bytes: {byte_rate}.")


@quota.command("clear")
@_subject_options
def clear_quota(
    as_json: bool, cluster: str | None, direction: str | None, **subjects: str | None
) -> None:
    """Remove a quota."""
    _change(as_json, cluster, subjects, direction, (None, None))


@quota.command("list")
@common_options
@_CLUSTER
def list_quotas(as_json: bool, cluster: str | None) -> None:
    """List the quotas, and how often they have throttled requests."""
    rows = run_admin(Admin.quotas, cluster=cluster)
    print_records(rows, _FIELDS, as_json=as_json)
    if not rows and not as_json:
        hint("There are no quotas. `dledger admin quota set` creates one.")


def _change(
    as_json: bool,
    cluster: str | None,
    subjects: dict[str, str | None],
    direction: str | None,
    rates: tuple[int | None, int | None],
) -> None:
    given = [(kind, name) for kind, name in subjects.items() if name is not None]
    if len(given) != 1:
        raise click.UsageError("specify exactly one of -t, -g and -u")
    kind, name = given[0]
    try:
        request = quota_request(kind, name, direction, *rates)
    except ValueError as error:
        raise click.UsageError(f"--direction: {error}") from error
    brokers = run_admin(store_quota, request, cluster)
    verb = "Set" if any(rates) else "Removed"
    print_result(
        {"brokerNames": list(brokers), "messagesPerSecond": rates[0], "bytesPerSecond": rates[1]},
        f"{verb} the {request.direction} quota of {kind} {name} in {', '.join(brokers)}.",
        as_json=as_json,
    )
