"""Tests that a RocketMQ broker configuration file takes effect and ignored keys are reported."""

from pathlib import Path

import pytest

from dledger_py.broker.settings.apache import broker_conf
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.runtime.interfaces import own_address
from dledger_py.runtime.settings import LoadedSettings, SettingsError, load_with_origins

ALONE = """
# one of two masters
brokerClusterName = Orders
brokerName=orders-1
brokerId=0
brokerRole=SYNC_MASTER
brokerIP1=10.0.0.7
listenPort=10921
namesrvAddr=10.0.0.1:9876; 10.0.0.2:9876
storePathRootDir=${user.home}/store
storePathCommitLog=${user.home}/store/commitlog
deleteWhen=04
fileReservedTime=48
flushDiskType=ASYNC_FLUSH
autoCreateTopicEnable=false
autoCreateSubscriptionGroup=false
messageDelayLevel=1s 1m 1h
defaultTopicQueueNums=4
traceTopicEnable=TRUE
maxMessageSize=65536
mapedFileSizeCommitLog=1073741824
transactionTimeOut=9000
registerNameServerPeriod=20000
sendMessageThreadPoolNums=128
useReentrantLockWhenPutMessage=true
"""

MEMBER = """
brokerName=orders
enableDLegerCommitLog=true
dLegerGroup=orders
dLegerPeers=n0-10.0.0.1:40911;n1-10.0.0.2:40911;n2-10.0.0.3:40911
dLegerSelfId=n1
preferredLeaderId=n2
"""


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("HOME", "/rocket")

    def load(content: str | bytes, name: str = "broker.conf", **environ: str):
        path = tmp_path / name
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        other = broker_conf(environ, address=lambda: "192.168.1.5")
        return load_with_origins(BrokerConfig, path, environ, other_format=other)

    return load


def test_every_supported_key_of_broker_conf_takes_effect(load) -> None:
    loaded: LoadedSettings[BrokerConfig] = load(ALONE)
    config = loaded.config

    assert ("Orders", "orders-1") == (config.cluster_name, config.broker_name)
    assert ("10.0.0.7:10921", "0.0.0.0:10921") == (config.advertised, config.listen)
    assert ("10.0.0.1:9876", "10.0.0.2:9876") == config.namesrv
    assert Path("/rocket/store") == config.data_dir
    assert (48, "async", False, 4) == (
        config.retention_hours,
        config.flush,
        config.auto_create_topics,
        config.default_topic_queues,
    )
    assert (True, 65536, 1 << 30) == (
        config.trace_topic,
        config.max_message_bytes,
        config.ledger.segment_size_bytes,
    )
    assert (False, (1000, 60_000, 3_600_000)) == (config.auto_create_groups, config.delay_levels_ms)
    assert (9000, 20) == (config.transaction_timeout_ms, config.register_period_s)


def test_every_ignored_key_is_reported_with_its_replacement(load) -> None:
    loaded = load(ALONE + "colour=red\n")
    notes = "\n".join(loaded.notes)

    for key, reason in {
        "deleteWhen": "retention_hours",
        "brokerId, brokerRole": "the members of a broker group elect their leader",
        "sendMessageThreadPoolNums, useReentrantLockWhenPutMessage": "one event loop serves",
        "keys that are not RocketMQ server settings": "colour",
    }.items():
        assert 1 == notes.count(key)
        assert reason in next(line for line in loaded.notes if key in line)


def test_a_broker_group_is_built_from_the_dledger_peers_setting(load) -> None:
    config = load(MEMBER).config

    assert ("n1", "orders", "n2") == (config.node, config.broker_name, config.preferred_leader)
    assert {"n0": "10.0.0.1:40911", "n1": "10.0.0.2:40911", "n2": "10.0.0.3:40911"} == (
        config.ledger_config().peers
    )
    assert "10.0.0.2:10911" == config.advertised  # Clients use the same host as its peers.


@pytest.mark.parametrize(
    "text, address",
    [
        ("listenPort=30911", "192.168.1.5:30911"),
        (MEMBER.replace("10.0.0.2", "127.0.0.1"), "192.168.1.5:10911"),
        ("listenPort=30911\nbrokerIP1=b.example", "b.example:30911"),
    ],
)
def test_the_machine_address_is_advertised_unless_one_is_configured(
    load, text: str, address: str
) -> None:
    loaded = load(text)

    assert address == loaded.config.advertised
    assert ("brokerIP1" in text) != any(address in note for note in loaded.notes)


def test_this_machine_has_an_address() -> None:
    assert 3 == own_address().count(".")


def test_name_servers_can_be_set_in_the_environment_as_in_rocketmq(load) -> None:
    assert ("ns:9876",) == load("brokerName=a", NAMESRV_ADDR="ns:9876").config.namesrv
    named = load("brokerName=a\nnamesrvAddr=other:9876", NAMESRV_ADDR="ns:9876")
    assert ("other:9876",) == named.config.namesrv


