"""Tests for merging settings from four sources, and for errors that name their source."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Literal

import pytest
from attrs import Factory, frozen
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.settings import (
    KUBERNETES_VARIABLES,
    LoadedSettings,
    SettingsError,
    environment_variable,
    load,
    load_with_origins,
    print_config,
    setting,
    setting_types,
)


@frozen(kw_only=True)
class Ledger:
    heartbeat_ms: int = setting(100, doc="pause between heartbeats, in ms")
    election_timeout_ms: int = setting(1000, doc="silence before a campaign, in ms")

    def __attrs_post_init__(self) -> None:
        if self.election_timeout_ms < 3 * self.heartbeat_ms:
            raise ValueError("the heartbeat must fit three times into the election timeout")


@frozen(kw_only=True)
class Shed:
    colour: Literal["red", "blue"] = setting("red", doc="of one shed")
    gates: dict[str, int] = setting(Factory(dict), doc="name -> width")


@frozen(kw_only=True)
class Config:
    name: str = setting("broker-a", doc="name of the group")
    vip: bool = setting(True, doc="listen on port - 2 too")
    ratio: float = setting(0.5, doc="a share")
    data_dir: Path = setting(Path("data"), doc="folder")
    namesrv: tuple[str, ...] = setting(("127.0.0.1:9876",), doc="name servers")
    members: dict[str, str] = setting(Factory(dict), doc="node -> address")
    flush: Literal["sync", "async"] = setting("sync", doc="when to answer")
    limit: int = setting(0, doc="a limit")
    sheds: tuple[Shed, ...] = setting((), doc="all of them")
    ledger: Ledger = Factory(Ledger)


@pytest.fixture
def toml(tmp_path: Path) -> Any:
    def write(text: str) -> Path:
        path = tmp_path / "broker.toml"
        path.write_text(text)
        return path

    return write


def test_without_sources_everything_is_default() -> None:
    assert Config() == load(Config)


def test_later_sources_win(toml: Any) -> None:
    path = toml(
        'name = "file"\nvip = false\n[ledger]\nheartbeat_ms = 10\nelection_timeout_ms = 500'
    )
    environ = {"DLEDGER_NAME": "environment", "DLEDGER_LEDGER__HEARTBEAT_MS": "20", "HOME": "/"}

    config = load(Config, path, environ, ["ledger.heartbeat_ms=30"])

    expected = Config(
        name="environment", vip=False, ledger=Ledger(heartbeat_ms=30, election_timeout_ms=500)
    )
    assert expected == config


@pytest.mark.parametrize(
    "override, attribute, expected",
    [
        ("name=12", "name", "12"),
        ("name=a=b", "name", "a=b"),
        ("vip=false", "vip", False),
        ("ratio=1", "ratio", 1.0),
        ("data_dir=/x y", "data_dir", Path("/x y")),
        ("namesrv=a:1, b:2", "namesrv", ("a:1", "b:2")),
        ('namesrv=["a:1"]', "namesrv", ("a:1",)),
        ("namesrv=", "namesrv", ()),
        ('members={n0 = "a:1"}', "members", {"n0": "a:1"}),
        ("members.n0=a:1", "members", {"n0": "a:1"}),
        ("flush=async", "flush", "async"),
        ("limit=7", "limit", 7),
    ],
)
def test_string_values_are_parsed_according_to_the_settings_type(
    override: str, attribute: str, expected: Any
) -> None:
    value = getattr(load(Config, overrides=[override]), attribute)

    assert (type(expected), expected) == (type(value), value)


def test_table_entries_from_several_sources_are_merged(toml: Any) -> None:
    path = toml('[members]\nn0 = "a:1"\nn1 = "b:1"')

    config = load(Config, path, {"DLEDGER_MEMBERS__N1": "b:2"}, ["members.n2=c:1"])

    assert {"n0": "a:1", "n1": "b:2", "n2": "c:1"} == config.members


@pytest.mark.parametrize(
    "text, complaint",
    [
        ("nmae = 1", "unknown setting nmae; did you mean name?"),
        ("[ledger]\ntick = 1", "unknown setting ledger.tick"),
        ("[name]\nx = 1", "name = {'x': 1}: expected a string"),
        ("ledger = 1", "unknown setting ledger"),
        ("name = 1", "name = 1: expected a string"),
        ("vip = 1", "vip = 1: expected true or false"),
        ("limit = true", "limit = True: expected an integer"),
        ('[ledger]\nheartbeat_ms = "2x"', "ledger.heartbeat_ms: '2x' is not a valid duration"),
        ("[ledger]\nheartbeat_ms = 1.5", "ledger.heartbeat_ms = 1.5: expected an integer"),
        ("namesrv = [1]", "namesrv = [1]: expected a list in which each item is a string"),
        (
            "namesrv = 'a:1,b:1'",
            "namesrv = 'a:1,b:1': expected a list in which each item is a string (write [\"a:1\", ",
        ),
        ("namesrv = {a = 1}", "namesrv = {'a': 1}: expected a list in which each item is a string"),
        ("[ledgr]\nheartbeat_ms = 1", "unknown setting ledgr; did you mean ledger?"),
        (
            "[sheds]\ngates = {}",
            "sheds = {'gates': {}}: expected an array of tables with the keys colour, gates"
            " (write [[",
        ),
        (
            "members = {n0 = 1}",
            "members = {'n0': 1}: expected a table in which each value is a string",
        ),
        ("flush = 'never'", "flush = 'never': expected one of 'sync', 'async'"),
        ("name = ", "invalid TOML"),
        ("vip = true\nname = “a”", "invalid TOML: Invalid value (at line 2, column 8); write name"),
        ("limit = " + "9" * 5000, "invalid TOML: Exceeds the limit"),
        ("limit = " + "[" * 9999, "invalid TOML"),
        ("ratio = '0.5'", "ratio = '0.5': expected a number (write it without quotes)"),
        ("data_dir = ''", "data_dir = '': expected a path"),
        ('data_dir = "a\\u0000"', "data_dir = 'a\\x00': expected a path"),
    ],
)
def test_error_in_the_file_names_the_file(toml: Any, text: str, complaint: str) -> None:
    path = toml(text)
    with pytest.raises(SettingsError) as caught:
        load(Config, path)

    assert str(caught.value).startswith(f"{path}: {complaint}")


@pytest.mark.parametrize(
    "environ, overrides, complaint",
    [
        ({"DLEDGER_VIP": "yes"}, [], "environment DLEDGER_VIP = 'yes': expected true or false"),
        ({"DLEDGER_VIP": "1"}, [], "environment DLEDGER_VIP: vip = 1: expected true or false"),
        ({}, ["ledger.tick=1"], "--set ledger.tick: unknown setting"),
        ({}, ["vip"], "--set vip: expected key=value"),
        ({}, ["limit=1\nname='x'"], "--set limit: limit: \"1 name='x'\" is not a whole number"),
        ({}, ["ledger.heartbeat_ms.x=1"], "--set ledger.heartbeat_ms.x: unknown setting"),
        ({"DLEDGER_DATA_DIR": ""}, [], "environment DLEDGER_DATA_DIR: data_dir = '': expected a"),
        ({}, ["name=Caf\udce9"], "--set name = 'Caf\\udce9': the value is not valid UTF-8"),
    ],
)
def test_error_in_another_source_names_that_source(
    environ: dict[str, str], overrides: list[str], complaint: str
) -> None:
    with pytest.raises(SettingsError) as caught:
        load(Config, None, environ, overrides)

    assert str(caught.value).startswith(complaint)


def test_the_name_servers_can_be_separated_as_for_clients() -> None:
    assert ("a:1", "b:2") == load(Config, None, {"DLEDGER_NAMESRV": "a:1;b:2"}).namesrv


def test_missing_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"none\.toml: No such file"):
        load(Config, tmp_path / "none.toml")
    with pytest.raises(SettingsError, match="Is a directory"):
        load(Config, tmp_path)


def test_empty_file_is_reported(toml: Any) -> None:
    path = toml("# nothing yet\n")

    loaded = load_with_origins(Config, path)

    assert Config() == loaded.config
    assert (f"{path}: the file has no settings, so defaults apply",) == loaded.notes


KUBERNETES = {
    "DLEDGER_SERVICE_HOST": "10.96.0.12",
    "DLEDGER_SERVICE_PORT": "9876",
    "DLEDGER_SERVICE_PORT_CLIENTS": "9876",
    "DLEDGER_PORT": "tcp://10.96.0.12:9876",
    "DLEDGER_PORT_9876_TCP": "tcp://10.96.0.12:9876",
    "DLEDGER_PORT_9876_TCP_ADDR": "10.96.0.12",
    "DLEDGER_BROKER_SERVICE_HOST": "10.96.0.13",
}


def test_unknown_environment_variables_are_reported_and_ignored() -> None:
    loaded = load_with_origins(Config, environ={**KUBERNETES, "DLEDGER_NMAE": "x"})

    (note,) = loaded.notes
    assert Config() == loaded.config
    assert all(name in note for name in KUBERNETES)
    assert "DLEDGER_NMAE (did you mean DLEDGER_NAME?)" in note


def test_service_variable_named_like_a_table_entry_is_ignored() -> None:
    loaded = load_with_origins(Config, environ={"DLEDGER_MEMBERS__N0_PORT": "tcp://10.96.0.12:1"})

    assert {} == loaded.config.members
    assert "DLEDGER_MEMBERS__N0_PORT" in loaded.notes[0]


@pytest.mark.parametrize("config", [BrokerConfig, NamesrvConfig])
def test_no_setting_collides_with_a_kubernetes_variable(config: type) -> None:
    names = [environment_variable(".".join(key)) for key in setting_types(config)]

    assert "DLEDGER_LISTEN" in names
    assert [] == [name for name in names if KUBERNETES_VARIABLES.fullmatch(name)]


def test_text_is_utf8_whatever_the_locale(tmp_path: Path) -> None:
    path = tmp_path / "Größe.toml"
    path.write_text('cluster_name = "Café"\ndata_dir = "data/Café"\n', encoding="utf-8")
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}

    shown = subprocess.run(
        [sys.executable, "-m", "broker", "-c", path, "--set", "broker_name=Tür", "--print-config"],
        env={"PATH": os.environ["PATH"], **ascii_only},
        capture_output=True,
        check=True,
        timeout=60,
    ).stdout.decode("utf-8")

    assert f'cluster_name = "Café"  # {path}' in shown
    assert f'data_dir = "data/Café"  # {path}' in shown
    assert 'broker_name = "Tür"  # --set broker_name' in shown


def test_validation_error_lists_the_sources_involved() -> None:
    with pytest.raises(SettingsError) as caught:
        load(Config, None, {"DLEDGER_LEDGER__HEARTBEAT_MS": "400"}, ["name=x"])

    expected = (
        "[ledger] the heartbeat must fit three times into the election timeout "
        "(from environment DLEDGER_LEDGER__HEARTBEAT_MS)"
    )
    assert expected == str(caught.value)


def test_validation_error_for_one_setting_names_its_source() -> None:
    @frozen(kw_only=True)
    class Listening:
        name: str = setting("", doc="not looked at")
        listen: str = setting("", doc="where")
        listen_again: str = setting("", doc="where else")

        def __attrs_post_init__(self) -> None:
            if self.listen:
                raise ValueError(f"listen = {self.listen!r}: host:port is expected")

    with pytest.raises(SettingsError) as caught:
        load(Listening, None, {"DLEDGER_NAME": "n"}, ["listen_again=y", "listen=x"])

    assert "listen = 'x': host:port is expected (from --set listen)" == str(caught.value)


def test_readiness_variable_is_not_a_setting() -> None:
    assert Config() == load(Config, environ={"DLEDGER_READY_FD": "3"})


def test_list_of_tables_can_come_from_a_file_or_an_override(toml: Any) -> None:
    expected = (Shed(gates={"front": 2}), Shed(colour="blue"))
    path = toml('[[sheds]]\ngates = { front = 2 }\n[[sheds]]\ncolour = "blue"')
    line = 'sheds=[{gates = {front = 2}}, {colour = "blue"}]'

    assert expected == load(Config, path).sheds == load(Config, overrides=[line]).sheds


@pytest.mark.parametrize(
    "line, complaint",
    [
        (
            "sheds=[{color = 1}]",
            r"tables with the keys colour, gates \(extra fields found \(color\) @ \[0\]",
        ),
        ("sheds=[{}, {gates = {a = 'b'}}]", r"@ \[1\].gates\['a'\]"),
        ("sheds=3", "expected an array of tables with the keys colour, gates$"),
    ],
)
def test_error_in_a_list_of_tables_includes_its_position(line, complaint) -> None:
    with pytest.raises(SettingsError, match=complaint):
        load(Config, overrides=[line])


def test_printed_settings_show_values_and_sources(toml: Any) -> None:
    path = toml("[ledger]\nheartbeat_ms = 10")

    printed = print_config(load_with_origins(Config, path, {"DLEDGER_VIP": "false"}, ["limit=3"]))

    assert '# name of the group\nname = "broker-a"  # default\n' in printed
    assert "vip = false  # environment DLEDGER_VIP\n" in printed
    assert "limit = 3  # --set limit\n" in printed
    assert f"[ledger]\n# pause between heartbeats, in ms\nheartbeat_ms = 10  # {path}\n" in printed


@given(
    name=st.text(st.characters(exclude_categories=["Cs"])),
    members=st.dictionaries(st.text("ab.\"'=", max_size=4), st.text("x:1 #\n", max_size=4)),
    ratio=st.floats(allow_nan=False),
)
def test_printed_settings_can_be_read_back(
    name: str, members: dict[str, str], ratio: float
) -> None:
    sheds = (Shed(colour="blue", gates={name: 3}), Shed())
    config = Config(name=name, members=members, ratio=ratio, limit=4, sheds=sheds)
    printed = print_config(LoadedSettings(config=config, origins={}, values={}))

    with tempfile.NamedTemporaryFile("w", suffix=".toml", encoding="utf-8", newline="") as file:
        file.write(printed)
        file.flush()
        assert config == load(Config, Path(file.name))
