"""Tests that no command prints a secret that it was given in place of another file."""

import shlex
from pathlib import Path

import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client.credentials import Credentials
from dledger_py.remoting.secret_files import create_secret_file
from dledger_py.runtime import logs

MARK = "Zq7Wx"
SECRET = MARK * 8
URL = f"dledgers://shop:{SECRET}@127.0.0.1:{{port}}"
SECRET_FILE = ClusterKeys(
    (SECRET.encode(),) * 2,
    has_next_key=True,
    retired_keys=(SECRET.encode(),),
    authority_seeds=(SECRET,),
    machines=("127.0.0.1",),
    replaces="0" * 16,
    rotating="key",
)

FILES = {
    "cluster.secret": SECRET_FILE.text,
    "cluster.key": f"{SECRET}\n",
    "digit.key": f"7{SECRET}=\n",
    "keys.conf": f"auth{SECRET}\nauth{SECRET}\nnext {SECRET}\n",  # It resembles RocketMQ's keys.
    "credentials.toml": Credentials("shop", SECRET).as_file(),
    "url.env": f"DLEDGER_URL={URL}\n",
    "url.txt": f"{URL}\n",
}

# `{}` stands for the wrong file. Nothing listens at the address.
USES = [
    "broker --print-config --config {}",
    "namesrv --print-config --config {}",
    "proxy --print-config --config {}",
    "import {} -n {address}",
    "access import {} -n {address}",
    "access ca --key-file {}",
    "admin topicList -n {address} --credentials-file {}",
    "admin topicList -n {address} --key-file {}",
    "admin topicList -n {address} --tls-ca {}",
    "DLEDGER_CREDENTIALS_FILE={} admin topicList -n {address}",
    "DLEDGER_KEY_FILE={} admin topicList -n {address}",
    "DLEDGER_TLS_CA={} admin topicList -n {address}",
    "console -n {address} --listen {address} --certificate {} --key {}",
    "log verify {}",
    "log dump {}",
    "log rescue {}",
    "log backup {} copy",
    "log restore {} data --member n0 --members n0",
    "machine verify --config {} .",
    "machine verify --config broker.toml {}",
    "machine restore --config broker.toml {}",
    "migrate import --dry-run {}",
    "migrate import --dry-run . --broker-conf {}",
    "site resend {} -n {address}",
    "cluster status --data {}",
]


@pytest.mark.parametrize("use", USES)
def test_a_secret_in_the_wrong_place_is_not_printed(
    dledger, tmp_path, monkeypatch, reserved_port, use
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(logs, "configure", lambda **_options: None)  # It would outlast the test.
    Path("broker.toml").write_text('node = "n0"\n')
    for name, text in FILES.items():
        create_secret_file(Path(name), text.format(port=reserved_port))

    for value in (*FILES, URL.format(port=reserved_port)):
        line = use.format(value, value, address=f"127.0.0.1:{reserved_port}")
        words = shlex.split(line)
        if line.startswith("DLEDGER_"):
            monkeypatch.setenv(*words.pop(0).split("=", 1))
        result = dledger(*words)
        assert result.code != 0 or "access ca" in line, line
        assert MARK not in result.out + result.err, line


@pytest.mark.parametrize("option", ["--key-file", "--credentials-file"])
def test_the_contents_of_a_secret_file_are_not_printed_as_its_name(dledger, reserved_port, option):
    for contents in (SECRET, SECRET_FILE.text, FILES["credentials.toml"]):
        result = dledger("admin", "topicList", f"-n127.0.0.1:{reserved_port}", option, contents)

        assert "give its name, not its contents" in result.err
        assert MARK not in result.err
