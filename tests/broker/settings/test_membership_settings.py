"""Tests that `members` alone configures a broker group, and that conflicts are rejected."""

import re

import pytest

from dledger_py.broker.settings.config import BrokerConfig, GroupSettings, LedgerSettings
from dledger_py.broker.settings.membership import normalise_address
from dledger_py.runtime.settings import load_with_origins, print_config

MEMBERS = {"n0": "10.0.0.1:10911", "n1": "10.0.0.2:10911", "n2": "10.0.0.3:10911"}
PEERS = {"n0": "10.0.0.1:10912", "n1": "10.0.0.2:10912", "n2": "10.0.0.3:10912"}
EXAMPLE = 'members = { n0 = "10.0.0.1:10911", n1 = "10.0.0.2:10911", n2 = "10.0.0.3:10911" }'


def broker(members=MEMBERS, *, peers=None, **settings) -> BrokerConfig:
    ledger = LedgerSettings(peers=peers or {}, **settings.pop("ledger", {}))
    return BrokerConfig(members=members, ledger=ledger, **settings)


def group(name: str, port: int, nodes: int = 3, **settings) -> GroupSettings:
    members = {f"n{number}": f"10.0.0.{number + 1}:{port}" for number in range(nodes)}
    return GroupSettings(broker_name=name, members=members, **settings)


# --- settings derived from members ----------------------------------------------------------------


def test_a_joining_node_lists_only_itself() -> None:
    config = broker({"n3": "10.0.0.4:10911"}, node="n3", ledger={"join": True}, group_count=2)
    peers = [group.ledger_config().peers for group in config.by_group()]
    assert peers == [{"n3": "10.0.0.4:10912"}, {"n3": "10.0.0.4:11012"}]


def test_members_alone_configures_a_replicated_group() -> None:
    config = broker(node="n1")
    ledger = config.ledger_config()

    assert "10.0.0.2:10911" == config.listen == config.advertised
    assert PEERS == config.ledger.peers == ledger.peers
    assert ledger.listen is None  # It listens on its address in `peers`.


def test_the_peer_listener_uses_the_client_listen_host_if_members_has_another() -> None:
    everywhere = broker(listen="0.0.0.0:10911").ledger_config()
    behind_nat = broker(listen="[::]:20911").ledger_config()
    explicit = broker(listen="0.0.0.0:10911", ledger={"listen": "10.0.0.1:7"}).ledger_config()

    assert ("0.0.0.0:10912", "[::]:20912") == (everywhere.listen, behind_nat.listen)
    assert PEERS == everywhere.peers == behind_nat.peers
    assert "10.0.0.1:7" == explicit.listen


def test_given_peer_addresses_are_used() -> None:
    peers = {node: address.replace("10912", "9") for node, address in PEERS.items()}
    config = broker(peers=peers, listen="0.0.0.0:10911").ledger_config()

    assert (peers, None) == (config.peers, config.listen)


def test_a_single_member_does_not_expose_a_peer_port_to_the_network() -> None:
    assert {"n0": "127.0.0.1:0"} == broker({"n0": "10.0.0.1:10911"}).ledger_config().peers


def test_a_joining_member_finds_its_peers_from_the_members_setting() -> None:
    config = broker({**MEMBERS, "n3": "10.0.0.4:10911"}, node="n3", ledger={"join": True})

    assert {**PEERS, "n3": "10.0.0.4:10912"} == config.ledger_config().peers


def test_groups_in_one_process_share_the_peer_port_regardless_of_their_order() -> None:
    groups = (group("broker-b", 11011), group("broker-a", 10911), group("broker-c", 11111, 1))
    config = BrokerConfig(groups=groups)

    assert PEERS == config.ledger.peers
    assert ["10.0.0.1:11011", "10.0.0.1:10911", "10.0.0.1:11111"] == [
        settings.listen for settings in config.groups
    ]
    assert [3, 3, 1] == [len(group_config.ledger.peers) for group_config in config.by_group()]


def test_derived_addresses_can_be_given_explicitly() -> None:
    for config in (broker(listen="0.0.0.0:10911"), BrokerConfig(groups=(group("a", 10911),))):
        again = BrokerConfig(
            members=config.members,
            listen=config.listen,
            groups=config.groups,
            ledger=config.ledger,
        )
        assert config == again


