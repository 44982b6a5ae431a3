"""Tests that invalid settings are rejected at startup with an error that names them."""

import functools
from pathlib import Path

import pytest

from dledger_py.broker.settings.config import BrokerConfig, GroupSettings, LedgerSettings, Unwritten
from dledger_py.broker.settings.rules import RANGES
from dledger_py.runtime.settings import SettingsError, load, setting_types
from tests.runtime.certificates import write_files

PEERS = {"n0": "127.0.0.1:11", "n1": "127.0.0.1:12"}
MEMBERS = {"n0": "127.0.0.1:3", "n1": "127.0.0.1:4"}


@pytest.mark.parametrize(
    "settings, complaint",
    [
        ({"flush": "never"}, "flush"),
        ({"log_level": "loud"}, "log_level = 'loud': expected one of debug, info"),
        ({"ledger": LedgerSettings(listen="nonsense")}, "'nonsense' for 'ledger.listen'"),
        ({"node": "first"}, "node"),
        ({"members": {"n1": "127.0.0.1:1"}}, "members"),
        ({"ledger": LedgerSettings(peers=PEERS)}, "members is empty"),
        ({"ledger": LedgerSettings(peers=PEERS), "members": {"n0": "127.0.0.1:1"}}, "same nodes"),
        ({"listen": "0.0.0.0:10911"}, "add one for 'n0' to members"),
        ({"listen": ":10911"}, "invalid address ':10911' for 'listen': expected host:port"),
        (
            {"listen": "127.0.0.1:99999"},
            "invalid address '127.0.0.1:99999' for 'listen': expected host:port",
        ),
        ({"namesrv": ("somewhere",)}, "namesrv"),
        ({"members": {"n0": "nowhere"}}, "n0"),
        ({"default_topic_queues": 0}, "default_topic_queues"),
        ({"max_message_bytes": 8 * 1024 * 1024}, "max_message_bytes"),
        ({"register_period_s": 0}, "register_period_s"),
        ({"transaction_timeout_ms": 0}, "transaction_timeout_ms"),
        ({"transaction_check_interval_ms": 0}, "transaction_check_interval_ms"),
        ({"transaction_check_max": 0}, "transaction_check_max"),
        ({"transaction_hours_max": 0}, "transaction_hours_max"),
        ({"forward_wait_ms": -1}, "forward_wait_ms"),
        ({"join_wait_ms": -1}, "join_wait_ms"),
        ({"deduplication_messages": -1}, "deduplication_messages"),
        ({"deduplication_messages": 1 << 24}, "deduplication_messages"),
        ({"deduplication_s": -1}, "deduplication_s"),
        ({"preferred_leader": "n7"}, "preferred_leader"),
        (
            {"ledger": LedgerSettings(peers={"n0": "nowhere"})},
            "invalid address 'nowhere' for 'n0': expected host:port",
        ),
        ({"ledger": LedgerSettings(heartbeat_ms=-1)}, "ledger.heartbeat_ms = -1"),
        ({"ledger": LedgerSettings(election_timeout_ms=200)}, r"election_timeout_ms \(200\)"),
        ({"ledger": LedgerSettings(fetch_max_bytes_per_s=0)}, "ledger.fetch_max_bytes_per_s = 0"),
        ({"ledger": LedgerSettings(segment_size_bytes=0)}, "ledger.segment_size_bytes = 0"),
        ({"ledger": LedgerSettings(snapshot_every_bytes=0)}, "ledger.snapshot_every_bytes = 0"),
        ({"ledger": LedgerSettings(tls_certificate="c", tls_ca="a")}, "tls_key must also be set"),
        (
            {"ledger": LedgerSettings(tls_certificate="c", tls_key="k", tls_ca="a")},
            "tls_certificate = 'c': No such file",
        ),
    ],
)
def test_invalid_settings_are_rejected(settings, complaint) -> None:
    with pytest.raises(ValueError, match=complaint):
        BrokerConfig(**settings)


