"""The `dledger admin` commands that send, find and trace messages."""

import sys
from typing import Any

import click

from dledger_py.admin import Admin, UnknownName, names
from dledger_py.admin.messages import lookups
from dledger_py.admin.messages.lookups import Track
from dledger_py.admin.messages.task_calls import task_call
from dledger_py.admin.messages.topic_reader import stored_between
from dledger_py.admin.messages.traces import Consumed, Trace
from dledger_py.cli.admin.command_group import (
    TOPIC,
    admin,
    common_options,
    new_admin,
    report_missing_hosts,
    run_admin,
)
from dledger_py.cli.options.connection import run_client
from dledger_py.cli.options.declarations import combined, usage_errors
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import TIMESTAMP, as_timestamp, format_timestamp
from dledger_py.cli.send import run_sender
from dledger_py.cli.terminal.output import (
    Field,
    as_document,
    hint,
    print_json,
    print_records,
    print_table,
    printable,
    say,
)
from dledger_py.client import Client, Message, Receipt
from dledger_py.client.bodies import checked_text
from dledger_py.client.messages import checked_topic
from dledger_py.values.tag_filters import check_tag_filter

BODY_SHOWN_CHARACTERS = 40
BODY_CHARACTERS_MAX = 1000
PRINTED_MESSAGES_MAX = 1000
"""The default maximum number of messages to print."""

UNIQUE_ID = click.option(
    "-i", "--msgId", "message_id", required=True, help="The unique id that the producer assigned."
)
time_range_options = combined(
    click.option(
        "-b",
        "--beginTimestamp",
        "begin_ms",
        type=TIMESTAMP,
        default=0,
        help="Earliest store time, such as '2026-01-31 13:45', '2h ago' or seconds since 1970.",
    ),
    click.option(
        "-e",
        "--endTimestamp",
        "end_ms",
        type=TIMESTAMP,
        default=lookups.TIMESTAMP_MS_MAX,
        help="Latest store time, in the same formats as -b.",
    ),
)


@admin.command("queryMsgByKey")
@common_options
@TOPIC
@click.option("-k", "--msgKey", "key", required=True, help="One of the message's keys.")
@time_range_options
@click.option(
    "-c",
    "--maxNum",
    "limit",
    type=Integer(1),
    default=PRINTED_MESSAGES_MAX,
    show_default=True,
    help="Maximum number of messages to show, newest first.",
)
def query_by_key(
    as_json: bool, topic: str, key: str, begin_ms: int, end_ms: int, limit: int
) -> None:
    """Find messages by key, newest first.

    The exit code is 1 if no message is found.
    """
    result = run_admin(lookups.search, topic, key, begin_ms=begin_ms, end_ms=end_ms, most=limit)
    if as_json:
        print_json([message_as_json(message) for message in result.messages])
    elif result.messages:
        _print_table(result.messages)
    if not result.messages:
        raise UnknownName(f"no message in topic {topic} has key {key}")
    if result.more:
        oldest = format_timestamp(as_timestamp(result.messages[-1].stored_at))
        hint(
            f"more than {limit} messages match; use -c {10 * limit} to show more, or -e '{oldest}' "
            "to show older ones"
        )
    if result.is_incomplete:
        hint(
            "older messages were not searched; narrow the time range with -b and -e, or try "
            "again later"
        )


def _query_by_id(as_json: bool, topic: str, message_id: str, unique: bool) -> None:
    """Print the message with this id, and its status in each consumer group."""

    async def request(admin: Admin) -> tuple[tuple[Message, ...], tuple[Track, ...]]:
        if unique:
            matches = (await lookups.search(admin, topic, message_id, unique=True)).messages
        else:
            matches = await lookups.by_id(admin, topic, message_id)
        return matches, await lookups.tracks(admin, matches[0]) if matches else ()

    matches, tracks = run_admin(request)
    if as_json:
        track_documents = [
            {"group": track.group, "status": track.status.name, "detail": track.detail}
            for track in tracks
        ]
        print_json([message_as_json(match) | {"tracks": track_documents} for match in matches])
    else:
        for message in matches:
            _print_details(message)
        if matches and not tracks:
            say(f"\nno consumer group uses topic {topic}")
        elif matches:
            say("\nConsumer groups", style="bold")
            print_table(
                ["Group", "Status", "Detail"],
                [(track.group, track.status.name, track.detail) for track in tracks],
            )
    if not matches:
        raise UnknownName(f"no message in topic {topic} has id {message_id}")


