"""The `dledger send` command, which sends one message, or one per line of standard input."""

import os
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from datetime import timedelta
from functools import partial
from itertools import batched
from typing import Final

import click
import trio
from attrs import define, field

from dledger_py.cli.options.connection import key_file_option, name_servers_option, run_client
from dledger_py.cli.options.declarations import JSON, usage_errors
from dledger_py.cli.options.quantities import Duration, Integer
from dledger_py.cli.terminal.output import hint, print_result
from dledger_py.client import Client, ClientError, Outgoing, Receipt, SendRefused
from dledger_py.readers.text_files import NotText
from dledger_py.readers.text_lines import LineSplitter
from dledger_py.values.durations import format_duration
from dledger_py.values.times import format_time

IN_FLIGHT_MAX: Final = 64
"""The maximum number of sends in flight. A higher limit does not increase throughput."""

BATCH_LINES_MAX: Final = 256
"""The limit on a batch. A quota admits a batch whole, and then makes other sends wait."""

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

        async def send_batch(bodies: Sequence[bytes]) -> object:
            batch = [
                Outgoing(body=line, tag=tag, keys=keys, properties=property_values)
                for line in bodies
            ]
            return await client.send_batch(topic, batch, group=group)

        if lines:
            fits_batches = group and delay is None and priority is None and lite_topic is None
            sender = _LineSender(send_body, send_batch if fits_batches else None)
            try:
                return await sender.send_input(1 if group or lite_topic else IN_FLIGHT_MAX)
            except* KeyboardInterrupt, trio.Cancelled:
                hint(f"at least {sender.sent_count} lines were sent before the interruption")
                raise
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


async def input_lines() -> AsyncGenerator[list[bytes]]:
    """Yield the lines of standard input as they arrive, and those of one read together.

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
        lines = splitter.feed(data)
        if not warned and any(b"\0" in line for line in lines):
            hint("a line contains NUL bytes and is sent unchanged; for binary data, omit --lines")
            warned = True
        yield lines
        if not data:
            return


@define(eq=False)
class _LineSender:
    """Sends each non-empty line of standard input as a message."""

    _send_body: Callable[[bytes], Awaitable[object]]
    _send_batch: Callable[[Sequence[bytes]], Awaitable[object]] | None
    """Sends lines that arrive together and must keep their order, so they share a round trip."""
    sent_count: int = field(default=0, init=False)

    async def send_input(self, in_flight: int) -> int:
        """Return the number of acknowledged messages.

        **Raises** the first failure, after all sends in flight have finished.
        """
        failures: list[ClientError | ValueError] = []
        slots = trio.Semaphore(in_flight)

        async def send_part(bodies: Sequence[bytes]) -> None:
            try:
                await self._send(bodies)
            except (ClientError, ValueError) as error:
                failures.append(error)
                read_scope.cancel()
            finally:
                slots.release()

        async with trio.open_nursery() as nursery, aclosing(input_lines()) as reads:
            with trio.CancelScope() as read_scope:  # A failure cancels the wait for the next line.
                try:
                    async for lines in reads:
                        bodies = filter(None, (line.rstrip(b"\r\n") for line in lines))
                        size = BATCH_LINES_MAX if self._send_batch else 1
                        for part in batched(bodies, size, strict=False):
                            await slots.acquire()
                            nursery.start_soon(send_part, part)
                except NotText as error:
                    failures.append(error)
        if failures:
            click.echo(f"dledger: {self.sent_count} lines were sent before this error:", err=True)
            if self.sent_count and isinstance(failures[0], ValueError):
                # A usage error would tell a script that nothing has been sent.
                raise click.ClickException(str(failures[0])) from failures[0]
            raise failures[0]
        return self.sent_count

    async def _send(self, bodies: Sequence[bytes]) -> None:
        if self._send_batch is not None and len(bodies) > 1:
            try:
                await self._send_batch(bodies)
            except (SendRefused, ValueError) as error:
                if isinstance(error, SendRefused) and error.retryable:
                    raise
                self._send_batch = None  # One line is at fault, or the topic accepts no batches.
            else:
                self.sent_count += len(bodies)
                return
        for body in bodies:
            await self._send_body(body)
            self.sent_count += 1


def _parse_property(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise click.BadParameter(f"expected NAME=VALUE, got {text!r}", param_hint="--property")
    return name, value
