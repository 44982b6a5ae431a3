"""Tests of parsing `plain_acl.yml`."""

import traceback
from itertools import product

import pytest

from dledger_py.access.policies import Policies, parse_acl
from dledger_py.admin.access import plain_acl
from dledger_py.admin.access.records import as_acls

ACCOUNT = "accounts:\n- accessKey: app\n  secretKey: hunter2\n"


def test_a_topic_permission_replaces_the_default_for_both_actions():
    for default, perm in product(["DENY", "PUB", "SUB", "PUB|SUB", "SUB|PUB", "pub"], repeat=2):
        text = f"{ACCOUNT}  defaultTopicPerm: {default}\n  topicPerms: [t = {perm}, o*=PUB]"
        (account,) = plain_acl.from_text(text).accounts
        policies = Policies(parse_acl(*as_acls(account.entries)))
        for topic, given in (("Topic:t", perm), ("Topic:other", default)):
            for action, word in (("Pub", "PUB"), ("Sub", "SUB"), ("Get", "SUB")):
                assert policies.allows(topic, [action], None) == (word in given), text
            finds_route = policies.allows(topic, ["Pub", "Sub", "Get"], None)
            assert finds_route == ("UB" in given), text


@pytest.mark.parametrize("secret", ["01234567", "1_000", "1.50", "yes", "2024-13-45", "pä#ss"])
def test_secrets_are_read_verbatim_in_any_unicode_encoding(tmp_path, secret):
    for encoding in ("utf-8-sig", "utf-16"):
        path = tmp_path / encoding
        path.write_bytes(
            ACCOUNT.replace("hunter2", secret).replace("\n", "\t\r\n").encode(encoding)
        )
        assert plain_acl.read(path).accounts[0].secret_key == secret


def test_notes_list_the_settings_that_are_not_imported():
    found = plain_acl.from_text(
        "globalWhiteRemoteAddresses: [10.0.0.*]\naccounts:\n"
        "- &first {accessKey: a, secretKey: hunter2, admin: yes, topicPerms: [t=DENY]}\n"
        "- {<<: *first, admin: no, whiteRemoteAddress: hunter2}"
    )
    assert [account.super_user for account in found.accounts] == [True]
    for note, expected in zip(
        found.notes, ["10.0.0.*", "Super", "whiteRemote", "twice"], strict=True
    ):
        assert expected in note
    assert "hunter2" not in repr(found)


@pytest.mark.parametrize(
    "line",
    [
        *(
            b"secretKey: " + secret
            for secret in (b"*hunter2", b"!hunter2 x", b'"hunter2', b"[hunter2]")
        ),
        b"secretKey: hunter2\xe9",
        b"  secretKey hunter2",
        b"secretKey:hunter2: x",
        b"secretKey: x\n  secretKey: hunter2",
        b"secretKey: x\n  topicPerms: [hunter2]",
        b"secretKey: x\n  topicPerm: [t=DENY]",
        b"secretKey: x\n  admin: hunter2",
    ],
)
def test_an_error_names_the_line_and_quotes_no_secret(tmp_path, line):
    path = tmp_path / "acl.yml"
    path.write_bytes(b"accounts:\n- accessKey: app\n  " + line)
    with pytest.raises(plain_acl.InvalidAclFile, match=r"^line \d") as caught:
        plain_acl.read(path)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_a_misspelled_key_gets_a_suggestion():
    with pytest.raises(plain_acl.InvalidAclFile, match=r"line 3: .*did you mean topicPerms\?"):
        plain_acl.from_text("accounts:\n- accessKey: shop\n  topicPerm: []\n")


def test_a_topic_with_two_permissions_is_reported():
    account = "- accessKey: shop\n  secretKey: 0123456789\n  topicPerms:\n  - a=DENY\n  - a=PUB\n"

    (note,) = plain_acl.from_text(f"accounts:\n{account}").notes

    assert "line 6: this name appears twice; the last permission is used" == note
