"""Tests of loading a RocketMQ name server configuration file."""

from pathlib import Path

import pytest

from dledger_py.namesrv.apache_settings import NAMESRV_CONF
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.settings import SettingsError, load_with_origins


def load(path: Path, text: str):
    path.write_text(text)
    return load_with_origins(NamesrvConfig, path, other_format=NAMESRV_CONF)


def test_keys_of_namesrv_conf_take_effect_or_are_reported(tmp_path: Path) -> None:
    loaded = load(
        tmp_path / "namesrv.conf",
        "listenPort=9886\nkvConfigPath=/data/ns/kvConfig.json\nsupportActingMaster=true\n"
        "orderMessageEnable=true\nscanNotActiveBrokerInterval=1000\nserverWorkerThreads=8\n"
        "enableControllerInNamesrv=true\n",
    )
    config = loaded.config

    assert ("0.0.0.0:9886", Path("/data/ns"), 1000) == (
        config.listen,
        config.data_dir,
        config.expiry_scan_ms,
    )
    assert config.policy.support_acting_master
    assert config.policy.order_message_enable
    assert {"serverWorkerThreads", "enableControllerInNamesrv"} == {
        note.split(": ")[1] for note in loaded.notes
    }


def test_a_different_name_for_the_kv_config_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"the file must be named kvConfig\.json"):
        load(tmp_path / "namesrv.conf", "kvConfigPath=/data/ns/entries.json")
