"""Recognises the messages of Celery's transport in an export. This module does no I/O.

See also: `dledger_py.integrations.kombu.formats` defines the topics and bodies.
"""

from base64 import b64decode
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from dledger_py.client.bodies import decompress_body
from dledger_py.client.errors import ClientError
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.wire.message import COMPRESSED

_NOT_KOMBUS: Final = (ClientError, LookupError, RecursionError, TypeError, ValueError)


def is_transient(message: ExportedMessage) -> bool:
    """Check whether this is a binding, or was sent to the temporary queues of an exchange."""
    with suppress(*_NOT_KOMBUS):
        if message.topic.endswith("exchange-bindings"):
            return "exchange_type" in _payload(message)
        if message.topic.endswith("-exchange"):  # A work queue's name may end like this too.
            exchange = _payload(message)["properties"]["delivery_info"]["exchange"] or "default"
            return unquote(message.topic).endswith(f"{exchange}-exchange".replace(".", "|"))
    return False


def revoked_tasks(message: ExportedMessage) -> list[str]:
    """Return the ids of the tasks that a transient message revokes."""
    with suppress(*_NOT_KOMBUS):
        command = msgspec.json.decode(b64decode(_payload(message)["body"]))
        if command["method"] == "revoke":
            ids = command["arguments"]["task_id"]
            return [str(id_) for id_ in (ids if isinstance(ids, list) else [ids])]
    return []


def task_id(message: ExportedMessage) -> str | None:
    """Return the id of a task, or None if the message is not one."""
    with suppress(*_NOT_KOMBUS):
        return str(_payload(message)["headers"]["id"])
    return None


def _payload(message: ExportedMessage) -> Any:
    is_compressed = message.sys_flag & COMPRESSED
    return msgspec.json.decode(
        decompress_body(message.body, message.sys_flag) if is_compressed else message.body
    )
