"""Tests of the settings that `getBrokerConfig` and `exportConfigs` show."""

from pathlib import Path

from dledger_py.broker.settings.apache import MEANINGS
from dledger_py.broker.settings.apache_view import shown_settings
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.live import CHANGEABLE

EXPORTED = {
    *("brokerClusterName", "brokerId", "brokerName", "brokerRole", "fileReservedTime"),
    *("filterServerNums", "flushDiskType", "maxMessageSize", "messageDelayLevel"),
    *("msgTraceTopicName", "slaveReadEnable", "traceOn", "traceTopicEnable", "useTLS"),
    *("autoCreateTopicEnable", "autoCreateSubscriptionGroup"),
}
"""The keys that `mqadmin exportConfigs` reads."""

BEFORE_4_8 = {"mapedFileSizeCommitLog"}


def test_every_setting_that_tools_read_is_shown() -> None:
    shown = shown_settings(BrokerConfig(), leads=True)

    assert set() == EXPORTED - shown.keys()
    assert set() == CHANGEABLE.keys() - shown.keys()
    assert set() == MEANINGS.keys() - BEFORE_4_8 - shown.keys()


def test_shown_settings_load_back_with_the_same_values(tmp_path: Path) -> None:
    config = BrokerConfig(data_dir=tmp_path, flush="async", trace_topic=True, register_period_s=20)
    shown = shown_settings(config, leads=False)

    for name, meaning in MEANINGS.items():
        if name in BEFORE_4_8:
            continue
        expected: object = config
        for part in meaning.setting.split("."):
            expected = getattr(expected, part)
        assert meaning.read(shown[name]) == expected, name
