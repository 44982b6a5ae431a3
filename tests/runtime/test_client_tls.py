"""Tests for the `[tls]` settings: startup errors, renewed files, and the expiry warning."""

import os
import re
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
from attrs import evolve
from structlog.testing import capture_logs

from dledger_py.runtime.client_tls import ClientTls, TlsSettings
from dledger_py.runtime.settings import SettingsError
from tests.runtime.certificates import settings_in

NOW = datetime.now(UTC)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key": ""}, "mode = 'enforcing' requires both certificate and key"),
        ({"key": "", "mode": "disabled"}, "must be set together"),
        ({"ca": "", "client_certificates": "optional"}, "requires ca"),
        ({"ca": "", "connect": True}, "requires ca"),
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


@pytest.mark.e2e
def test_commands_in_the_manual_create_certificates_that_servers_accept(tmp_path):
    page = (Path(__file__).parents[2] / "docs/guide/operations/tls.md").read_text()
    commands, _ = re.findall(r"```sh\n(openssl .*?)```", page, re.DOTALL)
    subprocess.run(["bash", "-ec", commands], cwd=tmp_path, check=True, capture_output=True)
    names = {"certificate": "10.0.0.1.pem", "key": "10.0.0.1.key", "ca": "cluster-ca.pem"}
    files = {setting: str(tmp_path / name) for setting, name in names.items()}

    assert ClientTls(settings_in(tmp_path, connect=True, client_certificates="required", **files))
