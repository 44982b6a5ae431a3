"""Tests that settings accept units and separators from every source."""

import pytest

from dledger_py.broker.settings.apache import broker_conf
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.delay_levels import parse_levels, rocketmq_levels
from dledger_py.broker.settings.live import RUNTIME_SETTINGS, LiveSettings
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.settings import SettingsError, load
from dledger_py.storage.files import RealFiles
from dledger_py.values.quantities import ROCKETMQ_SETTINGS, quantity_of


def test_every_source_accepts_units(tmp_path):
    file = tmp_path / "broker.toml"
    file.write_text('retention_bytes = "10 GB"\n[ledger]\nscrub_max_bytes_per_s = "8MiB/s"')
    overrides = ["drain_ms=1.5s", "lite_topics_max=1,000,000", "archive.keep_unused_s=1w"]

    config = load(BrokerConfig, file, {"DLEDGER_RETENTION_HOURS": "30 days"}, overrides)

    assert (10**10, 8 << 20) == (config.retention_bytes, config.ledger.scrub_max_bytes_per_s)
    assert (720, 1500, 10**6) == (config.retention_hours, config.drain_ms, config.lite_topics_max)
    assert 604_800 == config.archive.keep_unused_s
    assert 2000 == load(NamesrvConfig, overrides=["expiry_scan_ms=2s"]).expiry_scan_ms


def test_a_rocketmq_file_accepts_units(tmp_path):
    file = tmp_path / "broker.conf"
    file.write_text("brokerIP1=127.0.0.1\nfileReservedTime=7d\nmaxMessageSize=1 MiB\n")

    config = load(BrokerConfig, file, other_format=broker_conf({}))

    assert (168, 1 << 20) == (config.retention_hours, config.max_message_bytes)


@pytest.mark.parametrize("text", ["5.000", "5,000"])
def test_an_ambiguous_setting_names_its_source_and_the_cause(text):
    with pytest.raises(SettingsError, match=r"DLEDGER_RETENTION_BYTES.*thousands or decimals"):
        load(BrokerConfig, environ={"DLEDGER_RETENTION_BYTES": text})


@pytest.mark.parametrize(
    ("text", "advice"),
    [("10 GB", "quotes"), ("5,000", "quotes"), ("5.000", "decimal mark")],
)
def test_an_unquoted_value_in_a_file_gets_advice(tmp_path, text, advice):
    (tmp_path / "broker.toml").write_text(f"retention_bytes = {text}\n")
    with pytest.raises(SettingsError, match=advice):
        load(BrokerConfig, tmp_path / "broker.toml")


def test_a_rocketmq_name_has_the_unit_of_its_setting():
    for name, quantity in ROCKETMQ_SETTINGS.items():
        assert quantity is quantity_of(RUNTIME_SETTINGS[name])


async def test_a_change_at_run_time_is_saved_without_its_unit(tmp_path):
    settings = LiveSettings(
        start=BrokerConfig(data_dir=tmp_path), files=RealFiles(), host=RealHost()
    )

    await settings.change({"retentionBytes": "10 GB"})

    assert 10**10 == settings.config.retention_bytes
    assert '"10000000000"' in (tmp_path / "settings.json").read_text()


def test_delay_levels_accept_any_duration_and_are_reported_in_rocketmqs_form():
    levels = "60s, 1m30s, 2 hours 1w"

    assert (60_000, 90_000, 7_200_000, 604_800_000) == parse_levels(levels)
    assert "60s 90s 7200s 604800s" == rocketmq_levels(levels)
