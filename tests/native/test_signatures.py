"""The C code handles signed sends, but never accepts a send that the guard would reject."""

import gc
import sys
from random import Random
from unittest.mock import Mock

import pytest

from dledger_py.client.credentials import Credentials
from dledger_py.remoting.commands import access
from dledger_py.remoting.wire.frame import encode_request
from tests.broker.produce.example_sends import COMMON, V2, common_send
from tests.native.broker_pairs import (
    ALICE,
    BOB,
    GuardedPair,
    Pair,
    framed,
    items,
    send,
    signed,
)
from tests.native.mutations import mutated, seeds
from tests.remoting.captures import FOLDER, read

LONG_NAMES = {
    "a": "producerGroup",
    "b": "topic",
    "c": "defaultTopic",
    "d": "defaultTopicQueueNums",
    "e": "queueId",
    "f": "sysFlag",
    "g": "bornTimestamp",
    "h": "flag",
    "i": "properties",
    "j": "reconsumeTimes",
    "k": "unitMode",
    "l": "maxReconsumeTimes",
    "m": "batch",
    "n": "bname",
}


@pytest.fixture
def pair(tmp_path, both) -> GuardedPair:
    pair = GuardedPair(tmp_path, both)
    pair.add(ALICE, "Topic:orders")
    pair.add(BOB, "Topic:*")
    return pair


@pytest.mark.sampled(1)
@seeds
def test_c_and_python_agree_on_captured_signed_sends_and_their_mutations(pair, seed) -> None:
    for name in ("java-310", "go-10"):
        random, data = Random(seed), read((FOLDER / f"{name}-signed.txt").read_text()).data
        headers = [mutated(data[8:].removesuffix(b"hello"), random) for _ in range(500)]

        assert 1 == pair.receive(data)
        assert 0 < sum(pair.receive(framed(variant, b"hello")) for variant in headers) < 100


@pytest.mark.parametrize("kind", ["tag that is not ASCII", "control characters", "half message"])
def test_special_sends_need_a_valid_signature_and_permission(pair, kind) -> None:
    assert 0 == pair.receive(signed(**COMMON[kind]).replace(b"U1", b"U2"))
    assert 0 == pair.receive(signed(b="other", **COMMON[kind]))
    assert 1 == pair.receive(signed(**COMMON[kind]))
    assert 1 == pair.stored


def test_batch_needs_a_valid_signature_and_permission(pair) -> None:
    fields = common_send() | {"m": "true"}
    allowed = ALICE.signed(fields, items(1, 2))
    forbidden = ALICE.signed(fields | {"b": "other"}, items(1, 2))

    assert 0 == pair.receive(encode_request(320, 1, fields, items(1, 2)))
    assert 0 == pair.receive(encode_request(320, 1, allowed, items(1, 3)))
    assert 0 == pair.receive(encode_request(320, 1, forbidden, items(1, 2)))
    assert 1 == pair.receive(encode_request(320, 1, allowed, items(1, 2)))
    assert 2 == pair.stored


@pytest.mark.parametrize("code", [10, V2])
def test_signed_fields_may_be_in_any_order_and_contain_escapes(pair, code) -> None:
    random = Random(code)
    for _ in range(100):
        fields = common_send() | {name: str(random.randrange(256)) for name in "dhjl"}
        for name in "acn" if code == 10 else "acnoz":
            fields[name] = "".join(random.choices('aZ "\\/\x01\x02', k=random.randrange(9)))
        fields |= {"k": "true", "m": "false"}
        del fields[random.choice("jklmn")]
        if code == 10:
            fields = {LONG_NAMES[name]: value for name, value in fields.items()}
        body = random.randbytes(random.randrange(1, 5000))
        items = list(ALICE.signed(fields, body).items())
        random.shuffle(items)

        assert 1 == pair.receive(encode_request(code, 1, dict(items), body))


