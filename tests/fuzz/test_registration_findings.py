"""A compressed registration gets the same checks as an uncompressed registration."""

import zlib

import pytest

from dledger_py.remoting.commands.json_bodies import MalformedBody
from dledger_py.remoting.commands.registrations import decode_registration
from tests.fuzz.remoting import compressible_registration


def registration(topic: bytes) -> bytes:
    return zlib.compress(compressible_registration([b"{}", topic, b"[]"]))


def test_queue_count_that_clients_cannot_parse_is_rejected() -> None:
    with pytest.raises(MalformedBody, match="readQueueNums: 99999999999 does not fit in 32 bits"):
        decode_registration(registration(b"T 99999999999 4 6 SINGLE_TAG"))


def test_topic_attributes_must_be_strings() -> None:
    body = decode_registration(registration(b'T 4 4 6 SINGLE_TAG {"a":[1]}'))

    assert {"a": "[1]"} == body.topic_config_serialize_wrapper.topic_config_table["T"].attributes
