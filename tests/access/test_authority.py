"""Tests of the cluster's own certificate authority, and of the file that holds it."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.authority import Authority, trust_anchor

OURS, FOREIGN = Authority("a" * 32), Authority("b" * 32)


def shake_hands(tmp_path, issuer, trusted, host):
    now, day = datetime.now(UTC), timedelta(days=1)
    file = tmp_path / "server.pem"
    file.write_text(issuer.issue(["mq1", "10.0.0.1"], valid_from=now - day, valid_until=now + day))
    listening = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    listening.load_cert_chain(file)
    dialling = ssl.create_default_context(cadata=trusted)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialling.wrap_bio(to_client, to_server, server_hostname=host)
    server = listening.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client.version()


@pytest.mark.parametrize("host", ["mq1", "10.0.0.1"])
def test_the_identifier_or_the_certificate_is_enough_to_verify_a_server(tmp_path, host):
    both = trust_anchor(FOREIGN.identifier) + trust_anchor(OURS.identifier)
    for trusted in (trust_anchor(OURS.identifier), OURS.certificate, both):
        assert shake_hands(tmp_path, OURS, trusted, host) == "TLSv1.3"


@pytest.mark.parametrize(("issuer", "host"), [(FOREIGN, "mq1"), (OURS, "mq2")])
def test_another_authority_or_host_is_rejected(tmp_path, issuer, host):
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(tmp_path, issuer, trust_anchor(OURS.identifier), host)


def test_a_seed_gives_the_same_authority_in_every_release():
    assert OURS.identifier == "Ai0iPzaeycL87CNkK0r_Zznc4IWDFEVBQ9MYKzzvYiz5"


def test_a_key_file_keeps_all_its_parts(tmp_path):
    created = ClusterKeys.create(tmp_path / "cluster.secret", ["mq1", "mq2"])
    assert ClusterKeys.read(tmp_path / "cluster.secret") == created
    rotated = evolve(created, keys=(b"n" * 32, b"m" * 32), retired_keys=created.keys)
    assert ClusterKeys.parse(rotated.text) == rotated


def test_a_retired_key_decrypts_but_does_not_authenticate():
    old = ClusterKeys((b"o" * 32,))
    rotated = ClusterKeys((b"n" * 32,), retired_keys=old.keys)
    assert rotated.decrypt("shop", old.encrypt("shop", "secret")) == b"secret"
    assert old.server_secrets[0] not in rotated.server_secrets
