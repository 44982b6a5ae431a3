"""Tests the shared options, the report's two formats and the exit status of a benchmark."""

import json
import re
import subprocess

import pytest

from bench.__main__ import NAMES, find
from bench.errors import LoadFailed, PeerMissing
from bench.report import ROOT
from bench.runner import Benchmark


def example(measure, **defaults):
    return Benchmark("example", "Measure something.\n\nThe method.\n", measure, **defaults)


def add_table(run):
    table = run.report.table("Sends", "Load | Rate (messages/s) | Share (%) | Memory (MB)")
    table.add("a|b", 12345.678, 0.425, [70, 1.5])
    table.add("idle", None, 0.0, [])


def test_markdown_and_json_have_the_same_header_and_tables(tmp_path, capsys):
    assert 0 == example(add_table, flush="async").run(["--out", str(tmp_path / "run.1.md")])

    text = capsys.readouterr().out
    data = json.loads((tmp_path / "run.1.json").read_text())
    assert text == (tmp_path / "run.1.md").read_text()
    assert {"Machine", "Python", "Commit", "Flush policy"} <= set(data["header"])
    assert all(f"- {name}: {value}\n" in text for name, value in data["header"].items())
    assert "The method." == data["method"]
    assert text.endswith(
        "The method.\n\n### Sends\n\n"
        "| Load | Rate (messages/s) | Share (%) | Memory (MB) |\n"
        "| ---- | ----------------: | --------: | ----------: |\n"
        "| a\\|b |            12,346 |      42.5 |    70; 1.50 |\n"
        "| idle |                   |      0.00 |             |\n"
    )
    (table,) = data["tables"]
    assert ["", "messages/s", "%", "MB"] == [column["unit"] for column in table["columns"]]
    assert ["a|b", 12345.678, 0.425, [70, 1.5]] == table["rows"][0]


def test_the_options_reach_the_benchmark_and_its_scratch_directory_is_removed(tmp_path):
    runs = []

    async def measure(run):
        runs.append(run)
        assert run.new_directory().is_relative_to(tmp_path)

    benchmark = example(measure, flush="both", rounds=3, loads=("a", "b"))
    benchmark.run(["--scratch", str(tmp_path)])
    benchmark.run(["b", "--scale=0.1", "--flush=async", "--rounds=2", f"--scratch={tmp_path}"])

    assert [(["a", "b"], ("sync", "async"), 3, 50), (["b"], ("async",), 2, 5)] == [
        (run.loads, run.policies, run.rounds, run.scaled(50)) for run in runs
    ]
    assert [] == list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("c", "unknown load 'c' (expected any of a, b)"),
        ("--scale 0", "invalid value 0 (expected more than 0)"),
        ("--scale nan", "invalid value nan"),
        ("--flush both", "invalid choice: 'both'"),
        ("--rounds=2", "unrecognized arguments"),
        ("--with nowhere", "nowhere is not set up (run: make -C nowhere setup)"),
        ("--scratch nowhere", "nowhere is not a directory"),
    ],
)
def test_an_option_that_is_invalid_or_would_have_no_effect_is_refused(arguments, message, capsys):
    benchmark = example(add_table, flush="sync", loads=("a", "b"), can_compare=True)

    with pytest.raises(SystemExit, match="2"):
        benchmark.run(arguments.split())

    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "status", "ending"),
    [
        (ExceptionGroup("", [LoadFailed("rejected")]), 1, "### Failed\n\n- rejected\n"),
        (subprocess.CalledProcessError(1, "load", stderr=b"timed out\n"), 1, "- timed out\n"),
        (PeerMissing("cc is not installed"), 2, "### Skipped\n\n- cc is not installed\n"),
        (KeyboardInterrupt(), 130, "- The run was interrupted.\n"),
    ],
)
def test_a_run_that_ends_early_reports_its_results_and_the_reason(error, status, ending, capsys):
    def measure(run):
        add_table(run)
        raise error

    assert status == example(measure).run([])

    text = capsys.readouterr().out
    assert "12,346" in text
    assert text.endswith(ending)


@pytest.mark.parametrize(("is_met", "status", "verdict"), [(True, 0, "met"), (False, 1, "MISSED")])
def test_a_missed_goal_is_shown_and_fails_the_run(is_met, status, verdict, capsys):
    def measure(run):
        run.report.goal("restart", "12 s", goal="at most 10 s", is_met=is_met)

    assert status == example(measure).run([])
    assert f"| restart | 12 s | at most 10 s | {verdict} |" in re.sub(
        " +", " ", capsys.readouterr().out
    )


def test_every_benchmark_parses_its_defaults_and_is_in_the_manual():
    manual = (ROOT / "docs/internals/benchmarks.md").read_text()

    for name in NAMES:
        assert name == find(name).name
        assert 1 == find(name).parse([]).scale
        assert f"| `{name}` |" in manual