@admin.command("queryMsgById")
@common_options
@TOPIC
@click.option(
    "-i", "--msgId", "message_id", required=True, help="The offset message id or the unique id."
)
def query_by_id(as_json: bool, topic: str, message_id: str) -> None:
    """Show a message and the groups that consumed it.

    The id is either the offset message id (assigned by the broker) or the unique id (assigned by
    the producer). The exit code is 1 if the message is not found.
    """
    _query_by_id(as_json, topic, message_id, unique=False)


@admin.command("queryMsgByUniqueKey")
@common_options
@TOPIC
@UNIQUE_ID
def query_by_unique_key(as_json: bool, topic: str, message_id: str) -> None:
    """Like queryMsgById, but accepts only a unique id."""
    _query_by_id(as_json, topic, message_id, unique=True)


@admin.command("queryMsgByOffset")
@common_options
@TOPIC
@click.option(
    "-b", "--brokerName", "broker", help="Broker group name. Required if there are several groups."
)
@click.option("-i", "--queueId", "queue_id", type=Integer(0), required=True, help="Queue id.")
@click.option("-o", "--offset", type=Integer(0), required=True, help="Queue offset.")
def query_by_offset(
    as_json: bool, topic: str, broker: str | None, queue_id: int, offset: int
) -> None:
    """Show the message at a queue offset.

    The exit code is 1 if there is no message at that offset.
    """
    report_missing_hosts(topic, broker)
    result = run_client(
        lambda client: client.pull(topic, queue_id, offset, broker=broker, max_messages=1)
    )
    matches = [pulled for pulled in result.messages if pulled.queue_offset == offset]
    if as_json:
        print_json([message_as_json(match) for match in matches])
    else:
        for message in matches:
            _print_details(message)
    if not matches:
        raise UnknownName(f"queue {queue_id} of topic {topic} has no message at offset {offset}")


RECEIPT_FIELDS = (
    Field("brokerName", "Broker Name", "broker"),
    Field("queueId", ">QID", "queue_id"),
    Field("offset", ">Offset", "queue_offset"),
    Field("messageId", "Id", "message_id"),
    Field("offsetMessageId", "Offset Id", "offset_message_id"),
)


@admin.command("sendMessage")
@common_options
@TOPIC
@click.option("-p", "--body", help="Message body. Defaults to standard input.")
@click.option("-k", "--keys", default="", help="Space-separated search keys.")
@click.option("-c", "--tags", "tag", help="Message tag.")
@click.option(
    "-i",
    "--qid",
    "queue_id",
    type=Integer(0),
    help="Queue id. By default, any queue is used.",
)
def send_message(
    as_json: bool, topic: str, body: str | None, keys: str, tag: str | None, queue_id: int | None
) -> None:
    """Send one message.

    Exit code 4 means that the message may or may not have been stored.
    """
    stdin_bytes = sys.stdin.buffer.read() if body is None else b""

    async def send(client: Client) -> Receipt:
        content = stdin_bytes if body is None else checked_text("body", body).encode()
        await names.require(new_admin(), names.Kind.TOPIC, checked_topic(topic))
        return await client.send(topic, content, tag=tag, keys=keys.split(), queue=queue_id)

    receipt = run_sender(send)
    if as_json:
        print_json(as_document(receipt, RECEIPT_FIELDS))
    else:
        print_records([receipt], RECEIPT_FIELDS, as_json=False)