@pytest.mark.parametrize("setting", ["cluster_name", "cluster_id", "broker_name"])
@pytest.mark.parametrize(
    "name, complaint",
    [
        ("", "must not be empty; use a name such as"),
        ("  ", "must not be empty; use a name such as"),
        ("..", "must be usable as a directory name"),
        ("“a”", "must not contain '“'"),
        (" a", "must not contain ' '"),
        ("a\tb", r"must not contain '\\t'"),
        ("a\u200b", "must not contain"),
        ("ä" * 33, "66 bytes, the maximum is 64"),
    ],
)
def test_a_name_that_clients_and_tools_cannot_use_is_rejected(setting, name, complaint) -> None:
    with pytest.raises(ValueError, match=f"^{setting} = .*{complaint}"):
        BrokerConfig(**{setting: name})


@pytest.mark.parametrize("setting", ["cluster_name", "broker_name"])
@pytest.mark.parametrize("sign", ["/", ";", ":", '"'])
def test_a_name_with_a_separator_is_rejected(setting, sign) -> None:
    with pytest.raises(ValueError, match=f"^{setting} = .*must not contain '{sign}'"):
        BrokerConfig(**{setting: f"a{sign}b"})


def test_names_may_use_non_latin_scripts() -> None:
    assert "Größe 集群" == BrokerConfig(cluster_name="Größe 集群").cluster_name
    with pytest.raises(
        ValueError, match="broker_name = 'a b': the name must not contain ' '"
    ):  # The broker name appears in handles.
        BrokerConfig(broker_name="a b")


@pytest.mark.parametrize("setting", sorted(RANGES))
def test_an_out_of_range_number_is_rejected_with_the_setting_name(setting: str) -> None:
    least, most = RANGES[setting]
    for value in (least - 1, most + 1, 10**30):
        complaint = (
            rf"{setting} = {value}: must be between {least} and {most} \(from --set {setting}\)"
        )
        with pytest.raises(SettingsError, match=complaint):
            load(BrokerConfig, overrides=[f"{setting}={value}"])


def test_every_number_has_a_range() -> None:
    names = map(".".join, setting_types(BrokerConfig))
    defaults = {name: _value(BrokerConfig(), name) for name in names}

    assert set(RANGES) == {
        name for name, value in defaults.items() if type(value) in (int, Unwritten)
    }


def _value(config: BrokerConfig, name: str) -> object:
    return functools.reduce(getattr, name.split("."), config)


def test_client_addresses_of_other_members_are_optional() -> None:
    ledger = LedgerSettings(peers=PEERS)
    own = {"n0": "127.0.0.1:3"}
    config = BrokerConfig(learn_members=True, members=own, ledger=ledger, preferred_leader="n1")

    assert (own, PEERS) == (config.members, config.ledger_config().peers)
    with pytest.raises(ValueError, match="must list the same nodes"):
        BrokerConfig(members=own, ledger=ledger)
    with pytest.raises(ValueError, match=r"ledger\.peers must list every node"):
        BrokerConfig(learn_members=True, members=own)


def test_listening_on_all_interfaces_requires_an_advertised_address() -> None:
    config = BrokerConfig(listen="0.0.0.0:10911", members={"n0": "10.0.0.1:10911"})

    assert "10.0.0.1:10911" == config.advertised
    assert (("0.0.0.0", 10911), ("0.0.0.0", 10909)) == config.listen_addresses()


def test_a_single_member_needs_no_peers() -> None:
    assert {"n0": "127.0.0.1:0"} == BrokerConfig().ledger_config().peers


def test_broker_ids_are_node_numbers_plus_one() -> None:
    config = BrokerConfig(
        node="n1", members=MEMBERS, ledger=LedgerSettings(peers=PEERS), listen="127.0.0.1:4"
    )

    assert 2 == config.broker_id


def test_certificates_are_passed_to_the_ledger_and_checked_before_startup(tmp_path) -> None:
    files = {f"tls_{kind}": file for kind, file in write_files(tmp_path, "n0").items()}
    config = BrokerConfig(ledger=LedgerSettings(**files)).ledger_config()

    assert files == {name: getattr(config, name) for name in files}
    with pytest.raises(
        ValueError, match=r"not valid for 'n1' \(DNS names: 'n0'\); add 'n1' as a DNS entry"
    ):
        BrokerConfig(node="n1", members=MEMBERS, ledger=LedgerSettings(peers=PEERS, **files))


# --- several groups ------------------------------------------------------------------------------


def group(name: str = "broker-a", *, first_port: int = 10911, **settings) -> GroupSettings:
    members = {f"n{number}": f"127.0.0.1:{first_port + 10 * number}" for number in range(2)}
    return GroupSettings(**{"broker_name": name, "members": members, **settings})


