"""Tests of the `dledger` command: help, server commands, and clusters that are not running."""

import io
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from dledger_py.cli.commands import COMMANDS
from dledger_py.cli.main import cli
from dledger_py.cli.terminal.output import print_table


def modules_loaded_by(*arguments: str, **variables: str) -> tuple[str, set[str]]:
    """Run a command in a new interpreter, and return its output and the modules that it loaded."""
    program = (
        "import atexit, sys\n"
        "from dledger_py.cli.main import main\n"
        "atexit.register(lambda: print('\\n', *sys.modules, file=sys.stderr))\n"
        "main()\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return ended.stdout + ended.stderr, set(ended.stderr.splitlines()[-1].split())


@pytest.mark.parametrize(
    "line, text",
    [
        ("--help", "Servers:"),
        ("broker --help", "--print-config"),
        ("dev --help", "--control-port"),
        ("worker --help", "--reload"),
    ],
)
def test_help_loads_neither_servers_nor_trio(line: str, text: str) -> None:
    heavy = {"trio", "anyio", "structlog", "rich", "msgspec"}
    heavy |= {"dledger_py.broker", "dledger_py.namesrv"}

    output, modules = modules_loaded_by(*line.split())

    assert text in output
    assert set() == heavy & modules


def test_a_mistyped_command_gets_its_suggestion_on_windows_too() -> None:
    """The suggestions load every command, so none may import code that needs Unix at the top."""
    root = Path(__file__).parents[2]
    path = os.pathsep.join(map(str, (root / "tests/portability/site", root)))

    output, _modules = modules_loaded_by("helth", HIDDEN_FOR="win32", PYTHONPATH=path)

    assert "Did you mean:\n  dledger health" in output


@pytest.mark.parametrize("name", COMMANDS)
def test_the_list_of_commands_has_the_name_and_the_summary_of_each(name: str) -> None:
    command = cli.commands[name]

    assert (name, COMMANDS[name].summary) == (command.name, command.help.splitlines()[0])


def test_the_shell_completes_top_level_commands_and_options() -> None:
    def completions(text: str) -> list[str]:
        return [item.value for item in cli.shell_complete(click.Context(cli), text)]

    assert ["cluster", "console", "consume"] == completions("c")
    assert ["--version"] == completions("--v")


@pytest.mark.parametrize("server, setting", [("namesrv", "listen"), ("broker", "node")])
def test_a_server_shows_its_settings(dledger: Any, server: str, setting: str) -> None:
    ended = dledger(server, "--print-config")

    assert ended.code == 0
    assert f"\n{setting} = " in ended.out


@pytest.mark.parametrize("server", ["namesrv", "broker"])
def test_an_invalid_setting_prints_one_line_and_exits_with_78(dledger: Any, server: str) -> None:
    ended = dledger(server, "--set", "nodee=n0")

    assert ended.code == 78
    assert "unknown setting nodee" in ended.err
    assert ended.err.count("\n") == 1


def test_a_cluster_that_was_never_started_exits_with_3(dledger: Any, tmp_path: Path) -> None:
    for command in ("status", "kill-leader", "down", "start"):
        names = ["n0"] if command == "start" else []
        ended = dledger("cluster", command, "--data", str(tmp_path), *names)

        assert ended.code == 3
        assert f"dledger: no cluster was started in {tmp_path}" in ended.err
        assert f"dledger cluster up --data {tmp_path}" in ended.err


def test_an_unrecognised_state_file_exits_with_1(dledger: Any, tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text("{}")

    ended = dledger("cluster", "status", "--data", str(tmp_path))

    assert ended.code == 1
    assert "cluster.json: unsupported version None (expected 1)" in ended.err


@pytest.fixture
def dead(tmp_path: Path) -> Path:
    """Create the directory of a dead cluster whose process ids are used by other processes."""
    another = {"pid": 1, "start_ticks": 1, "boot": "another"}
    server = {"peer_address": None, "log_path": "x.log", "process": another}
    state = {
        "version": 1,
        "keeper": another,
        "cluster_name": "DefaultCluster",
        "broker_name": "broker-a",
        "servers": [
            server | {"name": "namesrv", "address": "127.0.0.1:1"},
            server | {"name": "n0", "address": "127.0.0.1:2"},
        ],
    }
    (tmp_path / "cluster.json").write_text(json.dumps(state))
    return tmp_path


def test_a_dead_cluster_is_shown_as_down_and_exits_with_3(dledger: Any, dead: Path) -> None:
    plain = dledger("cluster", "status", "--data", str(dead))
    as_json = dledger("cluster", "status", "--data", str(dead), "--json")

    assert (plain.code, as_json.code) == (3, 3)
    assert "the cluster is not running" in plain.out
    document = json.loads(as_json.out)
    assert (document["running"], document["leader"]) == (False, None)
    assert [server["state"] for server in document["servers"]] == ["down", "down"]


def test_a_suggested_command_uses_the_invoked_program_name(
    dledger: Any, dead: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", ["/of/an/environment/dledger"])

    shown = dledger("cluster", "status", "--data", str(dead))

    assert f"/of/an/environment/dledger cluster up --data {dead}" in shown.out


def test_the_advice_for_a_dead_cluster_has_its_number_of_groups(dledger: Any, dead: Path) -> None:
    state = json.loads((dead / "cluster.json").read_text())
    state["servers"][1]["groups"] = {"broker-a": "127.0.0.1:2", "broker-b": "127.0.0.1:3"}
    (dead / "cluster.json").write_text(json.dumps(state))

    shown = dledger("cluster", "status", "--data", str(dead))
    refused = dledger("cluster", "kill-leader", "--data", str(dead))

    assert f"cluster up --data {dead} --groups 2" in shown.out
    assert f"cluster up --data {dead} --groups 2" in refused.err


def test_commands_do_not_act_on_a_dead_cluster(dledger: Any, dead: Path) -> None:
    assert dledger("cluster", "kill-leader", "--data", str(dead)).code == 3
    assert dledger("cluster", "start", "n0", "--data", str(dead)).code == 3
    down = dledger("cluster", "down", "--data", str(dead))
    assert (down.code, down.out) == (0, "the cluster was not running\n")


@pytest.mark.parametrize(
    "options",
    [["--nodes", "0"], ["--ports", "other"], ["--set", "nonsense"], ["--flush", "never"]],
)
def test_up_rejects_invalid_options(dledger: Any, options: list[str]) -> None:
    assert dledger("cluster", "up", *options).code == 2


def test_a_table_is_aligned_and_never_truncated(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["Name", ">N"], [("x" * 200, 7), ("y", None)])

    header, first, second = capsys.readouterr().out.splitlines()
    assert header == "#Name" + " " * 197 + "#N"
    assert first == "x" * 200 + "   7"
    assert second == "y"


def test_an_unusable_cluster_directory_prints_a_one_line_error(dledger, tmp_path) -> None:
    (tmp_path / "file").write_text("")

    ended = dledger("cluster", "up", "--ports", "free", "--data", str(tmp_path / "file" / "data"))

    assert (1, "") == (ended.code, ended.out)
    assert f"dledger: {tmp_path}/file/data: Not a directory\n" == ended.err


def test_non_ascii_characters_are_printed_in_an_ascii_locale(dledger, monkeypatch) -> None:
    monkeypatch.setenv("DLEDGER_NAMESRV", "tür:9876")
    ascii_only = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr(sys, "stdout", ascii_only)

    ended = dledger("use")

    ascii_only.flush()
    assert 0 == ended.code
    assert "tür:9876 (from" in ascii_only.buffer.getvalue().decode()
