"""Formats numbers, times, errors and URLs for pages."""

import hashlib
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Final
from urllib.parse import unquote, urlencode

from dledger_py.admin import UnknownName
from dledger_py.client import Queue
from dledger_py.client.errors import NoRoute, ResponseError
from dledger_py.remoting.commands.job_ids import JobId
from dledger_py.remoting.commands.system_topics import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from dledger_py.values.counts import format_count
from dledger_py.values.durations import rounded_duration
from dledger_py.values.sizes import format_size

NO_VALUE: Final = "\N{EN DASH}"

STAGING_LABELS: Final = {
    SCHEDULE_TOPIC: "Delayed",
    TIMER_TOPIC: "Delayed",
    HALF_TOPIC: "Transactional",
}
"""The kind of message that waits in each of these system topics."""

# Matches control characters other than tabs and line endings, and bidirectional text controls.
_HIDDEN: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")

# Matches the code before a server's remark, which other errors quote.
_RESPONSE_CODE: Final = re.compile(
    r"((the server|\S+) responded with )?code -?[0-9]+( \([A-Z_]+\))?: "
)


def link(path: str, /, **fields: object) -> str:
    """Build a URL. Names are passed in the query string, where any character can be encoded."""
    query = urlencode(
        {name: value for name, value in fields.items() if value not in (None, "")},
        doseq=True,
        errors="replace",
    )
    return f"{path}?{query}" if query else path


def queue_link(path: str, queue: Queue, /, **fields: object) -> str:
    return link(path, topic=queue.topic, broker=queue.broker, queue=queue.queue_id, **fields)


def dead_letter_id(queue: Queue, offset: int) -> str:
    """Return the job id of the message at an offset of a dead-letter queue."""
    return str(JobId.of_dead_letter(queue.broker, queue_id=queue.queue_id, offset=offset))


def fingerprint(record: object) -> str:
    """Return a short text by which a form recognises that a record has not changed."""
    return hashlib.blake2s(repr(record).encode(errors="replace"), digest_size=8).hexdigest()


def number(value: float | None) -> str:
    if value is None:
        return NO_VALUE
    return f"{value:.1f}".removesuffix(".0") if abs(value) < 10 else f"{round(value):,}"


def counted(count: int, noun: str, plural: str = "") -> str:
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def percent(share: float | None) -> str:
    return NO_VALUE if share is None else f"{share:.0%}"


def size(count: int | None, *, exact: bool = False) -> str:
    return NO_VALUE if count is None else format_size(count, exact=exact)


def limit(count: int | None) -> str:
    """Format a configured count as its form field shows it."""
    return NO_VALUE if count is None else format_count(count)


def age(milliseconds: float | None) -> str:
    return NO_VALUE if milliseconds is None else rounded_duration(milliseconds / 1000)


def relative(milliseconds: float) -> str:
    """Format the distance of a time from now, such as `in 5 minutes` or `3 hours ago`."""
    return f"in {age(milliseconds)}" if milliseconds > 0 else f"{age(-milliseconds)} ago"


def moment(at: float | datetime, *, precise: bool = False) -> str:
    """Format a time in UTC, omitting the date if it is today.

    A numeric argument is interpreted as milliseconds since 1970.
    """
    if not at:
        return NO_VALUE
    try:
        time = at if isinstance(at, datetime) else datetime.fromtimestamp(at / 1000, UTC)
    except ValueError, OverflowError, OSError:  # Clients can write arbitrary values into traces.
        return NO_VALUE
    text = time.replace(tzinfo=None).isoformat(" ", "milliseconds" if precise else "seconds")
    return text.removeprefix(f"{datetime.now(UTC).date()} ")


def visible(text: str) -> str:
    """Escape the characters that a browser would hide or interpret."""
    return _HIDDEN.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def reason(error: Exception) -> str:
    """Format an error as a sentence, without the hint for programmers."""
    if isinstance(error, NoRoute) and "does not exist" in str(error):
        return f"There is no topic “{error.topic}”."
    text = _RESPONSE_CODE.sub("", str(error.args[0])) if error.args else ""
    if isinstance(error, ResponseError) and error.remark:
        text = error.remark.removeprefix("access denied: ")
    if text.partition(" ")[0].isalpha():  # Do not capitalise a name such as n1.
        text = text[0].upper() + text[1:]
    if isinstance(error, UnknownName) and error.hint.startswith("did you mean"):
        return f"{text}. D{error.hint[1:]}"
    return text.rstrip(".") + "."


FILTERS: Final[Mapping[str, Callable[..., str]]] = {
    "number": number,
    "counted": counted,
    "size": size,
    "percent": percent,
    "limit": limit,
    "duration": rounded_duration,
    "age": age,
    "relative": relative,
    "moment": moment,
    "visible": visible,
    "unquote": unquote,
    "fingerprint": fingerprint,
}
