"""The page that sends a test message."""

import re
from typing import Final

from starlette.responses import Response

from dledger_py.admin import names
from dledger_py.admin.messages import queue_browser
from dledger_py.client import Queue
from dledger_py.client.errors import ClientError
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import link, queue_link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.errors import describe
from dledger_py.console.pages.forms import with_labels

BODY_BYTES_MAX: Final = 64 * 1024

_LABELS: Final = {
    "tag=": "Tag",
    "keys=": "Keys",
    "group=": "Message group",
    "priority=": "Priority",
    "lite_topic=": "Lite topic",
}
"""The label of the field for each argument of `Client.send`, which its errors name."""

_WRONG_TYPE: Final = re.compile(r"TopicMessageType validate failed, the expected type is (\w+)")
_TYPE_ADVICE: Final = {
    "FIFO": "Fill in “Message group”.",
    "LITE": "Fill in “Lite topic”.",
    "NORMAL": "Leave “Priority” and “Lite topic” empty.",
}


async def form(ctx: PageRequest) -> Response:
    return ctx.show("send", problem="")


async def send(ctx: PageRequest) -> Response:
    """Send a test message. After a failure, show the form again with the user's input."""
    try:
        topic, tag, keys = ctx.text("topic"), ctx.text("tag", ""), ctx.text("keys", "")
        body, properties = _body(ctx), _properties(ctx)
        priority = ctx.number("priority") if ctx.text("priority", "") else None
        lite_topic, group = (ctx.text(name, "") or None for name in ("lite_topic", "group"))
        await names.require(ctx.viewer.admin, names.Kind.TOPIC, topic)  # A send would create it.
        with ctx.audit_change("send_message", topic=topic, size_bytes=len(body)) as log_fields:
            async with ctx.viewer.open_client() as client:
                receipt = await client.send(
                    topic,
                    body,
                    tag=tag or None,
                    keys=keys.split(),
                    group=group,
                    properties=properties,
                    priority=priority,
                    lite_topic=lite_topic,
                )
            log_fields["message_id"] = receipt.message_id
    except (Rejected, ClientError, ValueError) as error:
        status, problem = describe(ctx, error)
        return ctx.show("send", status, problem=_in_form_terms(problem))
    notice = f"The message was stored with the id {receipt.message_id}."
    queue = Queue(receipt.topic, receipt.broker, receipt.queue_id)
    try:
        stored_message = await queue_browser.message_at(
            ctx.viewer.reader, queue, receipt.queue_offset
        )
    except ClientError:
        stored_message = None
    # The message cannot be shown if it is delayed or if this user may not read it.
    if stored_message is None or stored_message.message_id != receipt.message_id:
        return ctx.redirect(link("/topic/send", topic=topic), notice)
    return ctx.redirect(queue_link("/message", queue, offset=receipt.queue_offset), notice)


def _in_form_terms(problem: str) -> str:
    if match := _WRONG_TYPE.search(problem):
        advice = _TYPE_ADVICE.get(match[1], "This form cannot send such a message.")
        return f"The topic accepts only messages of the type {match[1]}. {advice}"
    return with_labels(problem, _LABELS).replace("”'", "” '")


def _body(ctx: PageRequest) -> bytes:
    body = ctx.fields.get("body", "").replace("\r\n", "\n").encode()  # Browsers send CR LF.
    if not 0 < len(body) <= BODY_BYTES_MAX:
        raise Rejected(
            f"The body must be 1 to {BODY_BYTES_MAX:,} bytes long, not {len(body):,}. "
            "Use the command “dledger send” for a larger one."
        )
    return body


def _properties(ctx: PageRequest) -> dict[str, str]:
    properties = {}
    for line in filter(str.strip, ctx.fields.get("properties", "").splitlines()):
        name, separator, value = line.partition("=")
        if not separator:
            raise Rejected(f"The property “{line[:40]}” must have the form name=value.")
        properties[name.strip()] = value.strip()
    return properties
