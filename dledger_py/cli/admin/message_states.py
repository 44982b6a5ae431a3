"""The command that locates a message, and the output of message states for other commands."""

from typing import Any

import click

from dledger_py.admin import UnknownName, message_states
from dledger_py.admin.message_states import GroupState, LocatedMessage
from dledger_py.cli.admin.command_group import admin, common_options, run_admin
from dledger_py.cli.options.timestamps import as_timestamp, format_timestamp
from dledger_py.cli.terminal.output import hint, print_json, print_table, say, shortened
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.message_states import COUNTED_STATES, MessageCounts, StateCounts
from dledger_py.values.durations import rounded_duration

STATE_COLUMNS = (
    *(">Ready", ">In Flight", ">Retrying", ">Blocked", ">Scheduled", ">Dead"),
    ">Oldest Ready",
)

ERROR_CHARACTERS_MAX = 100
"""How much of an error fits in a table. The JSON output has all of it."""


@admin.command("locateMessage")
@common_options
@click.argument("id_or_key")
@click.option("-t", "--topic", help="Show only messages of this topic, which can be %DLQ%group.")
def locate_message(as_json: bool, id_or_key: str, topic: str | None) -> None:
    """Show where a message is for each consumer group.

    ID_OR_KEY is a unique id, an offset message id or a key. The exit code is 1 if no message is
    found.
    """
    found = run_admin(message_states.locate, id_or_key, topic=topic)
    if found.is_incomplete:
        hint("the search left out older messages or copies; an id is more specific than a key")
    if not found.messages:
        scope = f" in topic {topic!r}" if topic else ""
        raise UnknownName(
            f"no stored message{scope} that you may read has the id or key {id_or_key!r}"
        )
    if as_json:
        print_json([_message_document(located) for located in found.messages])
        return
    for number, located in enumerate(found.messages):
        message = located.message
        if number:
            say()
        sent = format_timestamp(as_timestamp(message.born_at))
        say(f"Message {message.message_id} in topic {located.topic}, sent at {sent}", style="bold")
        if located.groups:
            print_table(
                ["Group", "State", ">Failed Attempts", "Next Delivery", "Last Error", "Note"],
                [_group_row(group) for group in located.groups],
            )
        else:
            if reason := message_states.STAGING_TOPICS.get(message.queue.topic):
                say(f"The message is not in its topic: {reason}, or it has expired.")
            say("No consumer group that you may inspect reads this topic.")


def state_cells(counts: StateCounts | None) -> list[object]:
    """Return the cells for the `STATE_COLUMNS`. They are dashes if the counts are unknown."""
    if counts is None:
        return ["-"] * len(STATE_COLUMNS)
    age_ms = counts.oldest_ready_ms
    return [
        *map(counts.of, COUNTED_STATES),
        "-" if age_ms is None else rounded_duration(age_ms / 1000),
    ]


def counts_document(counts: MessageCounts | None) -> dict[str, Any] | None:
    """Return the JSON form of a consumer group's counts."""
    if counts is None:
        return None
    total = {"oldestReadyMs": None} | plain(counts.total)
    del total["topic"]
    topics = [{"oldestReadyMs": None} | plain(row) for row in counts.topics]
    return {**total, "isComplete": counts.is_complete, "topics": topics}


def warn_if_incomplete(*counts: MessageCounts | None) -> None:
    """Tell the user if a broker has yet to read some messages in order to count them."""
    if any(part is not None and not part.is_complete for part in counts):
        hint(
            "the broker has not read all waiting messages yet, so the numbers of scheduled, "
            "retrying and blocked messages may be too low; try again shortly"
        )


def _group_row(group: GroupState) -> tuple[object, ...]:
    next_delivery = "-"
    if group.next_delivery_ms is not None:
        next_delivery = format_timestamp(group.next_delivery_ms)
        if group.state.key == "in_flight":
            next_delivery += " unless acknowledged"
    error = shortened(" ".join(group.last_error.split()), ERROR_CHARACTERS_MAX)
    return group.group, group.label, group.failed_attempts, next_delivery, error, group.note


def _message_document(located: LocatedMessage) -> dict[str, Any]:
    return {
        "msgId": located.message.message_id,
        "topic": located.topic,
        "keys": list(located.message.keys),
        "bornTimestamp": as_timestamp(located.message.born_at),
        "groups": [
            {
                "group": group.group,
                "state": group.state.key,
                "isFilteredOut": group.is_filtered_out,
                "failedAttempts": group.failed_attempts,
                "nextDeliveryMs": group.next_delivery_ms,
                "lastError": group.last_error,
                "note": group.note,
            }
            for group in located.groups
        ],
    }
