"""Tests that commands survive an encoding round trip and that other payloads are rejected."""

import contextlib
from pathlib import Path
from typing import NamedTuple

import cbor2
import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.state import put_messages
from dledger_py.broker.state.cbor import converter
from dledger_py.broker.state.codec import (
    COMMANDS,
    CONDITIONAL_PUT_DECODERS,
    decode_command,
    encode_command,
    first_record_at,
)
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.delays import MoveMessages, encode_move
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.pops import (
    Ack,
    RedeliverMessages,
    encode_redelivery,
    encode_replacement,
)
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic
from dledger_py.broker.state.commands.transactions import END_HEAD, EndTransaction, Verdict
from dledger_py.broker.state.errors import CannotApply, MalformedCommand, UnknownCommand
from dledger_py.broker.state.put_messages import (
    HEAD,
    MESSAGE,
    QUEUE,
    Message,
    PutMessages,
    encode_put_messages,
)
from tests.broker.state.example_commands import (
    DUE,
    EXAMPLES,
    LITE_PUT,
    MESSAGES,
    MOVE,
    commands,
    messages,
)

GOLDEN = Path(__file__).parents[2] / "golden" / "state"


def golden(name: str) -> bytes:
    return bytes.fromhex((GOLDEN / f"{name}.hex").read_text())


@pytest.mark.parametrize("name", EXAMPLES)
def test_commands_match_their_golden_bytes(name: str) -> None:
    """A log written by any release must be readable by every later one."""
    assert EXAMPLES[name] == decode_command(golden(name))
    assert golden(name) == encode_command(EXAMPLES[name])


@pytest.mark.parametrize("offset", [2**63, -(2**63) - 1])
def test_a_number_beyond_64_bits_is_not_encoded(offset: int) -> None:
    command = CommitOffsets(stamped_ms=1, commits=(("g", "t", 0, offset),))

    with pytest.raises(AssertionError, match="64 bits"):
        encode_command(command)


def test_messages_match_their_golden_bytes() -> None:
    assert golden("01-put-messages") == encode_put_messages(1_700_000_000_000, MESSAGES)


def test_lite_messages_match_their_golden_bytes() -> None:
    assert golden("01-put-lite-messages") == LITE_PUT


def test_moved_messages_match_their_golden_bytes() -> None:
    assert golden("13-move-messages") == encode_move(MOVE, MESSAGES)


def test_redelivered_messages_match_their_golden_bytes() -> None:
    assert golden("21-redeliver-messages") == encode_redelivery(DUE, MESSAGES)


def test_a_replaced_message_matches_its_golden_bytes() -> None:
    ack = Ack("billing", "Orders", 1, 7, 1_700_000_000_000, ((8, 1),))

    assert golden("99-replace-message") == encode_replacement(ack, 1_700_000_000_500, MESSAGES[:1])
    assert ack == decode_command(golden("99-replace-message")).ack


def test_every_tag_has_golden_bytes() -> None:
    tags = {int(path.name.partition("-")[0]) for path in GOLDEN.glob("*.hex")}

    assert {put_messages.TAG, *CONDITIONAL_PUT_DECODERS, *COMMANDS} == tags


def test_moved_messages_round_trip() -> None:
    payload = encode_move(MOVE, MESSAGES)
    command = decode_command(payload)

    assert isinstance(command, MoveMessages)
    assert MOVE == command.move
    assert decode_command(payload[command.messages_at :]) == command.messages


def test_a_malformed_move_is_rejected() -> None:
    good = encode_move(MOVE, MESSAGES)
    at = decode_command(good).messages_at
    backwards = encode_move(evolve(MOVE, first_offset=3), MESSAGES)
    for bad in (
        good[:at],
        good[:7],
        good[:2] + b"\xff\xff\xff\xff" + good[6:],
        good[:at] + b"\x05" + good[at + 1 :],
        good[:6] + b"\x80" + good[7:],
        backwards,
    ):
        with pytest.raises(MalformedCommand):
            decode_command(bad)
    with pytest.raises(UnknownCommand):
        decode_command(good[:1] + b"\x02" + good[2:])


def test_redelivered_messages_round_trip() -> None:
    payload = encode_redelivery(DUE, MESSAGES)
    command = decode_command(payload)

    assert isinstance(command, RedeliverMessages)
    assert DUE == command.due
    assert decode_command(payload[command.messages_at :]) == command.messages
    assert payload[first_record_at(payload) :].startswith(MESSAGES[0][3])
    assert None is first_record_at(encode_redelivery(DUE, []))


