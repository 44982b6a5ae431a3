"""The text with which a producer recalls a timed message.

Source: RocketMQ's `RecallMessageHandle.java`.
"""

import base64
import re
from typing import Final, Self

from msgspec import Struct

HANDLE_VERSION: Final = "v1"
HANDLE_CHARACTERS_MAX: Final = 2048

_ABSOLUTE: Final = "at"
_RELATIVE: Final = "after"

_TIME_PATTERN: Final = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)


class RecallHandle(Struct, frozen=True, kw_only=True):
    """The token that a producer uses to recall a timed message."""

    topic: str
    broker_name: str
    deliver_ms: int
    unique_id: str
    other_brokers: tuple[str, ...] = ()
    """The other broker groups that may have a copy. Only the Python client adds and uses them."""
    is_relative: bool = False
    """Whether the delay is a duration, so that those copies have other delivery times."""

    def encode(self) -> str:
        """Encode the handle as space-separated fields in Base64."""
        message = f"{self.topic} {self.broker_name} {self.deliver_ms} {self.unique_id}"
        if self.other_brokers:
            kind = _RELATIVE if self.is_relative else _ABSOLUTE
            message = " ".join((message, kind, *self.other_brokers))
        return base64.urlsafe_b64encode(f"{HANDLE_VERSION} {message}".encode()).decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode the output of `encode`, ignoring unknown fields after the fifth.

        **Raises** ValueError if the text is not a valid handle.
        """
        if len(text) > HANDLE_CHARACTERS_MAX:
            raise ValueError(
                f"invalid recall handle: too long ({len(text)} characters, the limit is "
                f"{HANDLE_CHARACTERS_MAX})"
            )
        try:
            words = base64.b64decode(text, altchars=b"-_", validate=True).decode().split(" ")
        except ValueError:
            words = []
        if len(words) < 5 or words[0] != HANDLE_VERSION or not _TIME_PATTERN.fullmatch(words[3]):
            raise ValueError(
                f"invalid recall handle {text[:60]!r}; use the whole handle from the send result"
            )
        kind = words[5] if len(words) > 5 else None
        return cls(
            topic=words[1],
            broker_name=words[2],
            deliver_ms=int(words[3]),
            unique_id=words[4],
            other_brokers=tuple(words[6:]) if kind in (_ABSOLUTE, _RELATIVE) else (),
            is_relative=kind == _RELATIVE,
        )
