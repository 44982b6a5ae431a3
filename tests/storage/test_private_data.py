"""Other accounts cannot read data directories and backups."""

import os
import stat
import subprocess

import pytest
from click.testing import CliRunner

from dledger_py.broker.waiting.member_files import prepare_directory
from dledger_py.cli.main import cli
from dledger_py.client import connect
from dledger_py.embedded import Options, open_cluster

UNPRIVILEGED_ID = 65534


@pytest.fixture(autouse=True)
def _open_umask(tmp_path):
    tmp_path.chmod(0o755)
    previous = os.umask(0)
    yield
    os.umask(previous)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def readable_by_others(directory):
    """Return the files that the modes expose. As root, confirm this with another account."""
    names = set()
    for path in directory.iterdir():
        if mode_of(path) & 0o077:
            inner = readable_by_others(path) if path.is_dir() else [""]
            names |= {f"{path.name}/{name}".rstrip("/") for name in inner}
    if os.geteuid() == 0:
        other = {"user": UNPRIVILEGED_ID, "group": UNPRIVILEGED_ID, "extra_groups": []}
        command = ["find", "-type", "f", "-readable", "-printf", "%P\n"]
        found = subprocess.run(command, cwd=directory, capture_output=True, text=True, **other)
        assert names == set(found.stdout.split())
    return names


async def test_data_and_backups_are_private_and_older_data_is_made_private(tmp_path):
    data, member, backup = tmp_path / "data", tmp_path / "data/n0", tmp_path / "shared"
    async with open_cluster(Options(data_dir=data)) as cluster, connect(cluster.address) as mq:
        await mq.send("Orders", b"confidential")
    backup.mkdir(0o755)
    result = CliRunner().invoke(cli, ["log", "backup", str(member), str(backup)])
    assert 0 == result.exit_code, result.output
    assert set() == readable_by_others(tmp_path)
    assert (0o700, 0o755) == (mode_of(member), mode_of(backup))

    (member / "notes.txt").touch()
    for path in (member, *member.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    assert "hard-state" in readable_by_others(member)
    async with open_cluster(Options(data_dir=data)):
        assert {"notes.txt"} == readable_by_others(member)
    assert 0o755 == mode_of(member)  # It could be /tmp, or the working directory.


def test_a_volume_that_refuses_a_change_of_mode_is_still_used(tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise PermissionError

    (tmp_path / "archive").mkdir()
    monkeypatch.setattr(type(tmp_path), "chmod", refuse)

    prepare_directory(tmp_path)
