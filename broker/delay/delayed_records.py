"""Builds the record that stores a delayed message until it is due.

The record needs additional properties for the message's destination, but the existing properties
may already be at the size limit. In that case, the message is *packed*: its properties are moved to
the start of the body, and the record's properties contain only the destination.

See also: `record_copies` defines which properties are dropped first.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from attrs import evolve

from dledger_py.broker.record_copies import fit_properties
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

PACKED_SIZE_PROPERTY: Final = "__PACKED_PROPERTIES_BYTES"
"""The property that holds the size, in bytes, of the packed properties."""

DESTINATION_PROPERTIES: Final = frozenset(
    {props.REAL_TOPIC, props.REAL_QUEUE_ID, props.TIMER_OUT_MS}
)
"""The properties that specify where and when a delayed message is delivered. The broker sets these
properties itself, and discards any values that the sender supplied.
"""

_DELIVERY_PROPERTIES: Final = DESTINATION_PROPERTIES | {props.RETRY_TOPIC}
_REQUIRED_PROPERTIES: Final = _DELIVERY_PROPERTIES | {props.UNIQ_KEY, props.CLUSTER}


class Content(NamedTuple):
    """The encoded properties and the body of a record."""

    properties: bytes
    body: bytes


def delayed_record_content(properties: Mapping[str, str], body: bytes) -> Content | None:
    """Return the properties and the body to store for a delayed message.

    `properties` must include the destination. Return None if they are too large even to be packed.
    """
    properties = {key: value for key, value in properties.items() if key != PACKED_SIZE_PROPERTY}
    encoded_properties = fit_properties(properties, required=_REQUIRED_PROPERTIES)
    if encoded_properties is not None:
        return Content(encoded_properties, body)
    packed_properties = fit_properties(properties)
    if packed_properties is None:
        return None
    destination = {key: value for key, value in properties.items() if key in _DELIVERY_PROPERTIES}
    record_properties = fit_properties(
        {**destination, PACKED_SIZE_PROPERTY: str(len(packed_properties))},
        required=DESTINATION_PROPERTIES,
    )
    assert (
        record_properties is not None
    )  # The broker wrote the destination, so it is known to be short.
    return Content(record_properties, packed_properties + body)


def unpack_record(record: Record, properties: Mapping[str, str]) -> Record:
    """Unpack the record if it is packed. `properties` contains its decoded properties."""
    # A producer could also set `PACKED_SIZE_PROPERTY`, but such a record would also have other
    # properties.
    if PACKED_SIZE_PROPERTY not in properties or properties.keys() - _DELIVERY_PROPERTIES != {
        PACKED_SIZE_PROPERTY
    }:
        return record
    size = int(properties[PACKED_SIZE_PROPERTY])
    return evolve(record, properties=record.body[:size].decode(), body=record.body[size:])
