"""Tests for cluster key, credentials and TLS key files, both mounted and written by hand."""

import os
from pathlib import Path

import pytest
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client.credentials import Credentials
from dledger_py.remoting.credentials_text import parse_credentials
from dledger_py.remoting.secret_files import read_secret_file
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.settings import SettingsError
from tests.runtime.certificates import settings_in


def mount(folder, text, mode, owner, monkeypatch):
    """Create a file as Kubernetes mounts it. The owner is faked, as only root can change it."""
    (folder / "..2026").mkdir()
    (folder / "..data").symlink_to("..2026")
    path = folder / "secret"
    path.symlink_to("..data/secret")
    path.write_text(text)
    path.chmod(mode)
    inode = path.stat().st_ino

    def with_owner(real):
        def status(*arguments, **options):
            found = real(*arguments, **options)
            if found.st_ino != inode:
                return found
            times = {name: getattr(found, name) for name in ("st_mtime_ns", "st_ctime_ns")}
            return os.stat_result((*found[:4], owner, *found[5:]), times)

        return status

    for name in ("stat", "fstat"):
        monkeypatch.setattr(os, name, with_owner(getattr(os, name)))
    return path


@pytest.mark.parametrize("kind", ["cluster key", "credentials", "TLS key"])
@pytest.mark.parametrize(
    "is_accepted, owner, mode",
    [
        (True, 0, 0o440),
        (True, 0, 0o640),
        (True, 1000, 0o400),
        (False, 1000, 0o440),
        (False, 0, 0o444),
        (False, 0, 0o660),
    ],
)
def test_secret_file_may_be_group_readable_only_if_root_owns_it(
    tmp_path, monkeypatch, kind, is_accepted, owner, mode
):
    if kind == "TLS key":
        settings = settings_in(tmp_path / "tls")
        text = Path(settings.key).read_text()

        def read(path):
            return ClientTls(evolve(settings, key=str(path)))
    elif kind == "credentials":
        text, read = Credentials("shop", "secret").as_file(), Credentials.read
    else:
        text, read = "k" * 32, ClusterKeys.read
    path = mount(tmp_path, text, mode, owner, monkeypatch)

    if is_accepted:
        assert read(path)
    else:
        with pytest.raises((ValueError, SettingsError), match=f"mode {mode:o}.*defaultMode 0440"):
            read(path)


@pytest.mark.parametrize(
    "line, complaint",
    [
        ("", "the file does not set secret_key"),
        ('secretKey = "hunter2"', "the file does not set secret_key"),
        ("secret_key = hunter2", r"invalid TOML \(at line 3, column 14\)"),
        ("secret_key = \u201chunter2\u201d", r"invalid TOML \(at line 3, column 14\)"),
        ('secret_key = "hunter2', "invalid TOML$"),
        ("[hunter2]\n[hunter2]", r"invalid TOML \(at line 4, "),
        ("secret_key = 2", "secret_key must be a non-empty string"),
        ('secret_key = ""', "secret_key must be a non-empty string"),
        ('secret_key = "hunter2\u200b"', "secret_key .* without invisible characters"),
        ('secret_key = "a"\nhunter2 = "b"', "may set only access_key and secret_key"),
    ],
)
def test_credentials_file_error_does_not_quote_the_file(line, complaint):
    with pytest.raises(ValueError, match=complaint) as caught:
        parse_credentials(f'# The shop\r\naccess_key = "shop"\r\n{line}')

    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("encoding, line", [("cp1252", 2), ("cp850", 2)])
def test_secret_file_in_another_encoding_is_rejected_with_a_line_number(tmp_path, encoding, line):
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text(Credentials("shop", "sécret").as_file(), encoding)

    with pytest.raises(ValueError, match=f"line {line}: invalid UTF-8"):
        read_secret_file(tmp_path / "keys")


def test_key_file_error_includes_the_line_number(tmp_path):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("k" * 32 + "\nthe old key\n")

    with pytest.raises(ValueError, match="the key on line 2 is shorter"):
        ClusterKeys.read(tmp_path / "key")
