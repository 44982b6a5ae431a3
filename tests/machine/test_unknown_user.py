"""Tests with a user id that has no name and no home directory, as OpenShift assigns."""

import os
import pwd
from pathlib import Path

import pytest

from dledger_py.actors import FailStop
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.start_checks import check_start
from dledger_py.migration.offline.broker_conf import read_broker_conf


@pytest.fixture(autouse=True)
def _unknown_user(monkeypatch):
    for name in ("HOME", "LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)


def test_a_volume_that_is_not_writable_is_reported_with_the_user_id(
    tmp_path, reserved_port, monkeypatch
):
    config = BrokerConfig(listen=f"127.0.0.1:{reserved_port}", vip=False, data_dir=tmp_path)
    monkeypatch.setattr(os, "access", lambda *_: False)

    with pytest.raises(FailStop, match=f"user id {os.geteuid()} has no permission to write"):
        check_start(config)


def test_an_import_needs_no_home_directory(tmp_path):
    (conf := tmp_path / "broker.conf").write_text("storePathRootDir=/old/store")

    assert Path("/old/store") == read_broker_conf(conf).root
