"""The C code forwards sends, accepts them on the leader and relays responses like Python does."""

import gc
import sys
from random import Random

import pytest
import trio
from msgspec.structs import replace

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.forwarding import (
    BORN_HOST,
    FORWARDED_BY,
    MEMBER_SIGNATURE,
    proxied_fields,
)
from dledger_py.broker.leadership.links import _SUCCESS_TEMPLATE, FIRST_ID
from dledger_py.client.credentials import Credentials
from dledger_py.remoting.commands import access
from dledger_py.remoting.wire.frame import (
    FrameError,
    Framer,
    encode_request,
)
from dledger_py.runtime.host import RealHost
from tests.broker.produce.example_sends import V2, common_send
from tests.native.broker_pairs import ALICE, BOB, GuardedPair, Pair, framed, send, signed
from tests.native.forwarding import (
    CLIENT,
    copy,
    forwarded,
    is_copied_like_python,
    keys_of,
    response,
)
from tests.native.mutations import mutated, seeds
from tests.remoting.captures import FOLDER, read

OTHER_KEYS = ClusterKeys((b"k" * 32,))


@pytest.fixture
def pair(tmp_path, both) -> GuardedPair:
    pair = GuardedPair(tmp_path, both)
    pair.add(ALICE, "Topic:orders")
    pair.add(BOB, "Topic:*")
    return pair


@pytest.mark.sampled(1)
@seeds
@pytest.mark.parametrize("is_guarded", [False, True])
def test_a_follower_copies_captured_sends_and_their_mutations(pair, is_guarded, seed) -> None:
    guard = pair if is_guarded else None
    for name in ("java-310", "go-10"):
        random, data = Random(seed), read((FOLDER / f"{name}-signed.txt").read_text()).data
        headers = [mutated(data[8:].removesuffix(b"hello"), random) for _ in range(1000)]

        assert is_copied_like_python(pair.both, data, guard)
        assert sum(is_copied_like_python(pair.both, framed(h, b"hello"), guard) for h in headers)


@pytest.mark.parametrize(
    "other",
    [
        signed(BOB),
        signed()[:-1],
        signed()[:-1] + b"x",
        send(1),
        forwarded(signed(), None),
        encode_request(V2, 1, ALICE.signed(common_send(), b"x"), b"x", one_way=True),
        encode_request(15, 1),
    ],
    ids=["user", "incomplete", "forged", "unsigned", "forwarded", "one-way", "not a send"],
)
def test_a_run_ends_before_anything_but_a_similar_send(pair, other) -> None:
    used, _user, _topic, copies, originals = copy(pair.both, signed() * 2 + other, pair)

    assert (2 * len(signed()), 2) == (used, len(copies))
    assert [FIRST_ID, FIRST_ID + 1] == list(originals)


def test_a_run_has_one_topic_and_a_limited_length(both) -> None:
    assert 1 == len(copy(both, send(1) + send(2, b="other"))[3])
    assert 2 == len(copy(both, send(1) * 3, requests_max=2)[3])


def test_a_follower_checks_the_current_permissions(pair) -> None:
    assert copy(pair.both, signed(b="other"), pair) is None
    assert copy(pair.both, signed(), pair)
    pair.ask(access.DeleteAcl(subject="User:alice"))

    assert copy(pair.both, signed(), pair) is None


@pytest.mark.parametrize(
    "client, taken",
    [("10.0.0.7:4444", 1), ("0.0.0.0:0", 1), ("255.255.255.255:65535", 1)]
    + [(client, 0) for client in ("::1:5", "1.2.3.256:5", "1.2.3.04:5", "1.2.3:5", "1.2.3.4")]
    + [(client, 0) for client in ("1.2.3.4:", "1.2.3.4:65536", "1.2.3.4:5:6", "1.2.3.4:+5", "")],
)
def test_the_leader_stores_the_address_of_the_original_client(
    tmp_path, both, client, taken
) -> None:
    assert taken + 1 == Pair(tmp_path, both).receive(forwarded(send(1), None, client) + send(2))


@pytest.mark.sampled(1)
@seeds
def test_the_leader_agrees_on_forwarded_sends_and_their_mutations(pair, seed) -> None:
    random, data = Random(seed), forwarded(signed(), keys_of(pair))
    headers = [mutated(data[8:].removesuffix(b"body"), random) for _ in range(500)]

    assert 1 == pair.receive(data)
    assert sum(pair.receive(framed(header, b"body")) for header in headers) < 100


