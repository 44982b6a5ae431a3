"""The message that describes one call of a task.

See also: `admin.messages.task_calls` shows such a message as a call.
"""

import hashlib
import secrets
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from dledger_py.client.bodies import BODY_BYTES_MAX, checked_text, encode_body

MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX - 1024
"""This leaves room for a token and the name of a database."""

KEY_CHARACTERS_MAX: Final = 1_000
"""A key becomes a property of the message, and all properties together may have 32 KiB."""

DELAY_MAX: Final = timedelta(days=36_525)
"""The brokers refuse a delay that is much longer than these 100 years."""


class TaskMessage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The body of a task's message, as JSON. Workers of other releases may read it."""

    id: str
    task: str
    args: list[msgspec.Raw]
    kwargs: dict[str, msgspec.Raw]
    priority: int
    run_after: datetime | None
    enqueued_at: datetime
    expires_at: datetime | None = None
    fair_key: str | None = None
    database: str | None = None
    """The name of the database that has the job's row, if the application has several."""
    token: str | None = None
    """Only a job with a row has a token. See `table.rules`."""

    def encode(self) -> bytes:
        """**Raises** ValueError if the message is too large."""
        return encode_body(msgspec.json.encode(self))

    def check_size(self) -> None:
        """Raise ValueError unless the message can be sent, even after its row has added to it."""
        if (size := len(msgspec.json.encode(self))) > MESSAGE_BYTES_MAX:
            raise ValueError(
                f"the job has {size} bytes as JSON, but at most {MESSAGE_BYTES_MAX} can be sent; "
                "store large values elsewhere, and pass their ids"
            )

    @property
    def due_at(self) -> datetime:
        """When the job could first have started."""
        return due_at(self.enqueued_at, self.run_after)


def due_at(enqueued_at: datetime, run_after: datetime | None) -> datetime:
    """Return when a job can first start."""
    return enqueued_at if run_after is None else max(enqueued_at, run_after)


def check_run_after(run_after: datetime) -> None:
    """Raise ValueError if no broker would delay a message until then."""
    if run_after > datetime.now(UTC) + DELAY_MAX:
        raise ValueError(f"a job must be due within 100 years, got {run_after}")


def check_key(name: str, key: object) -> None:
    """Raise TypeError or ValueError unless a message and a row can both store *key*."""
    if not isinstance(key, str):
        raise TypeError(f"{name} must be a str, not {key!r:.80}")
    if not 0 < len(key) <= KEY_CHARACTERS_MAX or not set(key).isdisjoint("\0\1\2"):
        raise ValueError(
            f"{name} must have 1 to {KEY_CHARACTERS_MAX} characters, none of which is U+0000 to "
            f"U+0002, got {key!r:.80}"
        )
    checked_text(name, key)


def create_id(idempotency_key: str | None = None) -> str:
    """Return a random id, or the id that all jobs with this fully qualified key share."""
    if idempotency_key is None:
        return secrets.token_hex(16)
    return hashlib.sha256(idempotency_key.encode()).hexdigest()[:32]
