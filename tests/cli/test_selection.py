"""Tests of how options, the environment and `dledger use` select a URL or a secret file."""

from pathlib import Path

import pytest

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.admin import Admin
from dledger_py.cli.options.selection import saved_path, select, select_secret_file
from dledger_py.console import program

URL = "dledgers://shop:hunter2@app"
SECRET, KEY = Path("cluster.secret"), Path("cluster.key")
MACHINES = "mq1:9876 [::1]:9876"


@pytest.fixture(autouse=True)
def _files(dledger, tmp_path, monkeypatch):
    async def respond(_admin): ...

    monkeypatch.setattr(Admin, "cluster_info", respond)
    monkeypatch.chdir(tmp_path)
    ClusterKeys.create(SECRET, ["mq1", "::1"])
    ClusterKeys.create(KEY)


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        ({}, {}, (MACHINES, SERVER_USER, True, "cluster.secret")),
        ({"has_credentials": True}, {}, (MACHINES, "", True, "cluster.secret")),
        ({}, {"DLEDGER_ACCESS_KEY": "a"}, (MACHINES, "", True, "cluster.secret")),
        ({}, {"DLEDGER_TLS_CA": "own.pem"}, (MACHINES, SERVER_USER, False, "cluster.secret")),
        ({}, {"DLEDGER_URL": URL}, ("app:9876", "shop", False, None)),
        ({"has_credentials": True}, {"DLEDGER_URL": URL}, ("app:9876", "", False, None)),
        ({"given": "dledger://test"}, {"DLEDGER_URL": URL}, ("test:9876", "", False, None)),
        ({"key_file": SECRET}, {"DLEDGER_URL": URL}, (MACHINES, SERVER_USER, True, SECRET.name)),
        ({"key_file": KEY}, {"DLEDGER_URL": URL}, ("app:9876", SERVER_USER, False, KEY.name)),
        ({"key_file": SECRET, "given": "mq:1"}, {}, ("mq:1", SERVER_USER, True, SECRET.name)),
        ({"key_file": KEY, "given": "mq:1"}, {}, ("mq:1", SERVER_USER, False, KEY.name)),
        (
            {},
            {"DLEDGER_KEY_FILE": SECRET.name, "DLEDGER_NAMESRV": "mq:1"},
            ("mq:1", SERVER_USER, True, SECRET.name),
        ),
        ({"given": URL}, {"DLEDGER_KEY_FILE": SECRET.name}, ("app:9876", "shop", False, None)),
    ],
)
def test_options_override_the_environment_which_overrides_a_saved_file(
    monkeypatch, options, variables, expected
):
    select_secret_file(SECRET)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    selected = select(**options)

    url, key_file = selected.cluster, selected.key_file and selected.key_file.name
    assert expected == (" ".join(url.name_servers), url.user, bool(url.authorities), key_file)


def test_the_saved_key_is_not_used_for_other_addresses():
    select_secret_file(SECRET)

    assert ("test:1", None) == (select("test:1").cluster, select("test:1").key_file)


def test_a_saved_secret_file_is_read_afresh_from_any_directory(dledger, monkeypatch, tmp_path):
    assert 0 == dledger("use", "cluster.secret").code
    SECRET.unlink()
    missing = dledger("health")
    keys = ClusterKeys.create(SECRET, ["mq9"])
    monkeypatch.chdir(tmp_path / "config")

    assert (2, True) == (missing.code, "dledger use --forget" in missing.err)
    assert keys.server_secrets[0] == select().cluster.secret
    assert dledger("use").out.startswith(f"dledgers://mq9?ca={keys.authorities[0].identifier} with")


def test_a_url_is_saved_privately_and_never_shown(dledger, monkeypatch):
    dledger("use", "old:1")
    saved_path().chmod(0o644)
    results = [dledger("use", f"DLEDGER_URL={URL}"), dledger("use")]
    assert (0o600, URL) == (saved_path().stat().st_mode & 0o777, select().cluster.reveal())
    monkeypatch.setenv("DLEDGER_URL", URL)
    results += [
        dledger(*line.split())
        for line in (
            "use",
            "health --help",
            f"health {URL}",
            f"health --url={URL}",
            f"admin brokerStatus -b {URL}",
            f"health -n {URL} --key-file {SECRET}",
            f"use {KEY}",
        )
    ]

    assert [0, 0, 0, 0, 2, 2, 2, 2, 2] == [result.code for result in results]
    assert "hunter2" not in str(results)


@pytest.mark.parametrize("cluster", [URL, SECRET.name])
def test_the_console_receives_tls_but_no_credentials(dledger, monkeypatch, cluster):
    received = {}
    monkeypatch.setattr(program, "run", lambda **options: received.update(options))
    dledger("use", cluster)

    dledger("console")

    assert received["name_servers"] in ("app:9876", MACHINES.replace(" ", ";"))
    assert received["tls_ca"].check_hostname
