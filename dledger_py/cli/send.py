"""The `dledger send` command, which sends one message, or one per line of standard input."""

import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Final

import click
import trio

from dledger_py.cli.options.connection import key_file_option, name_servers_option, run_client
from dledger_py.cli.options.declarations import JSON, usage_errors
from dledger_py.cli.options.quantities import Duration, Integer
from dledger_py.cli.terminal.output import hint, print_result
from dledger_py.client import Client, ClientError, Receipt
from dledger_py.readers.text_files import NotText
from dledger_py.readers.text_lines import LineSplitter
from dledger_py.values.durations import format_duration
from dledger_py.values.times import format_time

IN_FLIGHT_MAX: Final = 64
"""The maximum number of sends in flight. A higher limit does not increase throughput."""

DELAY_DAYS_MAX: Final = 36_500
"""The maximum delay, which keeps the delivery time within the range of `datetime`.

The broker applies its own limit.
"""

READ_BYTES: Final = 64 << 10
"""The number of bytes per read, which matches the size of a pipe buffer."""


@click.command()
@name_servers_option
@key_file_option
@click.argument("topic")
@click.argument("body", required=False)
@click.option("--tag", help="Message tag, which consumers can filter on.")
@click.option(
    "--key", "keys", multiple=True, help="A search key for finding the message; repeatable."
)
@click.option(
    "--group",
    help="Message group. Messages in the same group are consumed in the order they were sent.",
)
@click.option(
    "--delay",
    type=Duration(max_days=DELAY_DAYS_MAX),
    help="Delay delivery by this duration, such as 30s, 5m or 1h30m. A plain number means seconds.",
)
@click.option(
    "--priority",
    type=Integer(0),
    help="Priority in a topic of type PRIORITY. Larger numbers are consumed first.",
)
@click.option("--lite-topic", help="Lite topic to send to. TOPIC is its parent, of type LITE.")
@click.option(
    "--idempotency-key",
    help="A name for this send. For one hour, repeating the send stores no further message.",
)
@click.option(
    "--property",
    "properties",
    multiple=True,
    metavar="NAME=VALUE",
    help="A message property, which SQL92 filters can test; repeatable.",
)
@click.option(
    "--lines", is_flag=True, help="Send each line of standard input as a separate message."
)
@JSON
def send(
    topic: str,
    body: str | None,
    tag: str | None,
    keys: tuple[str, ...],
    group: str | None,
    delay: float | None,
    priority: int | None,
    lite_topic: str | None,
    idempotency_key: str | None,
    properties: tuple[str, ...],
    lines: bool,
    as_json: bool,
) -> None:
    """Send a message to TOPIC.

    If BODY is omitted or is -, the body is read from standard input.

    \b
    dledger send Orders hello
    dledger send Orders --tag paid < order.json
    tail -f app.log | dledger send Logs --lines

    With --lines, UTF-16 is converted to UTF-8, and byte-order marks and line endings are removed.
    Otherwise, the bytes are sent unchanged.

    The command exits once the broker has acknowledged the message. The exit code is 1 if the
    message was not stored, 3 if no server could be reached, and 4 if the message may or may not
    have been stored.
    """
    if lines and body is not None:
        raise click.UsageError("BODY cannot be used with --lines, which reads standard input")
    if lines and idempotency_key is not None:
        raise click.UsageError("--idempotency-key names one message, so --lines cannot be used")
    property_values = dict(_parse_property(text) for text in properties)
    delivery_delay = None if delay is None else timedelta(seconds=delay)

    async def run(client: Client) -> Receipt | int:
        send_body = partial(
            client.send,
            topic,
            tag=tag,
            keys=keys,
            group=group,
            properties=property_values,
            delay=delivery_delay,
            priority=priority,
            lite_topic=lite_topic,
            idempotency_key=idempotency_key,
        )
        if lines:
            return await _send_lines(send_body, 1 if group or lite_topic else IN_FLIGHT_MAX)
        if body is None or body == "-":
            return await send_body(sys.stdin.buffer.read())
        # Send exactly the bytes of the argument.
        return await send_body(body.encode(errors="surrogateescape"))

    result = run_sender(run)
    if delay and not (isinstance(result, Receipt) and result.duplicate):
        due = format_time(round(time.time() + delay) * 1000)
        hint(f"delivery is delayed by {format_duration(delay)}, until about {due}")
    if isinstance(result, int):
        print_result({"topic": topic, "sent": result}, f"sent {result} messages", as_json=as_json)
        return
    document = {
        "topic": topic,
        "brokerName": result.broker,
        "queueId": result.queue_id,
        "offset": result.queue_offset,
        "messageId": result.message_id,
        "duplicate": result.duplicate,
    }
    location = f"queue {result.queue_id} of {result.broker}, offset {result.queue_offset}"
    outcome = "already stored" if result.duplicate else "stored"
    print_result(document, f"{outcome} in {location}; id {result.message_id}", as_json=as_json)


def run_sender[T](send: Callable[[Client], Awaitable[T]]) -> T:
    """Call `run_client`, and report an invalid message as a usage error."""
    with usage_errors():
        return run_client(send)


async def input_lines() -> AsyncIterator[bytes]:
    """Yield the lines of standard input as they arrive.

    This function bypasses `sys.stdin`'s buffer. If a thread were still blocked on that buffer after
    Ctrl-C, the interpreter would abort.

    **Raises** NotText if the input cannot be decoded.
    """
    splitter = LineSplitter()
    warned = False
    while True:
        data = await trio.to_thread.run_sync(
            os.read, sys.stdin.fileno(), READ_BYTES, abandon_on_cancel=True
        )
        for line in splitter.feed(data):
            if not warned and b"\0" in line:
                hint(
                    "a line contains NUL bytes and is sent unchanged; for binary data, omit --lines"
                )
                warned = True
            yield line
        if not data:
            return


async def _send_lines(send_body: Callable[[bytes], Awaitable[Receipt]], in_flight: int) -> int:
    """Send each non-empty line, and return the number of acknowledged messages.

    **Raises** the first failure, after all sends in flight have finished.
    """
    sent_count = 0
    failures: list[ClientError | ValueError] = []
    slots = trio.Semaphore(in_flight)

    async def send_line(content: bytes) -> None:
        nonlocal sent_count
        try:
            await send_body(content)
            sent_count += 1
        except (ClientError, ValueError) as error:
            failures.append(error)
            read_scope.cancel()
        finally:
            slots.release()

    async with trio.open_nursery() as nursery:
        with trio.CancelScope() as read_scope:  # A failure cancels the wait for the next line.
            try:
                async for line in input_lines():
                    if content := line.rstrip(b"\r\n"):
                        await slots.acquire()
                        nursery.start_soon(send_line, content)
            except NotText as error:
                failures.append(error)
    if failures:
        click.echo(f"dledger: {sent_count} lines were sent before this error:", err=True)
        raise failures[0]
    return sent_count


def _parse_property(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise click.BadParameter(f"expected NAME=VALUE, got {text!r}", param_hint="--property")
    return name, value