@pytest.mark.parametrize(
    "text, complaint",
    [
        ("brokerName=a\nbrokerId=1\nbrokerRole=SLAVE", "slaves are not supported"),
        ("brokerName=a\nenableControllerMode=true", "controllers are not supported"),
        ("brokerName=a\naclEnable=true", "'enforcing' requires access.key_file"),
        ("listenPort=1\nbrokerConfigPaths=/a:/b", "start one process for each file"),
        (MEMBER.replace("=true", "=false"), "enableDLegerCommitLog is not true"),
        (
            MEMBER.replace("=n1", "=n7"),
            "dLegerSelfId = 'n7' is not in dLegerPeers, which lists n0, n1, n2",
        ),
        (
            MEMBER.replace("n0-", "n1-"),
            "invalid or duplicate entry 'n1-10.0.0.2:40911'",
        ),
        (MEMBER.replace("dLegerSelfId=n1", ""), "enableDLegerCommitLog requires dLegerSelfId"),
        ("brokerNmae=a\nlistenPort=1", "line 1: unknown key brokerNmae; did you mean brokerN"),
        ("flushDiskTyp=SYNC_FLUSH", "unknown key flushDiskTyp; did you mean flushDiskType"),
        ("flushdisktype=SYNC_FLUSH", "did you mean flushDiskType"),
        ("authenticationEnable=true", "did you mean authenticationEnabled"),
        ("storePathRootDri=/data", "did you mean storePathRootDir"),
        ("fileReservedTime=48 # h", "line 1: fileReservedTime = '48 # h': a comment must be on"),
        ("brokerClusterName=Orders  # ours", "a comment must be on its own line"),
        ("brokerName=\nlistenPort=1", "line 1: brokerName has no value; remove the line"),
        ("listenPort=ten", "listenPort = 'ten': expected an integer"),
        ("autoCreateTopicEnable=yes", "expected true or false"),
        ("flushDiskType=NEVER", "expected SYNC_FLUSH or ASYNC_FLUSH"),
        ('brokerName="a"', "broker.conf: line 1: brokerName = .*remove the quotes"),
        ("storePathRootDir=D:\\rocket", "a backslash escapes the next character"),
        ("storePathRootDir=${ROCKETMQ_HOME}/x", r"only supported variable is \$\{user.home\}"),
        ("maxMessageSize=99999999", "max_message_bytes = 99999999: must be between 1 and"),
    ],
)
def test_settings_that_would_weaken_the_broker_are_rejected(
    load, text: str, complaint: str
) -> None:
    with pytest.raises(SettingsError, match=complaint):
        load(text)


def test_a_rocketmq_store_directory_is_never_written_to(load, tmp_path: Path) -> None:
    (tmp_path / "store" / "commitlog").mkdir(parents=True)
    text = f"storePathRootDir={tmp_path}/store"

    with pytest.raises(SettingsError, match=r"RocketMQ broker \(found commitlog\)"):
        load(text)
    (tmp_path / "store" / "hard-state").touch()  # The directory already has our files too.
    assert tmp_path / "store" == load(text).config.data_dir


def test_the_format_of_a_file_is_recognised_by_its_content(load) -> None:
    assert "a" == load("brokerName=a", name="broker.toml").config.broker_name
    # This is also valid TOML.
    assert 4 == load("defaultTopicQueueNums = 4", name="x").config.default_topic_queues
    assert "b" == load('broker_name = "b"', name="broker.conf").config.broker_name
    assert (
        "c"
        == load('[ledger]\n[[groups]]\nbroker_name = "c"\nmembers = {n0 = "a:1"}')
        .config.groups[0]
        .broker_name
    )


@pytest.mark.parametrize(
    "key", ["brokerIP2", "brokerConfigPath", "storePathDLedgerCommitLog", "mappedFileSizeTimerLog"]
)
def test_an_ignored_key_may_resemble_a_translated_one(load, key: str) -> None:
    assert any(key in note for note in load(f"brokerName=a\n{key}=1").notes)


def test_a_mixture_of_both_formats_is_rejected(load) -> None:
    with pytest.raises(
        SettingsError,
        match="unknown setting listenPort; the equivalent of RocketMQ's listenPort is liste",
    ):
        load('broker_name = "b"\nlistenPort = 1')


def test_comments_may_use_any_encoding_but_values_may_not(load) -> None:
    assert "a" == load("# 所属集群名字\r\nbrokerName=a\r\n".encode("gbk")).config.broker_name
    assert "Café" == load("brokerClusterName=Café").config.cluster_name
    assert "Café" == load("brokerClusterName=Caf\\u00e9").config.cluster_name
    for data in ("Café".encode("latin-1"), "订单集群".encode("gbk")):
        with pytest.raises(SettingsError, match="line 2: invalid UTF-8; save the file as UTF-8"):
            load(b"brokerName=a\nbrokerClusterName=" + data)


def test_a_licence_in_an_xml_comment_is_only_noted(load) -> None:
    loaded = load("<!--\n  Licensed to the Apache Software Foundation\n-->\nbrokerName=a")

    assert "a" == loaded.config.broker_name
    assert any("not RocketMQ server settings: <!--, Licensed" in note for note in loaded.notes)


def test_a_repeated_key_is_reported(load) -> None:
    loaded = load("brokerName=a\nlistenPort=1\nbrokerName=b")

    assert "b" == loaded.config.broker_name
    assert any(
        "brokerName appears on lines 1, 3; the last value is used" in n for n in loaded.notes
    )


def test_the_prometheus_exporter_keeps_its_port(load) -> None:
    served = load("metricsExporterType=PROM\nmetricsPromExporterPort=5600")

    assert "0.0.0.0:5600" == served.config.metrics.listen
    assert not load("metricsExporterType=DISABLE").config.metrics.enabled
