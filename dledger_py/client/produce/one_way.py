"""Decides which one-way sends wait for a response. This module does no I/O.

A broker cannot report that it rejects a one-way send. A missing permission, a lower size limit or
a topic of the wrong type would lose every message silently. The client therefore sends a message
one-way only if a broker has accepted one of the same kind that was at least as large.
"""

from typing import Final

from attrs import define, field

from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.produce.message_properties import DELAY_PROPERTIES
from dledger_py.remoting.wire import properties as props

CONFIRMED_S: Final = 30.0
"""How long a response counts. Permissions and settings can change, as routes do."""

_DECISIVE: Final = tuple(
    rf"\u0002{name}\u0001".encode()
    for name in (
        *(props.KEYS, props.SHARDING_KEY, props.PRIORITY, props.LITE_TOPIC),
        *(props.TRANSACTION_PREPARED, props.MULTI_DISPATCH, *DELAY_PROPERTIES),
    )
)
"""The properties whose presence can make a broker reject a message, as they are encoded."""


@define(eq=False)
class ConfirmedKinds:
    """The sizes of the bodies and properties that brokers have accepted, by kind of message."""

    _sizes: dict[tuple[object, ...], tuple[int, int]] = field(factory=dict)
    _until: float = 0.0

    def covers(self, encoded: EncodedSend, now: float) -> bool:
        """Check whether a broker has recently accepted such a message."""
        body_bytes, property_bytes = self._sizes.get(_kind(encoded), (-1, -1))
        fits = len(encoded.body) <= body_bytes and len(encoded.properties) <= property_bytes
        return fits and now < self._until

    def record(self, encoded: EncodedSend, now: float) -> None:
        """Record that a broker has accepted a message."""
        if now >= self._until:
            self._sizes, self._until = {}, now + CONFIRMED_S
        body_bytes, property_bytes = self._sizes.get(kind := _kind(encoded), (0, 0))
        self._sizes[kind] = (
            max(body_bytes, len(encoded.body)),
            max(property_bytes, len(encoded.properties)),
        )


def _kind(encoded: EncodedSend) -> tuple[object, ...]:
    return encoded.topic, not encoded.body, *map(encoded.properties.__contains__, _DECISIVE)
