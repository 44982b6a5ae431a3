"""Extracts the stable parts of a response: its code, its field names and the kind of body."""

import json
from collections.abc import Mapping
from typing import Any

from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import decode_records
from dledger_py.remoting.wire.schema import Malformed

NOTHING, MESSAGES, BYTES = "nothing", "messages", "bytes"


def shape(header: Mapping[str, Any], body: bytes) -> dict[str, object]:
    return {
        "code": header["code"],
        "fields": sorted(header.get("extFields") or {}),
        "body": body_shape(body),
    }


def body_shape(body: bytes) -> object:
    """Return the properties common to all stored messages, or the keys of a JSON object."""
    if not body:
        return NOTHING
    try:
        parsed = json.loads(body)
    except ValueError:
        pass
    else:
        return sorted(parsed) if isinstance(parsed, dict) else type(parsed).__name__
    try:
        found = decode_records(body)
    except Malformed:
        return BYTES
    common = set.intersection(*(set(properties.decode(record.properties)) for record in found))
    return {MESSAGES: sorted(common)}
