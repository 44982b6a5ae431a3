"""Tests of the settings that `getBrokerConfig` and `exportConfigs` show."""

from pathlib import Path

from dledger_py.broker.settings.apache import KEY_MAPPINGS
from dledger_py.broker.settings.apache_view import rocketmq_settings
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import RUNTIME_SETTINGS
from dledger_py.runtime.property_settings import OWN_KEYS

EXPORTED = {
    *("brokerClusterName", "brokerId", "brokerName", "brokerRole", "fileReservedTime"),
    *("filterServerNums", "flushDiskType", "maxMessageSize", "messageDelayLevel"),
    *("msgTraceTopicName", "slaveReadEnable", "traceOn", "traceTopicEnable", "useTLS"),
    *("autoCreateTopicEnable", "autoCreateSubscriptionGroup"),
}
"""The keys that `mqadmin exportConfigs` reads."""

BEFORE_4_8 = {"mapedFileSizeCommitLog"}


def test_every_setting_that_tools_read_is_shown() -> None:
    shown = rocketmq_settings(BrokerConfig(), leads=True)

    assert set() == EXPORTED - shown.keys()
    assert set() == RUNTIME_SETTINGS.keys() - shown.keys()
    assert set() == KEY_MAPPINGS.keys() - BEFORE_4_8 - OWN_KEYS.keys() - shown.keys()


def test_shown_settings_load_back_with_the_same_values(tmp_path: Path) -> None:
    config = BrokerConfig(data_dir=tmp_path, flush="async", trace_topic=True, register_period_s=20)
    shown = rocketmq_settings(config, leads=False)

    for name, meaning in KEY_MAPPINGS.items():
        if name in BEFORE_4_8 or name in OWN_KEYS:
            continue
        expected: object = config
        for part in meaning.setting.split("."):
            expected = getattr(expected, part)
        assert meaning.read(shown[name]) == expected, name
