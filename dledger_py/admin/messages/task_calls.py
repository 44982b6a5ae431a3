"""Reads the message of a task, including Django's and Celery's, as a call, such as `remind(4711)`.

See also: `tasks.messages`, and `integrations.kombu.formats`.
"""

import re
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

import msgspec

from dledger_py.client import Message
from dledger_py.client.bodies import BODY_BYTES_MAX
from dledger_py.remoting.wire.compression import CompressionError, decompress_start
from dledger_py.remoting.wire.message import COMPRESSED

ARGUMENTS_CHARACTERS_MAX: Final = 100  # A call has to fit in a row of a table.

TASK_START: Final = re.compile(r'^\{"body": "|"task": ?"')
"""Matches a job's preview if the complete body may be that of a task."""


def task_call(message: Message) -> str | None:
    """Return the call, or None if the message is not a task. Only JSON is ever decoded."""
    with suppress(CompressionError, RecursionError, ValueError, msgspec.DecodeError):
        body = message.stored_body
        if message.sys_flag & COMPRESSED:
            body = decompress_start(body, message.sys_flag, BODY_BYTES_MAX)
        match message.tag and msgspec.json.decode(body):
            case {"task": str(name), "args": [*args], "kwargs": {**kwargs}} if name == message.tag:
                parts = [*map(repr, args), *(f"{key}={value!r}" for key, value in kwargs.items())]
            case {"body": _, "headers": {"task": str(name), **headers}}:
                # Celery describes the arguments in these headers, whichever serialiser it uses.
                keywords = re.sub(r"'(\w+)': ", r"\1=", str(headers.get("kwargsrepr") or ""))
                texts = str(headers.get("argsrepr") or "…"), keywords
                parts = [re.sub(r"(?s)^[(\[{](.*?),?[)\]}]$", r"\1", text) for text in texts]
            case _:
                return None
        text, limit = ", ".join(filter(None, parts)), ARGUMENTS_CHARACTERS_MAX
        return f"{name.rpartition('.')[2][:limit]}({text[:limit]}{'…' * (len(text) > limit)})"
    return None


def has_row(message: Message) -> bool:
    """Check whether *message* has a row in the table of tasks, so workers would replace it."""
    has_token = re.search(rb'"token": ?"\w+"}$', message.stored_body[-64:])
    return bool(has_token and task_call(message))


def is_of_task(tag: str | None, task: str | None) -> bool:
    """Check whether a tag, which Celery quotes, names *task*. Without one, every tag matches."""
    return task is None or (tag is not None and task in (tag, unquote(tag)))