def test_the_leader_needs_a_members_signature_on_the_origin(pair) -> None:
    keys = keys_of(pair)
    right = Framer().feed(forwarded(signed(), keys))[0].fields[MEMBER_SIGNATURE]
    forged = [
        forwarded(signed(), None),
        forwarded(signed(), OTHER_KEYS),
        forwarded(signed(), keys, **{BORN_HOST: "192.0.2.8:4444"}),
        forwarded(signed(), keys, **{FORWARDED_BY: "n2"}),
        forwarded(signed(BOB), keys, **{MEMBER_SIGNATURE: right}),
        forwarded(signed()[:-1] + b"x", keys),
    ]
    for at, digit in enumerate(right):
        wrong = right[:at] + "01"[digit == "0"] + right[at + 1 :]
        forged.append(forwarded(signed(), keys, **{MEMBER_SIGNATURE: wrong}))
    proxied = proxied_fields(ALICE.signed(common_send(), b"body"), client=CLIENT, keys=keys)

    assert (0, 0) == (pair.receive(*forged), pair.stored)
    assert 1 == pair.receive(encode_request(V2, 1, proxied, b"body"))


def test_the_leader_follows_a_rotation_of_the_cluster_key(pair) -> None:
    old = keys_of(pair)
    new = ClusterKeys(OTHER_KEYS.keys, retired_keys=old.keys)
    for harness in pair.brokers:
        key_file = harness.context.key_file
        key_file.path.write_text(new.text)
        trio.run(key_file.reload, RealHost())

    assert (0, 0) == (pair.receive(forwarded(signed(), old)), pair.stored)
    assert 1 == pair.receive(forwarded(signed(), new)) == pair.stored


def test_the_leader_checks_the_permission_for_the_original_clients_address(pair) -> None:
    keys, near = keys_of(pair), Credentials("near", "secret of near")
    pair.add(near, "Topic:*", "10.0.0.0/24")  # This includes the member's own address.
    sends = [forwarded(signed(near), keys, client) for client in ("10.0.0.1:1", "10.0.1.1:1")]

    assert 2 == pair.receive(signed(near) + b"".join(sends)) == pair.stored


def test_responses_are_relayed_by_run_and_all_other_data_is_kept(both) -> None:
    originals = {-9 + n: (-9 + n // 3 * 3, (2**31 - 1, 0, -5)[n % 3], bytes(n)) for n in range(6)}
    others = [response(-8, 14), response(8), response(-1), encode_request(59040, -4)]
    data = response(-7) + b"".join(others) + response(-9, body=b"b") + response(-5) + response(-7)

    runs, rest = both.relay_responses(data + response(-6)[:-1], originals, _SUCCESS_TEMPLATE)

    first_run = response(-5) + response(2**31 - 1, body=b"b")
    assert [(-9, -7, 2, 2, first_run), (-6, -5, 1, 4, response(0))] == runs
    assert b"".join(others) + response(-7) + response(-6)[:-1] == rest
    assert [-8, -6, -4] == list(originals)


@pytest.mark.sampled(1)
@seeds
def test_a_mutated_response_is_relayed_only_if_it_is_a_success(both, seed) -> None:
    random = Random(seed)
    for _ in range(2000):
        data, originals = framed(mutated(response(-5)[8:], random), b""), {-5: (-5, 77, b"")}
        runs, rest = both.relay_responses(data, originals, _SUCCESS_TEMPLATE)

        assert rest == (b"" if runs else data)
        assert bool(runs) != bool(originals)
        try:
            pairs = [(Framer().feed(data)[0], Framer().feed(run[4])[0]) for run in runs]
        except FrameError:  # The fields are the leader's own, and are not parsed.
            continue
        for sent, relayed in pairs:
            assert (0, 1, -5) == (sent.code, sent.flag, sent.opaque)
            assert replace(sent, opaque=77, size=0) == replace(relayed, size=0)


def test_forwarding_does_not_leak_objects(pair) -> None:
    def blocks_after(rounds: int) -> int:
        for _ in range(rounds):
            originals = copy(pair.both, signed() * 2 + signed(BOB), pair)[4]
            data = response(FIRST_ID) + response(FIRST_ID + 1, 14)
            assert pair.both.relay_responses(data, originals, _SUCCESS_TEMPLATE)[0]
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after(5)

    assert blocks_after(1000) - before < 500