@admin.command("printMsg")
@common_options
@TOPIC
@click.option(
    "-s", "--subExpression", "tags", default="*", show_default=True, help="Tag expression."
)
@time_range_options
@click.option(
    "-c",
    "--maxNum",
    "limit",
    type=Integer(1),
    default=100,
    show_default=True,
    help="Maximum number of messages to show.",
)
def print_messages(
    as_json: bool, topic: str, tags: str, begin_ms: int, end_ms: int, limit: int
) -> None:
    """List the messages stored in a time range.

    The messages of the topic are listed queue by queue.
    """
    with usage_errors("--subExpression"):
        check_tag_filter(tags)
    matches: list[Message] = []

    async def read(client: Client) -> None:
        async for message in stored_between(client, topic, begin_ms, end_ms, tags=tags):
            matches.append(message)
            if len(matches) > limit:
                return

    report_missing_hosts(topic)
    run_client(read)
    first_matches = matches[:limit]
    if as_json:
        print_json([message_as_json(match) for match in first_matches])
    else:
        _print_table(first_matches)
    if len(matches) > limit:
        hint(
            f"more than {limit} messages match; use -c {10 * limit} to show more, or narrow the "
            "time range with -b and -e"
        )


@admin.command("queryTrace")
@common_options
@UNIQUE_ID
@click.option(
    "-t",
    "--traceTopic",
    "topic",
    default=lookups.TRACE_TOPIC,
    show_default=True,
    help="The topic that stores the traces.",
)
@time_range_options
def query_trace(as_json: bool, message_id: str, topic: str, begin_ms: int, end_ms: int) -> None:
    """Show the trace of a message.

    The trace shows which clients sent and consumed the message, and the result of each attempt.
    Clients report traces only if message tracing is enabled. The exit code is 1 if no trace is
    found.

    This command is also available as queryMsgTraceById, as in mqadmin.
    """
    trace = run_admin(lookups.trace, message_id, topic=topic, begin_ms=begin_ms, end_ms=end_ms)
    if as_json:
        print_json(_trace_as_json(trace))
    elif trace.known:
        _print_trace(trace)
    if trace.unreadable and not as_json:
        say(f"\n{trace.unreadable} trace records could not be read")
    if trace.more:
        hint("older traces of this message were not read; narrow the time range with -b and -e")
    if not trace.known:
        raise UnknownName(
            f"no trace of message {message_id} was found; check that the producer has message "
            "tracing enabled and that this is the unique id (traces arrive after a few seconds)"
        )


admin.add_command(query_trace, "queryMsgTraceById")


# --- printing ------------------------------------------------------------------------------------


def _print_table(messages: list[Message] | tuple[Message, ...]) -> None:
    print_table(
        ["Broker Name", ">QID", ">Offset", "Stored", "Tag", "Keys", "Id", "Body"],
        [
            (
                *(message.queue.broker, message.queue.queue_id, message.queue_offset),
                format_timestamp(as_timestamp(message.stored_at)),
                *(message.tag, " ".join(message.keys), message.message_id),
                task_call(message) or body_text(message, BODY_SHOWN_CHARACTERS),
            )
            for message in messages
        ],
    )


def _print_details(message: Message) -> None:
    rows = [
        ("Message Id", message.message_id),
        ("Offset Message Id", message.offset_message_id),
        ("Topic", message.queue.topic),
        ("Broker Name", message.queue.broker),
        ("Queue Id", message.queue.queue_id),
        ("Queue Offset", message.queue_offset),
        ("Born", f"{format_timestamp(as_timestamp(message.born_at))} at {message.born_host}"),
        ("Stored", format_timestamp(as_timestamp(message.stored_at))),
        ("Reconsume Times", message.reconsume_times),
        *((f"Property {name}", value) for name, value in sorted(message.properties.items())),
        ("Body", body_text(message, BODY_CHARACTERS_MAX)),
    ]
    print_table(["Field", "Value"], rows)
    length = len(body_text(message, None))
    if length > BODY_CHARACTERS_MAX:
        hint(
            f"only {BODY_CHARACTERS_MAX} of the body's {length} characters are shown; use "
            "--json to see the complete body"
        )


def message_as_json(message: Message) -> dict[str, Any]:
    """Return a message as a JSON document, escaping body bytes that are not text."""
    return {
        "brokerName": message.queue.broker,
        "topic": message.queue.topic,
        "queueId": message.queue.queue_id,
        "offset": message.queue_offset,
        "messageId": message.message_id,
        "offsetMessageId": message.offset_message_id,
        "bornTimestamp": as_timestamp(message.born_at),
        "bornHost": message.born_host,
        "storedTimestamp": as_timestamp(message.stored_at),
        "reconsumeTimes": message.reconsume_times,
        "tag": message.tag,
        "keys": list(message.keys),
        "properties": dict(message.properties),
        "body": decoded_body(message),
    }