def test_a_malformed_redelivery_is_rejected() -> None:
    good = encode_redelivery(DUE, MESSAGES)
    at = decode_command(good).messages_at
    for bad in (
        good[:at],
        good[:7],
        good[:2] + b"\xff\xff\xff\xff" + good[6:],
        good[:at] + b"\x05" + good[at + 1 :],
        good[:6] + b"\x80" + good[7:],
        encode_redelivery(evolve(DUE, checkpoints=()), MESSAGES),
    ):
        with pytest.raises(MalformedCommand):
            decode_command(bad)
    with pytest.raises(UnknownCommand):
        decode_command(good[:1] + b"\x02" + good[2:])


@given(commands)
def test_a_command_round_trips(command: Command) -> None:
    assert command == decode_command(memoryview(encode_command(command)))


@given(st.integers(-(2**63), 2**63 - 1), messages)
def test_messages_round_trip(stamped_ms: int, sent: list[Message]) -> None:
    payload = encode_put_messages(stamped_ms, sent)
    command = decode_command(payload)

    assert isinstance(command, PutMessages)
    assert stamped_ms == command.stamped_ms
    at = command.records_at
    found = []
    for number, size, tags_code in MESSAGE.iter_unpack(command.table):
        found.append((*command.queues[number], tags_code, payload[at : at + size]))
        at += size
    assert sent == found
    assert len(payload) == len(command.payload) == at


def test_a_queue_is_written_once_however_many_messages_it_gets() -> None:
    single = encode_put_messages(0, [("orders", 0, 0, b"x")])
    ten = encode_put_messages(0, [("orders", 0, 0, b"x")] * 10)

    assert 9 * (MESSAGE.size + 1) == len(ten) - len(single)


DELETE = encode_command(DeleteTopic(stamped_ms=1, name="a"))


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\x05",
        DELETE[:-1],
        DELETE + b"\x00",
        DELETE[:2] + b"\x9f\x01\x61a\xff",  # an array of indefinite length
        DELETE[:2] + b"\x82\x18\x01\x61a",  # 1 encoded in two bytes
        DELETE[:2] + b"\x82\x01\x7f\x61a\xff",  # a string of indefinite length
        DELETE[:2] + b"\x81\x01",  # a missing field
        DELETE[:2] + b"\x83\x01\x61a\x01",  # an extra field
        DELETE[:2] + b"\x82\xf5\x61a",  # true instead of an integer
        DELETE[:2] + b"\x82\xf9\x3c\x00\x61a",  # 1.0 instead of an integer
        DELETE[:2] + b"\x82\x01\x41a",  # bytes instead of a string
        DELETE[:2] + b"\x82\x01\xf6",  # null instead of a name
        DELETE[:2] + b"\x82\xc2\x49\x01" + bytes(8) + b"\x61a",  # 2**64
        DELETE[:2] + b"\x82\x1b\xff" + bytes(7) + b"\x61a",  # more than 2**63
        DELETE[:2] + b"\xa1\x01\x61a",  # a map
        DELETE[:2] + b"\xa2\x01\x61a\x01\x61a",  # a map with a duplicate key
        DELETE[:2] + b"\x82\x01\x62\xff\xff",  # not UTF-8
        DELETE[:2] + b"\x81" * 100_000 + b"\x00",  # deep nesting
        DELETE[:2] + b"\x82\x01\xd8\x1c\x61a",  # a shareable value
        b"\x09\x01" + cbor2.dumps([1, [["g", "t", 0]]]),
        b"\x06\x01" + cbor2.dumps([1, ["g"]]),
    ],
    ids=lambda payload: payload[:12].hex(),
)
def test_a_payload_that_no_encoder_writes_is_malformed(payload: bytes) -> None:
    with pytest.raises(MalformedCommand):
        decode_command(payload)


@pytest.mark.parametrize("start", [b"\x00\x01", b"\xff\x01", b"\x05\x02", b"\x05\x00"])
def test_a_command_from_another_build_is_unknown(start: bytes) -> None:
    with pytest.raises(UnknownCommand, match=f"tag {start[0]}, version {start[1]}"):
        decode_command(start + DELETE[2:])


PUT = encode_put_messages(1, [("ab", 0, 7, b"record")])


@pytest.mark.parametrize(
    "payload",
    [
        PUT[: HEAD.size - 1],
        PUT[: HEAD.size + QUEUE.size - 1],
        PUT[: HEAD.size + QUEUE.size + 1],
        PUT[: HEAD.size + QUEUE.size + 2 + MESSAGE.size - 1],
        PUT[:16] + PUT[16:].replace(b"ab", b"\xff\xff"),
        HEAD.pack(1, 1, 1, 2, 0) + (QUEUE.pack(0, 2) + b"ab") * 2,
        HEAD.pack(1, 1, 1, 0, 2**32 - 1),
    ],
    ids=["head", "queue", "name", "table", "utf-8", "twice", "count"],
)
def test_truncated_messages_are_malformed(payload: bytes) -> None:
    with pytest.raises(MalformedCommand):
        decode_command(payload)


