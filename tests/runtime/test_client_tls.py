"""The table `[tls]`: errors at the start, renewed files, and the warning before the expiry."""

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
from tests.runtime.test_tls import CA, write_files

NOW = datetime.now(UTC)


def settings_in(folder, *, issuer=CA, not_after=None, **settings):
    files = write_files(folder, "127.0.0.1", ca=issuer, believed=CA, not_after=not_after)
    os.chmod(files["key"], 0o600)
    return TlsSettings(**{"mode": "enforcing", **files, **settings})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key": ""}, "mode = 'enforcing' requires both certificate and key"),
        ({"key": "", "mode": "disabled"}, "must be set together"),
        ({"ca": "", "client_certificates": "optional"}, "requires ca"),
        ({"ca": "", "connect": True}, "requires ca"),
        ({"key": "absent.key"}, r"\[tls\] key = 'absent.key': No such file"),
        ({"certificate": __file__}, "are not a matching certificate and key"),
        ({"ca": __file__}, "no certificates in PEM"),
        ({"not_after": NOW - timedelta(days=1)}, "is valid only from"),
        ({"issuer": trustme.CA(), "connect": True}, "failed verification against ca"),
    ],
)
def test_wrong_settings_are_named_at_the_start(tmp_path, changes, message):
    with pytest.raises(ValueError, match=message):
        ClientTls(settings_in(tmp_path, **changes))


def test_only_connect_gives_a_context_for_other_servers_and_it_checks_names(tmp_path):
    settings = TlsSettings(ca=settings_in(tmp_path).ca)

    assert ClientTls.of(settings) is None
    assert ClientTls.of(settings_in(tmp_path)).outgoing is None
    assert ClientTls.of(evolve(settings, connect=True)).outgoing.check_hostname


def test_a_key_that_others_can_read_is_not_used_until_its_mode_is_right(tmp_path):
    settings = settings_in(tmp_path)
    tls = ClientTls(settings)
    old = tls.listening
    os.chmod(settings_in(tmp_path / "new").key, 0o644)
    for file in (tmp_path / "new").iterdir():
        file.replace(tmp_path / file.name)
    with pytest.raises(SettingsError, match=r"mode 644.*chmod 600"):
        ClientTls(settings)
    with capture_logs() as logs:
        tls.files.look()
        tls.files.look()
        assert tls.listening is old
        os.chmod(settings.key, 0o600)
        tls.files.look()
        tls.files.look()

    assert ["tls.not_loaded", "tls.loaded"] == [each["event"] for each in logs]
    assert tls.listening is not old


def test_the_expiry_is_logged_daily_from_30_days_before(tmp_path):
    tls = ClientTls(settings_in(tmp_path, not_after=NOW + timedelta(days=40, minutes=30)))
    with capture_logs() as logs:
        for hour in range(42 * 24):
            tls.files.warn_of_expiry(NOW.timestamp() + hour * 3600)

    assert [*range(29, -1, -1), None, None] == [each.get("days_left") for each in logs]
    assert {"error"} == {each["log_level"] for each in logs}


def test_a_ca_that_expires_before_the_certificate_is_the_one_to_warn_of(tmp_path):
    settings = settings_in(tmp_path, not_after=datetime(9000, 1, 1, tzinfo=UTC))

    assert settings.ca == ClientTls(settings).files.loaded.expires.file


@pytest.mark.e2e
def test_the_commands_of_the_documentation_make_certificates_that_servers_take(tmp_path):
    page = (Path(__file__).parents[2] / "docs/operations/tls.md").read_text()
    commands, _ = re.findall(r"```sh\n(openssl .*?)```", page, re.DOTALL)
    subprocess.run(["bash", "-ec", commands], cwd=tmp_path, check=True, capture_output=True)
    names = {"certificate": "10.0.0.1.pem", "key": "10.0.0.1.key", "ca": "cluster-ca.pem"}
    files = {setting: str(tmp_path / name) for setting, name in names.items()}

    assert ClientTls(settings_in(tmp_path, connect=True, client_certificates="required", **files))
