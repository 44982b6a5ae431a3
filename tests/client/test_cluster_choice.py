"""Tests of how a URL, the other arguments and the environment select a cluster."""

import ssl

import pytest
from attrs import evolve

from dledger_py.admin import Admin
from dledger_py.authority import Authority
from dledger_py.client import ClientError

AUTHORITY = Authority("one")
URL = f"dledgers://shop:hunter2@mq1,mq2?ca={AUTHORITY.identifier}"
BOTH = ("mq1:9876", "mq2:9876")
KEYS = {"access_key": "other", "secret_key": "secret"}
KEY_VARIABLES = {"DLEDGER_ACCESS_KEY": "other", "DLEDGER_SECRET_KEY": "secret"}
OWN_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@pytest.fixture
def create(monkeypatch):
    def create(arguments, variables):
        for name in ("DLEDGER_URL", "DLEDGER_NAMESRV", "NAMESRV_ADDR"):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return Admin(**arguments)

    return create


@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        ({"name_servers": URL}, {}, (BOTH, "shop", 1)),
        ({}, {"DLEDGER_URL": URL, "NAMESRV_ADDR": "apache:1"}, (BOTH, "shop", 1)),
        ({}, {"DLEDGER_URL": URL, "DLEDGER_NAMESRV": "mq2:9876"}, (BOTH, "shop", 1)),
        ({"name_servers": URL}, {**KEY_VARIABLES, "DLEDGER_TLS_CA": "none"}, (BOTH, "shop", 1)),
        (KEYS, {"DLEDGER_URL": URL}, (BOTH, "other", 1)),
        ({"tls": OWN_CONTEXT}, {"DLEDGER_URL": URL}, (BOTH, "shop", 0)),
        ({}, {"DLEDGER_URL": "dledger://mq1,mq2", **KEY_VARIABLES}, (BOTH, "other", None)),
        ({"name_servers": "test:1"}, {"DLEDGER_URL": URL}, (("test:1",), None, None)),
        ({"name_servers": "dledger://test:1"}, {"DLEDGER_URL": URL}, (("test:1",), None, None)),
    ],
)
def test_arguments_override_the_environment_and_a_url_stays_whole(
    create, arguments, variables, expected
):
    original = create(arguments, variables)

    for admin in (original, evolve(original, timeout_s=1)):
        trusted = admin._context and len(admin._context.get_ca_certs())
        assert expected == (admin.name_servers, admin.user, trusted)
        assert "hunter2" not in repr(admin)


def test_a_url_and_the_variable_may_name_the_same_ca(create, tmp_path):
    variables = {"DLEDGER_URL": URL, "DLEDGER_TLS_CA": str(tmp_path / "ca.pem")}
    (tmp_path / "ca.pem").write_text(AUTHORITY.certificate)
    assert 1 == len(create({}, variables)._context.get_ca_certs())

    (tmp_path / "ca.pem").write_text(Authority("another seed").certificate)
    with pytest.raises(ClientError, match="both specify the CA"):
        create({}, variables)


def test_a_url_without_a_ca_uses_the_variable(create, tmp_path):
    (tmp_path / "ca.pem").write_text(AUTHORITY.certificate)

    admin = create({"name_servers": "dledgers://mq"}, {"DLEDGER_TLS_CA": str(tmp_path / "ca.pem")})

    assert 1 == len(admin._context.get_ca_certs())


@pytest.mark.parametrize(
    ("arguments", "variables", "complaint"),
    [
        ({"name_servers": URL, **KEYS}, {}, "has a user"),
        ({"name_servers": URL, "tls": "ca.pem"}, {}, "identifies the CA"),
        ({"tls": False}, {"DLEDGER_URL": URL}, "requires TLS"),
        ({}, {"DLEDGER_URL": URL, **KEY_VARIABLES}, "both specify the credentials"),
        ({}, {"DLEDGER_URL": URL, "DLEDGER_TLS_CA": "ca.pem"}, "both specify the CA"),
        ({}, {"DLEDGER_URL": URL, "DLEDGER_NAMESRV": "test:1"}, "both specify the name servers"),
        ({}, {"DLEDGER_URL": "mq1:9876"}, "DLEDGER_URL: the URL must start with"),
    ],
)
def test_a_contradiction_is_refused(create, arguments, variables, complaint):
    with pytest.raises(ClientError, match=complaint) as caught:
        create(arguments, variables)

    assert "hunter2" not in str(caught.value)