def decoded_body(message: Message) -> str:
    """Return the whole body as text, with an escape such as `\\xff` for each invalid byte."""
    return lookups.body_bytes(message).decode("utf-8", "backslashreplace")


def body_text(message: Message, characters: int | None) -> str:
    """Return the body as printable text, shortened to *characters*."""
    text = decoded_body(message)
    if characters is not None and len(text) > characters:
        text = text[:characters] + "…"
    return printable(text)


def _status(success: bool) -> str:
    return "success" if success else "failed"


SEND_FIELDS = (
    Field("timestamp", "Time", "at_ms", format_timestamp),
    Field("group", "Group", "group"),
    Field("clientHost", "Client", "client_host"),
    Field("topic", "Topic", "topic"),
    Field("brokerAddress", "Broker", "broker_address"),
    Field("costMs", ">Cost", "cost_ms", "{} ms".format),
    Field("kind", "Kind", "kind"),
    Field("offsetMessageId", "", "offset_message_id"),
    Field("keys", "", "keys"),
    Field("tags", "", "tags"),
    Field("bodyBytes", "", "body_bytes"),
    Field("region", "", "region"),
    Field("success", "Status", "success", _status),
)

DELIVERY_FIELDS = (
    Field("group", "", "group"),
    Field("timestamp", "", "started_ms"),
    Field("clientHost", "", "client_host"),
    Field("retryTimes", "", "retry_times"),
    Field("ended", "", "ended"),
    Field("success", "", "success"),
    Field("outcome", "", "outcome"),
    Field("costMs", "", "cost_ms"),
)

TRANSACTION_FIELDS = (
    Field("timestamp", "", "at_ms"),
    Field("group", "", "group"),
    Field("state", "", "state"),
    Field("transactionId", "", "transaction_id"),
    Field("afterCheck", "", "after_check"),
)

RECALL_FIELDS = (
    Field("timestamp", "", "at_ms"),
    Field("group", "", "group"),
    Field("success", "", "success"),
)


def _print_trace(trace: Trace) -> None:
    if trace.sent:
        say("Sent", style="bold")
        print_records(trace.sent, SEND_FIELDS, as_json=False)
    for transaction in trace.transactions:
        cause = " after a check-back" if transaction.after_check else ""
        text = printable(f"transaction ended by {transaction.group}{cause}: {transaction.state}")
        say(f"{format_timestamp(transaction.at_ms)}  {text}")
    for recall in trace.recalled:
        text = printable(f"recalled by {recall.group}: {_status(recall.success)}")
        say(f"{format_timestamp(recall.at_ms)}  {text}")
    if trace.consumed:
        say("\nConsumed", style="bold")
        print_table(
            ["Group", "Time", "Client", ">Try", ">Cost", "Status"],
            [_delivery_row(delivery) for delivery in trace.consumed],
        )


def _delivery_row(delivery: Consumed) -> tuple[object, ...]:
    cost, status = "", "result unknown"
    if delivery.ended:
        cost, status = f"{delivery.cost_ms} ms", _status(delivery.success)
        if delivery.outcome not in ("", status):
            status += f" ({delivery.outcome})"
    started = format_timestamp(delivery.started_ms)
    return delivery.group, started, delivery.client_host, delivery.retry_times + 1, cost, status


def _trace_as_json(trace: Trace) -> dict[str, Any]:
    return {
        "messageId": trace.message_id,
        "sent": [as_document(record, SEND_FIELDS) for record in trace.sent],
        "consumed": [as_document(record, DELIVERY_FIELDS) for record in trace.consumed],
        "transactions": [as_document(record, TRANSACTION_FIELDS) for record in trace.transactions],
        "recalled": [as_document(record, RECALL_FIELDS) for record in trace.recalled],
        "unreadable": trace.unreadable,
    }