def test_the_printed_settings_include_those_derived_from_members(tmp_path) -> None:
    path = tmp_path / "n1.toml"
    members = ", ".join(f'{node} = "{address}"' for node, address in MEMBERS.items())
    path.write_text(f'node = "n1"\nmembers = {{ {members} }}')
    printed = print_config(load_with_origins(BrokerConfig, path))
    path.write_text(printed)

    assert 'listen = "10.0.0.2:10911"  # derived from other settings\n' in printed
    assert '"n2" = "10.0.0.3:10912"}  # derived from other settings\n' in printed
    assert 'listen = "127.0.0.1:10911"  # default\n' in print_config(
        load_with_origins(BrokerConfig)
    )
    assert broker(node="n1") == load_with_origins(BrokerConfig, path).config


# --- conflicting settings -------------------------------------------------------------------------


@pytest.mark.parametrize(
    "settings, complaint",
    [
        # A name appears in only one of the lists.
        ({"node": "n3"}, "members lists n0, n1, n2 but not this node, 'n3'"),
        (
            {"peers": {"n0": PEERS["n0"]}},
            "ledger.peers does not list 'n1', 'n2'. If you omit ledger.peers, it defaults to"
            ' { n0 = "10.0.0.1:10912", n1 = "10.0.0.2:10912", n2 = "10.0.0.3:10912" }',
        ),
        (
            {"members": {"n0": MEMBERS["n0"]}, "peers": PEERS},
            f"members does not list 'n1', 'n2'. List every node in members, for example {EXAMPLE}",
        ),
        ({"members": {}, "peers": PEERS}, "members is empty"),
        ({"peers": {"n1": PEERS["n1"]}}, "ledger.peers lists n1 but not this node, 'n0'"),
        ({"members": {**MEMBERS, "broker-3": "10.0.0.4:10911"}}, "members lists 'broker-3'"),
        (
            {"members": {}, "node": "n3", "ledger": {"join": True}},
            "ledger.join: members must have this node's address",
        ),
        # Two members share an address.
        (
            {"members": {**MEMBERS, "n2": "10.0.0.2:10911"}},
            "members.n1 = '10.0.0.2:10911' and members.n2 = '10.0.0.2:10911' are the same address;"
            f" give each member its own, for example {EXAMPLE}",
        ),
        ({"members": {"n0": "localhost:9", "n1": "127.0.0.1:9"}}, "are the same address"),
        ({"members": {"n0": "LocalHost:9", "n1": "[::1]:9"}}, "are the same address"),
        ({"members": {"n0": "Broker.Lan:9", "n1": "broker.lan.:9"}}, "are the same address"),
        ({"peers": {**PEERS, "n2": PEERS["n1"]}}, "ledger.peers.n1 = '10.0.0.2:10912' and"),
        (
            {"peers": {**PEERS, "n2": MEMBERS["n1"]}},
            "members.n1 = '10.0.0.2:10911' and ledger.peers.n2 = '10.0.0.2:10911' are the same",
        ),
        (
            {"members": {"n0": "127.0.0.1:10911", "n1": "127.0.0.1:10912"}},
            "members.n1 = '127.0.0.1:10912' and ledger.peers.n0 (derived from members as port + 1)",
        ),
        # This node's ports conflict with each other or with another member's.
        ({"peers": MEMBERS}, "listen and ledger.peers both use port 10911 on 'n0'"),
        (
            {"peers": {**PEERS, "n0": "10.0.0.1:10909"}},
            "listen and ledger.peers both use port 10909 on 'n0'",
        ),
        (
            {"listen": "0.0.0.0:10911", "ledger": {"listen": "10.0.0.1:10911"}},
            "listen and ledger.peers both use port 10911",
        ),
        (
            {"members": {"n0": "127.0.0.1:10913", "n1": "127.0.0.1:10911"}},
            "the vip port of members.n0 (port - 2) = '127.0.0.1:10911' are the same address",
        ),
        # An address cannot be connected to.
        (
            {"members": {**MEMBERS, "n1": "10.0.0.2:0"}},
            "members.n1 = '10.0.0.2:0' is not an address",
        ),
        ({"members": {**MEMBERS, "n1": "0.0.0.0:1"}}, "members.n1 = '0.0.0.0:1' is not an address"),
        (
            {"members": {"n0": "[::]:10911"}},
            "members.n0 = '[::]:10911' is not an address that clients",
        ),
        (
            {"members": {**MEMBERS, "n1": "10.0.0.2"}},
            "invalid address '10.0.0.2' for 'n1': expected host:port",
        ),
        ({"members": {**MEMBERS, "n1": "10.0.0.256:1"}}, "neither a host name nor an IP address"),
        ({"members": {**MEMBERS, "n1": "http://n1:1"}}, "neither a host name nor an IP address"),
        (
            {"members": {**MEMBERS, "n1": "n1: 10911"}},
            "invalid address 'n1: 10911' for 'n1': expected host:port",
        ),
        (
            {"peers": {**PEERS, "n1": "10.0.0.2:0"}},
            "ledger.peers.n1 = '10.0.0.2:0' is not an address",
        ),
        ({"members": {"n0": "a:65535", "n1": "b:1"}}, "range for 'a:65535'; use a port below"),
        (
            {"members": {}, "listen": "127.0.0.1:0"},
            "listen = '127.0.0.1:0': the broker needs a fixed port",
        ),
        ({"namesrv": ("10.0.0.1:9876;10.0.0.2:9876",)}, "for 'namesrv': '10.0.0.1:9876;10.0.0.2'"),
        ({"namesrv": ("10.0.0.1:0",)}, "namesrv: '10.0.0.1:0' has no port"),
    ],
)
def test_conflicting_settings_are_rejected_with_a_correct_example(settings, complaint) -> None:
    with pytest.raises(ValueError, match=re.escape(complaint)):
        broker(**{"members": MEMBERS, **settings})


