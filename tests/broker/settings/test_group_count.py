"""Tests of the settings that `group_count` derives for each broker group's process."""

import runpy
import tomllib
from pathlib import Path

import pytest
from attrs import evolve

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.group_count import default_leader
from dledger_py.runtime.settings import SettingsError, load

MEMBERS = 'members={n0="10.0.0.1:10911", n1="10.0.0.2:10911", n2="10.0.0.3:10911"}'


def machine(*settings, count=3):
    return load(BrokerConfig, overrides=[MEMBERS, f"group_count={count}", *settings])


def test_each_group_has_its_own_name_ports_and_directory():
    config = machine("node=n1", "listen=0.0.0.0:20911", "stable_address=10.0.0.9:10901")

    third = config.by_group()[2]

    assert (third.broker_name, third.data_dir) == ("broker-c", Path("data/broker/broker-c"))
    assert third.listen_addresses() == (("0.0.0.0", 21111), ("0.0.0.0", 21109))
    assert (third.members["n2"], third.ledger.peers["n2"]) == ("10.0.0.3:11111", "10.0.0.3:11112")
    assert (third.ledger.listen, third.stable_address) == ("0.0.0.0:21112", "10.0.0.9:11101")
    assert third.metrics_port == 5757
    assert machine("metrics.listen=[::1]:9000").by_group()[1].metrics.listen == "[::1]:9100"
    assert dict(third.machine_groups) == {
        "broker-a": "10.0.0.2:10911",
        "broker-b": "10.0.0.2:11011",
        "broker-c": "10.0.0.2:11111",
    }
    assert evolve(third, retention_hours=1).by_group()[0].listen == third.listen


def test_raising_the_count_keeps_the_first_group_in_place():
    (alone,) = machine("broker_name=orders", count=1).by_group()
    first, second = machine("broker_name=orders", count=2).by_group()

    assert evolve(first.ledger_config(), scrub_max_bytes_per_s=0) == evolve(
        alone.ledger_config(), scrub_max_bytes_per_s=0
    )
    assert (first.listen, first.metrics_port) == (alone.listen, alone.metrics_port)
    assert second.broker_name == "orders-b"


def test_the_groups_share_the_budgets_of_the_machine():
    (alone,), groups = machine(count=1).by_group(), machine(count=12).by_group()

    assert sum(group.client_memory_bytes for group in groups) <= 1 << 30
    assert all(group.client_memory_bytes for group in groups)
    scrubbed = sum(group.ledger.scrub_max_bytes_per_s for group in groups)
    assert scrubbed == pytest.approx(alone.ledger.scrub_max_bytes_per_s, abs=12)
    assert groups[5].disk_floor_bytes == 12 * alone.disk_floor_bytes
    assert groups[5].ledger.fetch_max_bytes_per_s == alone.ledger.fetch_max_bytes_per_s


def test_a_configured_disk_limit_is_not_changed_by_the_count():
    settings = "disk_floor_bytes=50 GiB", "retention_bytes=9 GiB", "client_memory_bytes=3 GiB"

    last = machine(*settings).by_group()[-1]

    assert (last.disk_floor_bytes, last.retention_bytes) == (50 << 30, 9 << 30)
    assert last.client_memory_bytes == 1 << 30


def test_a_machine_has_one_grpc_proxy():
    proxies = [group.proxy_config() for group in machine().by_group()]

    assert [proxy and proxy.listen for proxy in proxies] == ["10.0.0.1:8081", None, None]


def test_the_voters_take_turns_as_the_preferred_leader_whatever_the_file_lists():
    joining = 'members={n0="10.0.0.1:10911", n10="10.0.0.4:10911"}', "node=n10", "ledger.join=true"
    voters = {"n10", "n2", "n0"}

    for config in (machine(count=4), machine(*joining, count=4)):
        leaders = [default_leader(group, voters) for group in config.by_group()]
        assert leaders == ["n0", "n2", "n10", "n0"]
    assert default_leader(machine(count=1), voters) == ""
    groups = machine("preferred_leader=n2").by_group()
    assert [default_leader(group, voters) for group in groups] == ["n2", "n2", "n10"]


@pytest.mark.parametrize(
    ("settings", "complaint"),
    [
        (["members.n1=10.0.0.1:11111"], r"broker-c needs port 11111, which members\.n1 uses"),
        (["members.n1=10.0.0.2:65411"], "broker-c needs port 65611, which is out of range"),
        (["namesrv=10.0.0.3:11012"], "broker-b needs port 11012, which namesrv uses"),
        (["grpc.listen=10.0.0.1:11009"], r"the VIP channel .* which grpc\.listen uses"),
        (["metrics.listen=10.0.0.1:10811"], r"port of metrics\.listen .* needs port 10911"),
        (['groups=[{broker_name="a"}]'], "use only one of the two"),
        (["group_number=1"], "unknown setting group_number"),
    ],
)
def test_conflicting_settings_are_rejected(settings, complaint):
    with pytest.raises(SettingsError, match=complaint):
        machine(*settings)


def test_the_printed_settings_show_the_groups_and_can_be_loaded(capsys):
    # Importing the module would make later runs of it in this process warn.
    main = runpy.run_module("dledger_py.broker.__main__")["main"]
    assert main(["--set", MEMBERS, "--set", "group_count=2", "--print-config"]) == 0

    printed = capsys.readouterr().out
    assert tomllib.loads(printed)["group_count"] == 2
    assert "# broker-b: listen 10.0.0.1:11011, peer address 10.0.0.1:11012," in printed
    assert "group_number" not in printed