def two_groups(*groups: GroupSettings, **settings) -> BrokerConfig:
    groups = groups or (group(), group("broker-b", first_port=11011))
    return BrokerConfig(ledger=LedgerSettings(peers=PEERS), groups=groups, **settings)


def test_broker_groups_have_separate_directories_and_share_other_settings() -> None:
    config = two_groups(
        group(preferred_leader="n1"),
        group("broker-b", first_port=11011, listen="0.0.0.0:11011"),
        data_dir=Path("data"),
        flush="async",
    )
    first, second = config.by_group()

    assert ("broker-a", "broker-b") == (first.broker_name, second.broker_name)
    assert (Path("data/broker-a"), Path("data/broker-b")) == (first.data_dir, second.data_dir)
    assert ("127.0.0.1:10911", "0.0.0.0:11011") == (first.listen, second.listen)
    assert ("n1", "") == (first.preferred_leader, second.preferred_leader)
    assert ("async", "async") == (first.flush, second.flush)
    assert PEERS == first.ledger.peers == second.ledger.peers
    assert ((), ()) == (first.groups, second.groups)


def test_a_config_without_groups_describes_a_single_broker_group() -> None:
    config = BrokerConfig()

    assert (config,) == config.by_group()


def test_a_broker_group_of_other_nodes_is_skipped() -> None:
    elsewhere = group("broker-b", members={"n1": "127.0.0.1:11021"})
    (only,) = two_groups(group(), elsewhere).by_group()
    (_, alone) = two_groups(group(), elsewhere, node="n1").by_group()

    assert "broker-a" == only.broker_name
    assert {"n1": PEERS["n1"]} == alone.ledger.peers


@pytest.mark.parametrize(
    "groups, complaint",
    [
        ([group(), group()], "duplicate group name 'broker-a'"),
        ([group("")], "groups: broker_name = '': must not be empty"),
        ([group("..")], "must be usable as a directory name"),
        ([group("a/b")], "must not contain '/'"),
        ([group(members={})], "is not a member of any group"),
        ([group(members={"n1": "127.0.0.1:1"})], "is not a member of any group"),
        ([group(members={"n0": "127.0.0.1:1", "n5": "127.0.0.1:2"})], "does not list 'n5'"),
        ([group(preferred_leader="n5")], "group 'broker-a': preferred_leader = 'n5'"),
        ([group(), group("broker-b", first_port=10911)], "both use port 10911"),
        ([group(), group("broker-b", first_port=10913)], "both use port 10911"),
        (
            [group(members={"n0": "a:1", "n1": "b"})],
            "group 'broker-a': invalid address 'b' for 'n1'",
        ),
    ],
)
def test_incompatible_groups_are_rejected(groups, complaint) -> None:
    with pytest.raises(ValueError, match=complaint):
        two_groups(*groups)


@pytest.mark.parametrize("settings", [{"members": MEMBERS}, {"preferred_leader": "n0"}])
def test_per_group_settings_cannot_be_set_for_all_groups(settings) -> None:
    with pytest.raises(ValueError, match="set them in each group"):
        two_groups(**settings)


def test_broker_groups_are_loaded_from_toml_tables(tmp_path) -> None:
    path = tmp_path / "n0.toml"
    path.write_text(
        """
        [ledger.peers]
        n0 = "127.0.0.1:1"

        [[groups]]
        broker_name = "broker-a"
        members = { n0 = "127.0.0.1:10911" }

        [[groups]]
        broker_name = "broker-b"
        members = { n0 = "127.0.0.1:11011" }
        """
    )
    names = [config.broker_name for config in load(BrokerConfig, path).by_group()]
    path.write_text(path.read_text().replace("broker_name", "name"))
    with pytest.raises(SettingsError) as refusal:
        load(BrokerConfig, path)

    assert ["broker-a", "broker-b"] == names
    assert f"{path}: groups" in str(refusal.value)
    assert "extra fields found (name) @ [0]" in str(refusal.value)


def test_the_cluster_id_that_cluster_up_writes_is_accepted() -> None:
    assert (
        BrokerConfig(cluster_id="DefaultCluster/broker-a").cluster_id == "DefaultCluster/broker-a"
    )