@pytest.mark.parametrize(
    "groups, peers, complaint",
    [
        ([group("a", 10911), group("b", 10912)], {}, "group 'b' and ledger.peers both use port"),
        ([group("a", 10911)], {"n0": PEERS["n0"]}, "ledger.peers does not list 'n1', 'n2'"),
        ([group("a", 10911, 2)], PEERS, "members does not list 'n2'"),
        (
            [group("a", 10911), group("b", 10911, listen="10.0.0.1:11011")],
            {},
            "group 'a': members.n0 = '10.0.0.1:10911' and group 'b': members.n0 =",
        ),
    ],
)
def test_conflicting_groups_are_rejected(groups, peers, complaint) -> None:
    with pytest.raises(ValueError, match=re.escape(complaint)):
        BrokerConfig(groups=tuple(groups), ledger=LedgerSettings(peers=peers))


@pytest.mark.parametrize(
    "settings",
    [
        # The members share a public address with one port each, and peers use a private network.
        {
            "listen": "0.0.0.0:10911",
            "members": {"n0": "198.51.100.1:30913", "n1": "198.51.100.1:30911"},
            "peers": {"n0": "10.0.0.1:10912", "n1": "10.0.0.2:10912"},
        },
        {"listen": "127.0.0.1:10911"},  # The broker is behind a local proxy.
        {"members": {"n0": "127.0.0.1:10911", "n1": "127.0.0.2:10911"}},
        {"members": {"n0": "[2001:db8::1]:10911", "n1": "[2001:db8::2]:10911"}},
        {"members": {"n0": "127.0.0.1:10913", "n1": "127.0.0.1:10911"}, "vip": False},
        {"members": {}, "listen": "127.0.0.1:0", "namesrv": ()},
    ],
)
def test_consistent_settings_are_accepted(settings) -> None:
    broker(**{"members": MEMBERS, **settings})


def test_two_spellings_of_the_same_address_are_equivalent() -> None:
    assert normalise_address("[2001:DB8:0::1]:1") == normalise_address("[2001:db8::1]:1")
    assert normalise_address("[::ffff:10.0.0.1]:1") == normalise_address("10.0.0.1:1")
    assert normalise_address("10.0.0.1:1") != normalise_address("10.0.0.1:2")