REFUSED = {
    "unsigned": send(1),
    "no signature": send(1, AccessKey="alice"),
    "empty key and signature": send(1, AccessKey="", Signature=""),
    "another user's key": signed(Credentials("bob", ALICE.secret_key)),
    "unknown user": signed(Credentials("carol", ALICE.secret_key)),
    "forbidden topic": signed(b="other"),
    "changed body": signed()[:-1] + b"x",
    "added field": framed(signed()[8:-4].replace(b'"a":', b'"z":"1","a":'), b"body"),
    "repeated field": framed(signed()[8:-4].replace(b'"}', b'","e":"2"}', 1), b"body"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_valid_send_does_not_authorise_the_next_send(pair, case) -> None:
    assert 2 == pair.receive(signed() + REFUSED[case] + signed())
    assert 2 == pair.stored


def test_every_bit_of_a_signature_is_checked(pair) -> None:
    fields = ALICE.signed(common_send(), b"body")
    right = fields["Signature"]
    wrong = {right[:-1], right + "=", right[:26] + chr(ord(right[26]) + 1) + "="}
    for at, digit in enumerate(right):
        wrong |= {right[:at] + chr(ord(digit) ^ 1 << bit) + right[at + 1 :] for bit in range(7)}

    for variant in wrong:
        assert 0 == pair.receive(encode_request(V2, 1, fields | {"Signature": variant}, b"body"))


def test_secrets_near_the_hmac_block_size_are_verified(pair) -> None:
    for size in (63, 64, 65):
        user = Credentials(f"user{size}", "s" * size)
        pair.add(user, "Topic:*")

        assert 1 == pair.receive(signed(user))


def test_a_header_too_long_for_the_buffer_is_left_to_python(pair) -> None:
    sends = [signed(a="g" * size) for size in range(7700, 8300, 10)]

    assert 0 < sum(map(pair.receive, sends)) < len(sends) == pair.stored


def test_source_address_is_checked(pair) -> None:
    near, far = Credentials("near", "secret of near"), Credentials("far", "secret of far")
    pair.add(near, "Topic:*", "10.0.0.0/24")
    pair.add(far, "Topic:*", "10.0.1.0/24")

    assert 1 == pair.receive(signed(near) + signed(far)) == pair.stored


def test_the_guard_sees_the_first_send_of_a_connection(pair) -> None:
    """The guard marks the connection as authenticated and limits attempts to guess a secret."""
    for harness in pair.brokers:
        harness.client.attributes.clear()

    assert (2, 3) == (pair.receive(signed() * 3), pair.stored)


@pytest.mark.parametrize(
    "change, body",
    [
        (access.DeleteUser(username="alice"), None),
        (access.DeleteAcl(subject="User:alice"), None),
        (access.UpdateUser(username="alice"), access.UserInfo(user_status="disable")),
        (access.UpdateUser(username="alice"), access.UserInfo(password="another secret")),
    ],
)
def test_revocation_takes_effect_at_the_next_read(pair, change, body) -> None:
    assert 1 == pair.receive(signed())
    pair.ask(change, body)

    assert (0, 1) == (pair.receive(signed()), pair.stored)


def test_guard_is_consulted_once_per_read_for_each_user_and_topic(pair) -> None:
    guard = pair.brokers[1].context.guard
    guard.publisher_secret = Mock(wraps=guard.publisher_secret)

    assert 15 == pair.receive((signed() + signed(BOB) + signed(BOB, b="other")) * 5)
    assert 3 == guard.publisher_secret.call_count


def test_no_send_is_accepted_if_the_guard_raises(pair) -> None:
    pair.brokers[1].context.guard.publisher_secret = Mock(side_effect=LookupError)
    with pytest.raises(LookupError):
        pair.receive(signed())
    pair.brokers[1].end_iteration()

    assert 0 == pair.stored


def test_signed_sends_are_handled_in_c_when_access_control_is_off(tmp_path, both) -> None:
    assert len(REFUSED) == Pair(tmp_path, both).receive(*REFUSED.values())


def test_signature_checks_do_not_leak_objects(pair) -> None:
    harness = pair.brokers[1]
    data = memoryview(signed() + signed(BOB) + signed() + REFUSED["changed body"])
    first = (data, harness.client, bytes(8), 1, 512, harness.fast_sends._rules)
    last = ((bytearray(1), -1), harness.context.guard.publisher_secret, False)

    def blocks_after(rounds: int) -> int:
        for _ in range(rounds):
            assert 3 == pair.both.read_sends(*first, ([], [], {}, [], {}, 512, 1 << 20), *last)[0]
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after(5)

    assert blocks_after(1000) - before < 500
