"""Tests for the `[tls]` settings: startup errors, renewed files, and the expiry warning."""

import os
import re
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from attrs import evolve
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import (
    CertificateBuilder,
    ExtendedKeyUsage,
    ExtendedKeyUsageOID,
    SubjectAlternativeName,
    load_pem_x509_certificate,
)
from structlog.testing import capture_logs

from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.runtime.client_tls import ClientTls, TlsSettings
from dledger_py.runtime.settings import SettingsError
from dledger_py.runtime.tls import TlsFiles
from tests.runtime.certificates import CA, settings_in

NOW, DAY = datetime.now(UTC), timedelta(days=1)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key": ""}, "mode = 'enforcing' requires both certificate and key"),
        ({"key": "", "mode": "disabled"}, "must be set together"),
        ({"ca": "", "client_certificates": "optional"}, "requires ca"),
        ({"ca": "", "connect": True}, "requires ca"),
        ({"issue_lifetime_s": 9}, "must be between 10 and"),
        ({"issue_names": ("mq1:9876",)}, "'mq1:9876' is not a host name"),
        ({"plain_text_from": ("mq1",)}, "plain_text_from: 'mq1' is not an IP address"),
        ({"key": "absent.key"}, r"\[tls\] cannot read key = 'absent.key': No such file"),
        ({"certificate": __file__}, "are not a matching certificate and key"),
        ({"ca": __file__}, "no certificates in PEM"),
        ({"not_after": NOW - timedelta(days=1)}, "is valid only from"),
        ({"issuer": trustme.CA(), "connect": True}, "failed verification against ca"),
    ],
)
def test_invalid_settings_are_reported_at_startup(tmp_path, changes, message):
    with pytest.raises(ValueError, match=message):
        ClientTls(settings_in(tmp_path, **changes))


def test_only_the_connect_setting_creates_an_outgoing_context_which_checks_host_names(tmp_path):
    settings = TlsSettings(ca=settings_in(tmp_path).ca)

    assert ClientTls.of(settings) is None
    assert ClientTls.of(settings_in(tmp_path)).outgoing is None
    assert ClientTls.of(evolve(settings, connect=True)).outgoing.check_hostname


def test_key_that_others_can_read_is_not_used_until_its_mode_is_fixed(tmp_path):
    settings = settings_in(tmp_path)
    tls = ClientTls(settings)
    old = tls.listening
    os.chmod(settings_in(tmp_path / "new").key, 0o644)
    for file in (tmp_path / "new").iterdir():
        file.replace(tmp_path / file.name)
    with pytest.raises(SettingsError, match=r"mode 644.*chmod 600"):
        ClientTls(settings)
    with capture_logs() as logs:
        tls.files.reload_and_log()
        tls.files.reload_and_log()
        assert tls.listening is old
        os.chmod(settings.key, 0o600)
        tls.files.reload_and_log()
        tls.files.reload_and_log()

    assert ["tls.not_loaded", "tls.loaded"] == [event["event"] for event in logs]
    assert tls.listening is not old


def test_expiry_is_logged_daily_during_the_last_30_days(tmp_path):
    tls = ClientTls(settings_in(tmp_path, not_after=NOW + timedelta(days=40, minutes=30)))
    with capture_logs() as logs:
        for hour in range(42 * 24):
            tls.files.warn_of_expiry(NOW.timestamp() + hour * 3600)

    assert [*range(29, -1, -1), None, None] == [event.get("days_left") for event in logs]
    assert {"error"} == {event["log_level"] for event in logs}


def test_warning_names_the_ca_if_it_expires_before_the_certificate(tmp_path):
    settings = settings_in(tmp_path, not_after=datetime(9000, 1, 1, tzinfo=UTC))

    assert settings.ca == ClientTls(settings).files.loaded.expires.file


NEW_CA = trustme.CA()
SHOP = ("127.0.0.1", "mq1.shop.test")
CLIENT_ONLY = ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])