def test_messages_of_another_version_are_unknown() -> None:
    with pytest.raises(UnknownCommand, match="tag 1, version 4"):
        decode_command(b"\x01\x04" + PUT[2:])


END = END_HEAD.pack(15, 1, 1, 4711, Verdict.COMMITTED)


@pytest.mark.parametrize(
    "payload",
    [
        END[:-1],
        END,
        END_HEAD.pack(15, 1, 1, 4711, Verdict.ROLLED_BACK) + PUT,
        END_HEAD.pack(15, 1, 1, 4711, 4) + PUT,
        END + b"\x05" + PUT[1:],
        END + b"\x01",
        END + PUT[: HEAD.size],
        END + encode_put_messages(1, [("ab", 0, 7, b"one"), ("ab", 0, 7, b"two")]),
        END + encode_put_messages(1, [("ab", 0, 7, b"one"), ("ab", 1, 7, b"two")]),
        END + encode_put_messages(1, []),
    ],
    ids=[
        "head",
        "nothing",
        "too much",
        "verdict",
        "tag",
        "truncated",
        "queue",
        "two",
        "queues",
        "none",
    ],
)
def test_a_malformed_end_transaction_is_rejected(payload: bytes) -> None:
    with pytest.raises(MalformedCommand):
        decode_command(payload)


@pytest.mark.parametrize("payload", [b"\x0f\x04" + END[2:] + PUT, END + b"\x01\x04" + PUT[2:]])
def test_an_end_transaction_of_another_version_is_unknown(payload: bytes) -> None:
    with pytest.raises(UnknownCommand, match="version 4"):
        decode_command(payload)


def test_the_first_record_is_found_in_every_command_that_carries_one() -> None:
    end = END + PUT
    rolled_back = EndTransaction(stamped_ms=1, half_position=1, verdict=Verdict.ROLLED_BACK)

    assert b"record" == PUT[first_record_at(PUT) :] == end[first_record_at(end) :]
    assert None is first_record_at(encode_command(rolled_back)) is first_record_at(DELETE)
    moved = encode_move(MOVE, MESSAGES)
    assert moved[first_record_at(moved) :].startswith(MESSAGES[0][3])
    assert None is first_record_at(encode_move(MOVE, []))


@given(
    st.binary(max_size=80)
    | st.builds(
        lambda tag, rest: bytes((tag, 1)) + rest, st.integers(1, 16), st.binary(max_size=80)
    )
)
def test_random_bytes_raise_only_decoding_errors(payload: bytes) -> None:
    with contextlib.suppress(CannotApply):
        decode_command(payload)


class Inner(NamedTuple):
    offset: int
    name: str | None


class Outer(NamedTuple):
    topic: str
    rows: tuple[Inner, ...]


def test_a_named_tuple_is_converted_like_a_plain_tuple() -> None:
    value = Outer("orders", (Inner(1, None), Inner(2, "b")))
    plain = converter(tuple[str, tuple[tuple[int, str | None], ...]])

    assert plain.to_primitives(value) == converter(Outer).to_primitives(value)


def test_a_named_tuple_is_decoded_with_its_field_names() -> None:
    decoded = converter(Outer).from_primitives(("orders", ((1, None), (2, "b"))))

    assert ("orders", 2, "b") == (decoded.topic, decoded.rows[1].offset, decoded.rows[1].name)


@pytest.mark.parametrize(
    "values, reason",
    [
        ((1,), "Expected `array` of length 2"),
        ((1, "a", 2), "Expected `array` of length 2"),
        (("a", "a"), "Expected `int`"),
        ((True, "a"), "Expected `int`"),
        ((1.0, "a"), "Expected `int`"),
        ((2**63, "a"), "Expected `int` <="),
        ((-(2**63) - 1, "a"), "Expected `int` >="),
        ((1, b"a"), "Expected `str | null`"),
        (1, "Expected `array`"),
    ],
)
def test_a_named_tuple_with_invalid_fields_is_rejected(values: object, reason: str) -> None:
    with pytest.raises(MalformedCommand, match=reason):
        converter(Inner).from_primitives(values)


@pytest.mark.parametrize(
    "kind, values",
    [(tuple[int, ...], frozenset({1})), (bytes, "YQ=="), (bytes, ""), (bool, 1), (str, None)],
)
def test_a_value_of_another_type_is_not_coerced(kind: type, values: object) -> None:
    with pytest.raises(MalformedCommand):
        converter(kind).from_primitives(values)


def test_a_field_that_no_member_could_decode_is_not_encoded() -> None:
    with pytest.raises(AssertionError, match="wrong type"):
        encode_command(CommitOffsets(stamped_ms=1, commits=((None, "t", 0, 0),)))
