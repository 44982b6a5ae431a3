"""Sends a test message, and sends dead letters again."""

from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from dledger_py.admin import queue_browser
from dledger_py.admin.dead_letters import DEAD_LETTER_PREFIX, send_again
from dledger_py.client import Queue
from dledger_py.client.errors import ClientError, Refused
from dledger_py.console.checks import Rejected
from dledger_py.console.formats import counted, link, queue_link
from dledger_py.console.page_request import PageRequest
from dledger_py.console.pages.errors import describe

BODY_BYTES_MAX: Final = 64 * 1024
RESENT_MAX: Final = 500  # one after the other, within the time of one request


async def form(visit: PageRequest) -> Response:
    return visit.show("send", problem="")


async def send(visit: PageRequest) -> Response:
    """After a failure, the form comes back with what was typed."""
    try:
        topic, tag, keys = visit.text("topic"), visit.text("tag", ""), visit.text("keys", "")
        body, properties = _body(visit), _properties(visit)
        with visit.changing("send_message", topic=topic, size_bytes=len(body)) as facts:
            async with visit.viewer.open_client() as client:
                receipt = await client.send(
                    topic, body, tag=tag or None, keys=keys.split(), properties=properties
                )
            facts["message_id"] = receipt.message_id
    except (Rejected, ClientError, ValueError) as error:
        status, problem = describe(visit, error)
        return visit.show("send", status, problem=problem)
    notice = f"The message was stored with the id {receipt.message_id}."
    queue = Queue(receipt.topic, receipt.broker, receipt.queue_id)
    try:
        stored = await queue_browser.message_at(visit.viewer.reader, queue, receipt.queue_offset)
    except ClientError:
        stored = None
    if stored is None or stored.message_id != receipt.message_id:  # delayed, or not for this user
        return visit.go_to(link("/topic/send", topic=topic), notice)
    return visit.go_to(queue_link("/message", queue, offset=receipt.queue_offset), notice)


async def preview_resending(visit: PageRequest) -> Response:
    queue, group, offsets = _letters(visit)
    names = ("topic", "broker", "queue", "offset", "first", "count")
    return visit.show(
        "confirm",
        title=f"Send {counted(len(offsets), 'dead letter')} to {group} again",
        effects=[
            f"A copy of each goes to the retry topic of {group}. No other group gets it.",
            "The copy has a new message id, and its retries count from zero.",
            "Dead letters stay in their list: sending one twice delivers it twice.",
        ],
        obstacle="",
        warning="",
        button="Send again",
        fields=[each for each in visit.fields.multi_items() if each[0] in names],
        back=queue_link("/topic/queue", queue),
    )


async def resend(visit: PageRequest) -> Response:
    queue, group, offsets = _letters(visit)
    sent: list[int] = []
    with visit.changing("resend_dead_letters", group=group, broker_name=queue.broker, sent=sent):
        async with visit.viewer.open_client() as client:
            for offset in offsets:
                try:
                    letter = await queue_browser.message_at(visit.viewer.reader, queue, offset)
                    await send_again(client, letter, group, None)
                except (ClientError, ValueError) as error:
                    stop = error if isinstance(error, ClientError) else Refused(str(error))
                    stop.add_note(f"Stopped at offset {offset}, with {len(sent)} sent before it.")
                    raise stop from error.__cause__
                sent.append(offset)
    notice = f"Sent {counted(len(sent), 'dead letter')} again."
    return visit.go_to(link("/group", name=group), notice)


def _body(visit: PageRequest) -> bytes:
    body = visit.fields.get("body", "").replace("\r\n", "\n").encode()  # browsers send CR LF
    if not 0 < len(body) <= BODY_BYTES_MAX:
        raise Rejected(f"The body has {len(body):,} bytes: 1 to {BODY_BYTES_MAX:,} are allowed.")
    return body


def _properties(visit: PageRequest) -> dict[str, str]:
    properties = {}
    for line in filter(str.strip, visit.fields.get("properties", "").splitlines()):
        name, separator, value = line.partition("=")
        if not separator:
            raise Rejected(f"Property “{line[:40]}”: name=value is expected.")
        properties[name.strip()] = value.strip()
    return properties


def _letters(visit: PageRequest) -> tuple[Queue, str, Sequence[int]]:
    """The queue, its consumer group, and the offsets that were chosen."""
    queue, first = visit.queue(), visit.number("first", 0)
    if not queue.topic.startswith(DEAD_LETTER_PREFIX):
        raise Rejected(f"The topic “{queue.topic}” holds no dead letters.")
    offsets = sorted(set(visit.numbers("offset"))) or range(first, first + visit.number("count", 0))
    if not 0 < len(offsets) <= RESENT_MAX:
        raise Rejected(f"Select between 1 and {RESENT_MAX} dead letters.")
    return queue, queue.topic.removeprefix(DEAD_LETTER_PREFIX), offsets