def write(folder, names=SHOP, *, ca=CA, trusted=(CA,), usage=None, mode=0o600, **dates):
    """Write a certificate with its key, and a CA file. Return them as settings."""
    issued = ca.issue_cert(*names, "n0", **dates)
    chain = b"".join(pem.bytes() for pem in issued.cert_chain_pems)
    if usage:  # trustme always allows both purposes.
        old = load_pem_x509_certificate(chain)
        builder = CertificateBuilder(
            old.issuer, old.subject, old.public_key(), 1, NOW - DAY, NOW + DAY
        ).add_extension(usage, critical=True)
        names = old.extensions.get_extension_for_class(SubjectAlternativeName).value
        signed = builder.add_extension(names, critical=True).sign(ca._private_key, SHA256())
        chain = signed.public_bytes(Encoding.PEM)
    (folder / "own.pem").write_bytes(chain + issued.private_key_pem.bytes())
    (folder / "own.pem").chmod(mode)
    (folder / "ca.pem").write_bytes(b"".join(one.cert_pem.bytes() for one in trusted))
    own = str(folder / "own.pem")
    return {"certificate": own, "key": own, "ca": str(folder / "ca.pem")}


def watched(kind, files):
    """Return the loaded files of a member, a name server, or a server without a CA file."""
    if kind == "member":
        loaded = PeerCredentials("n0", TlsFiles(**files))._watched_files
        loaded.load_if_changed()
        return loaded
    ca = files["ca"] if kind == "server" else ""
    return ClientTls(TlsSettings(mode="enforcing", **files | {"ca": ca})).files


@pytest.mark.parametrize(
    ("change", "kinds", "problem"),
    [
        ({"not_after": NOW - DAY}, "member server bare", "expired|valid only"),
        ({"not_before": NOW + DAY}, "member server bare", "not yet valid|valid only"),
        ({"usage": CLIENT_ONLY}, "member server bare", "purpose|lacks serverAuth"),
        ({"mode": 0o644}, "member server bare", "chmod 600"),
        ({"names": SHOP[:1]}, "server bare", "not for 'mq1.shop.test'; .* restart"),
        ({"names": ["*.shop.test"]}, "server bare", "not for '127.0.0.1';"),
        ({"ca": NEW_CA}, "member server", "local issuer"),
        ({"ca": NEW_CA, "trusted": [NEW_CA]}, "member server", "could not connect"),
        ({"ca": NEW_CA, "trusted": [CA, NEW_CA]}, "member server", "could not connect"),
        ({"trusted": [NEW_CA]}, "member server", "local issuer"),
    ],
)
def test_files_that_would_break_connections_are_not_used(tmp_path, change, kinds, problem):
    for kind in kinds.split():
        files = watched(kind, write(tmp_path))
        old = files.loaded
        write(tmp_path, **change)
        files.reload_and_log()
        assert files.loaded is old
        assert re.search(problem, files.status().problem)

        write(tmp_path, ["127.0.0.1", "*.shop.test"])
        files.reload_and_log()
        assert (False, "") == (files.loaded is old, files.status().problem)


@pytest.mark.parametrize("kind", ["member", "server"])
def test_a_ca_is_replaced_in_three_steps_of_which_none_can_be_skipped(tmp_path, kind):
    files = watched(kind, write(tmp_path))
    for ca, trusted, is_used in [
        (CA, [CA, NEW_CA], True),
        (NEW_CA, [NEW_CA], False),
        (NEW_CA, [CA, NEW_CA], True),
        (NEW_CA, [NEW_CA], True),
    ]:
        write(tmp_path, ca=ca, trusted=trusted)
        files.reload_and_log()
        assert is_used == (not files.status().problem)


def test_a_server_that_only_connects_keeps_its_cas_if_the_new_file_has_none_of_them(tmp_path):
    tls = ClientTls(TlsSettings(connect=True, ca=write(tmp_path)["ca"]))
    write(tmp_path, trusted=[NEW_CA])
    tls.files.reload_and_log()

    assert "trust none of the same CAs" in tls.status().problem


def test_any_usable_files_replace_an_expired_certificate(tmp_path):
    files = watched("server", write(tmp_path))
    files.loaded = evolve(files.loaded, expires=evolve(files.loaded.expires, at=NOW - DAY))
    write(tmp_path, ["other.test"], ca=NEW_CA, trusted=[NEW_CA])
    files.reload_and_log()

    assert "" == files.status().problem
