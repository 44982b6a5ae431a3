"""Tests for policy decisions and signatures.

`make suite NAME=interop` also compares generated cases with Apache's classes.
"""

import hmac
from base64 import b64decode
from itertools import permutations

import pytest

from dledger_py.access.accounts import is_signed_with
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.permissions import RULES
from dledger_py.access.policies import Policies, parse_acl
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.signatures import compute_signature
from tests.access.acls import acl


@pytest.mark.parametrize(
    "allowed, lines",
    [
        (True, ["Allow Pub Topic:orders"]),
        (True, ["allow ALL topic:orders*"]),
        (False, ["Allow Pub Topic:order", "Allow Pub Topic:Orders", "Allow All Group:*"]),
        (False, ["Allow Sub,Get *", "Allow Pub Topic:orders-*"]),
        (True, ["Allow Pub Topic:orders", "Deny Pub Topic:orders*", "Deny All *"]),
        (False, ["Deny Pub Topic:ord*", "Allow Pub Topic:o*", "Allow Pub Topic:*"]),
        (False, ["Deny Pub Topic:*", "Allow Pub *"]),
        (True, ["Deny Sub Topic:orders", "Allow Pub *"]),
        (False, ["Deny Pub *", "Default Allow Pub Topic:orders"]),
        (True, ["Allow Sub Topic:orders", "Default Allow Pub *"]),
        (True, ["Allow Pub * ::1 10.0.0.1/24"]),
        (False, ["Allow Pub * 10.0.0.8 10.0.1.0/24"]),
        (True, ["Deny Pub Topic:orders 10.0.0.8", "Allow Pub * *"]),
    ],
)
def test_most_specific_matching_rule_wins_regardless_of_order(allowed, lines):
    for ordered in permutations(lines):
        policies = Policies(parse_acl(acl(*ordered)))
        for source in ("10.0.0.9", "::ffff:10.0.0.9"):
            assert allowed == policies.allows("Topic:orders", ("Pub",), source)


@pytest.mark.parametrize(
    "complaint, lines",
    [
        ("at least one policy entry", []),
        ("resource 'orders'", ["Allow Pub orders"]),
        ("resource 'Topic:a", ["Allow Pub Topic:a*b"]),
        ("resource 'Topic:", ["Allow Pub Topic:\x1b[2J"]),
        ("resource type 'Queue'", ["Allow Pub Queue:a"]),
        ("action 'Any'", ["Allow Any *"]),
        ("decision 'Maybe'", ["Maybe Pub *"]),
        ("source '10.0", ["Allow Pub * 10.0.*.*"]),
        ("duplicate entry", ["Allow Pub *", "Deny Sub *"]),
    ],
)
def test_error_identifies_the_invalid_policy_rule(complaint, lines):
    with pytest.raises(ValueError, match=complaint):
        parse_acl(acl(*lines))


def test_every_request_code_has_a_rule():
    assert set(RequestCode) == set(RULES)


@pytest.mark.parametrize(
    "valid, added, version, body",
    [
        (True, {}, 479, b""),
        (False, {}, 479, b"x"),
        (False, {"topic": "Other"}, 479, b""),
        (False, {"Signature": "é"}, 479, b""),
        (True, {"SecurityToken": "tok"}, 317, b""),
        (True, {"_UNIQUE_KEY_QUERY": "true"}, 399, b""),
        (False, {"_UNIQUE_KEY_QUERY": "true"}, 401, b""),
    ],
)
def test_a_signature_covers_fields_and_body(valid, added, version, body):
    fields = {"topic": "TopicTest", "queueId": "0", "AccessKey": "ak"}
    fields |= {"Signature": "RQkiAWV3GOBx5aduoVYtSztTO3k=", **added}

    assert valid == is_signed_with(b"sk", Frame(fields=fields, version=version, body=body))


@pytest.mark.parametrize("length", [0, 1, 64, 65, 256])
def test_signature_matches_the_standard_library_hmac(length):
    secret = bytes(range(length))

    assert hmac.digest(secret, b"vbody", "sha1") == b64decode(
        compute_signature(secret, {"k": "v"}, b"body")
    )


def test_secret_can_be_decrypted_only_with_its_key_and_for_its_user():
    old, new = b"o" * 32, b"n" * 32
    stored = ClusterKeys((old,)).encrypt("shop", "sécret")

    assert "sécret".encode() == ClusterKeys((new, old)).decrypt("shop", stored)
    assert None is ClusterKeys((new,)).decrypt("shop", stored)
    assert None is ClusterKeys((old,)).decrypt("admin", stored)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_key_file_may_use_any_editor_encoding_but_must_be_private(tmp_path, encoding):
    path = tmp_path / "cluster.key"
    keys = ClusterKeys.create(path)
    path.write_text(path.read_text() + "\n", encoding, newline="\r\n")
    assert keys == ClusterKeys.read(path)

    path.chmod(0o644)
    with pytest.raises(ValueError, match="chmod 600"):
        ClusterKeys.read(path)
