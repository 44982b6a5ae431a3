"""No program listens beyond loopback unless its operator has written `access.mode`."""

import json
import runpy
from pathlib import Path

import pytest
from attrs import evolve
from click.testing import CliRunner

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.cli.main import cli
from dledger_py.embedded import Options, open_cluster
from dledger_py.runtime import logs, process
from dledger_py.runtime.settings import SettingsError, load_with_origins, print_config
from tests.dev.running import FREE_PORTS

FAR = "192.0.2.1"
MEMBER = 'members.n0 = "127.0.0.1:10911"\n'
GROUPS = MEMBER.replace("members", "[[groups]]\nbroker_name = 'a'\nmembers") + (
    "[[groups]]\nbroker_name = 'b'\nmembers.n0 = '127.0.0.1:11011'\nlisten = '0.0.0.0:11011'"
)
TOML_ADVICE = 'write mode = "disabled" under [access] in '
CONF_ADVICE = "write access.mode=disabled in "


class Started(Exception):
    """Raised in place of starting a program that has passed the check."""


def start(*_arguments, **_options):
    raise Started


@pytest.fixture
def server(monkeypatch, tmp_path):
    monkeypatch.setattr(logs, "configure", start)

    def run(name, text, *arguments):
        (file := tmp_path / "settings").write_text(text)
        main = runpy.run_module(f"dledger_py.{name}.__main__")["main"]
        return main([*(["-c", str(file)] if text else []), *arguments])

    return run


@pytest.mark.parametrize(
    "name, text, setting, advice",
    [
        ("broker", f'members.n0 = "{FAR}:10911"', "members.n0", TOML_ADVICE),
        ("broker", MEMBER + 'listen = "[::]:10911"\ngroup_count = 2', "listen", TOML_ADVICE),
        ("broker", MEMBER + 'ledger.listen = "0.0.0.0:10912"', "ledger.listen", TOML_ADVICE),
        ("broker", 'grpc.listen = "0.0.0.0:8081"', "grpc.listen", TOML_ADVICE),
        ("broker", 'metrics.listen = "0.0.0.0:5557"', "metrics.listen", TOML_ADVICE),
        ("broker", MEMBER + f'stable_address = "{FAR}:10901"', "stable_address", TOML_ADVICE),
        ("broker", GROUPS, "listen", TOML_ADVICE),
        ("broker", "brokerIP1=127.0.0.1\naclEnable=false", "listen", CONF_ADVICE),
        ("namesrv", 'listen = "0.0.0.0:9876"', "listen", TOML_ADVICE),
        ("namesrv", 'metrics.listen = "[::]:5558"', "metrics.listen", TOML_ADVICE),
        ("namesrv", "listenPort=9876", "listen", CONF_ADVICE),
        ("proxy", 'listen = "0.0.0.0:8081"', "listen", TOML_ADVICE),
    ],
)
def test_every_port_beyond_loopback_needs_the_mode(server, capsys, name, text, setting, advice):
    assert 78 == server(name, text)

    error = capsys.readouterr().err
    for part in (f"({setting}) is not a loopback", "dledger machine init", "enforcing", advice):
        assert part in error
    line = "access.mode=disabled" if advice is CONF_ADVICE else 'access.mode = "disabled"'
    with pytest.raises(Started):
        server(name, f"{line}\n{text}")


def test_the_mode_may_come_from_any_source_and_loopback_needs_none(server, monkeypatch, capsys):
    far = f"--set=listen={FAR}:9876"
    assert 78 == server("namesrv", "", far)
    assert "add --set access.mode=disabled" in capsys.readouterr().err
    assert 78 == server("broker", "aclEnable=true\naccess.mode=disabled")
    assert "contradicts" in capsys.readouterr().err
    for arguments in [
        ("broker", ""),
        ("namesrv", "bindAddress=localhost"),
        ("namesrv", "", far, "--set=access.mode=disabled"),
        ("broker", "brokerIP1=127.0.0.1\naclEnable=true\naccess.key_file=cluster.key"),
    ]:
        with pytest.raises(Started):
            server(*arguments)
    monkeypatch.setenv("DLEDGER_ACCESS__MODE", "disabled")
    with pytest.raises(Started):
        server("namesrv", "", far)


def test_printed_settings_do_not_write_the_mode_for_the_operator(tmp_path):
    for overrides in ([], ["access.mode=disabled"]):
        file = tmp_path / "broker.toml"
        file.write_text(print_config(load_with_origins(BrokerConfig, overrides=overrides)))
        assert bool(overrides) == load_with_origins(BrokerConfig, file).is_written("access.mode")


@pytest.mark.parametrize("option", ["host", "control_host"])
def test_a_development_broker_needs_the_mode(option):
    with pytest.raises(SettingsError, match=r"host\) is not a loopback .*must be set"):
        evolve(FREE_PORTS, **{option: FAR}).cluster_options()


def test_the_default_command_of_the_image_needs_the_mode_and_uses_its_volume(monkeypatch):
    lines = (Path(__file__).parents[2] / "deploy/Containerfile").read_text().splitlines()
    instructions = dict(line.split(" ", 1) for line in lines if line[:1].isupper())
    _dev, *words = json.loads(instructions["CMD"])
    options = {name[2:]: value for name, value in zip(words[::2], words[1::2], strict=True)}
    assert instructions["VOLUME"] == options.pop("data")

    with pytest.raises(SettingsError, match="set DLEDGER_ACCESS__MODE=disabled"):
        evolve(FREE_PORTS, **options).cluster_options()
    monkeypatch.setenv("DLEDGER_ACCESS__MODE", "disabled")
    assert {"access.mode": "disabled"} == FREE_PORTS.cluster_options().settings


async def test_an_embedded_cluster_needs_the_mode():
    with pytest.raises(ValueError, match=r'add "access\.mode": "disabled" to the settings'):
        async with open_cluster(Options(host=FAR)):
            pass


def test_a_local_cluster_needs_the_mode_before_it_writes_a_file(tmp_path):
    result = CliRunner().invoke(cli, ["cluster", "up", f"--host={FAR}", f"--data={tmp_path}/c"])

    assert (78, []) == (result.exit_code, list(tmp_path.iterdir()))
    assert "--set access.mode=disabled" in result.output


def test_a_console_needs_the_mode(monkeypatch):
    monkeypatch.setattr(logs, "configure", lambda: None)
    monkeypatch.setattr(process, "raise_file_limit", start)
    arguments = ["console", "-n127.0.0.1:1", f"--listen={FAR}:8180"]

    for mode, text in (("", "set DLEDGER_ACCESS__MODE=disabled"), ("on", "expected one of")):
        result = CliRunner().invoke(cli, arguments, env={"DLEDGER_ACCESS__MODE": mode})
        assert (78, True) == (result.exit_code, text in result.output)
    result = CliRunner().invoke(cli, arguments, env={"DLEDGER_ACCESS__MODE": "enforcing"})
    assert isinstance(result.exception, Started)
