"""Tests the medians, ratios and Markdown on rows with known results."""

import json
from pathlib import Path

import pytest

from bench.peers import report
from tests.bench.report_rows import ROWS, Row, markdown, row


def gap(peer: str, number: int, gap_ms: float, *, ended: bool = True) -> Row:
    figures = {"load": "gap", "gap_ms": gap_ms, "gap_ended": ended}
    return row(peer, number, workload="leader-kill", **figures)


def section(rows: list[Row], title: str = "At equal durability") -> str:
    return markdown(rows).partition(f"### {title}")[2].partition("###")[0]


def test_medians_are_computed_over_all_rounds() -> None:
    found = report.medians(ROWS)

    assert 400.0 == found["1k-64", "ours-sync"]["per_s"]
    assert 100.0 == found["1k-64", "rabbitmq"]["per_s"]
    assert 3 == found["1k-64", "rabbitmq"]["rounds"]


def test_ratios_are_computed_within_each_round() -> None:
    """The ratio of the medians would be 4, as it compares our fast round with their slow one."""
    assert {("1k-64", "rabbitmq"): 2.0} == report.ratios(ROWS, "per_s")


def test_each_system_is_compared_with_the_flush_policy_of_equal_durability() -> None:
    rows = [
        row("ours-sync", 1, per_s=100.0),
        row("ours-async", 1, per_s=300.0),
        row("rabbitmq", 1, per_s=50.0),
        row("nats", 1, per_s=50.0),
    ]

    found = report.ratios(rows, "per_s")

    assert {("1k-64", "rabbitmq"): 2.0, ("1k-64", "nats"): 6.0} == found


@pytest.mark.parametrize(
    "odd",
    [
        [],
        [row("ours-sync", 2)],
        [{"peer": "ours-sync", "round": 1, "workload": "1k-64", "failed": "no answer"}],
        [row("ours-sync", 1, per_s=0.0)],
    ],
    ids=["missing", "of another round", "failed", "zero"],
)
def test_a_round_that_is_missing_either_system_has_no_ratio(odd: list[Row]) -> None:
    assert {} == report.ratios([*odd, row("rabbitmq", 1)], "per_s")


def test_higher_is_better_only_for_throughput() -> None:
    rows = [
        row("ours-async", 1, per_s=50.0, p50_ms=1.02, p99_ms=9.0, server_us=5.0),
        row("nats", 1, per_s=100.0, p50_ms=1.0, p99_ms=3.0, server_us=50.0),
    ]

    assert "| nats | *0.50* | 1.02 | *3.00* | 1.00 | **0.10** | 1.00 | |" in section(rows)


def test_throughput_is_not_compared_for_fixed_rate_workloads() -> None:
    rows = [
        row("ours-async", 1, load="e2e", per_s=500.0),
        row("nats", 1, load="e2e", per_s=100.0),
    ]

    assert "| nats | | 1.00 | 1.00 | 1.00 | 1.00 | 1.00 | |" in section(rows)


def test_only_the_gap_is_compared_for_a_leader_kill() -> None:
    rows = [gap("ours-sync", 1, 100.0), gap("rabbitmq", 1, 400.0)]

    assert "| rabbitmq | | | | | | | **0.25** |" in section(rows)


def test_markdown_shows_results_durability_and_losses() -> None:
    rows = [*ROWS, gap("ours-sync", 1, 100.0), gap("rabbitmq", 1, 50.0)]

    text = markdown(rows)

    assert "| rabbitmq | 1.2 | what rabbitmq promises | ours-sync |" in text
    assert "| rabbitmq | 100 | 2.00 | 1.00 | 1.00 |" in text
    assert "| System | Longest pause (ms) | Ratio |" in text
    assert "| rabbitmq | 50.0 | 2.00 |" in text
    glance = section(rows)
    assert "| the load 1k-64 | rabbitmq | **2.00** | 1.00 |" in glance
    assert "| the load leader-kill | rabbitmq | | | | | | | *2.00* |" in glance


def test_one_table_compares_defaults_and_another_equal_durability() -> None:
    rows = [
        row("ours-sync", 1, at_defaults=True, per_s=100.0, p999_ms=12.0),
        row("ours-async", 1, at_defaults=False, per_s=400.0, p999_ms=3.0),
        row("kafka", 1, at_defaults=True, like="ours-async", per_s=200.0, p999_ms=6.0),
        row("kafka-sync", 1, at_defaults=False, like="ours-sync", per_s=25.0, p999_ms=48.0),
    ]

    defaults, equal = section(rows, "Each system at its defaults"), section(rows)

    assert "| Throughput | p50 | p99 | p99.9 |" in defaults
    assert "| kafka | *0.50* | 1.00 | 1.00 | *2.00* |" in defaults
    assert "kafka-sync" not in defaults
    assert "ours-async" not in defaults
    assert "| kafka | **2.00** | 1.00 | 1.00 | **0.50** |" in equal
    assert "| kafka-sync | **4.00** | 1.00 | 1.00 | **0.25** |" in equal


def test_defaults_are_not_compared_if_our_default_was_not_measured() -> None:
    rows = [row("ours-async", 1, at_defaults=False), row("nats", 1, at_defaults=True)]

    assert "at its defaults" not in markdown(rows)
    assert "| nats | 1.00 |" in section(rows)


def test_the_topic_count_is_shown_next_to_each_system() -> None:
    rows = [row("ours-async", 1, topics=1_000), row("rabbitmq", 1, topics=100)]

    text = markdown(rows)

    assert "| ours-async (1,000 topics) | 100 |" in text
    assert "| rabbitmq (100 topics) | 100 |" in text


def test_an_unfinished_gap_is_marked() -> None:
    rows = [gap("nats", 1, 15_000.0, ended=False), gap("nats", 2, 100.0), gap("nats", 3, 14_500.0)]

    assert "| nats (writes did not resume in 1 of the rounds) | 14,500 |" in markdown(rows)


def test_skipped_and_failed_measurements_are_listed() -> None:
    rows = [
        *ROWS,
        {"peer": "nats", "promise": "", "skipped": "go is not installed: apt install golang"},
        row("rocketmq", 2) | {"failed": "busy\nand more"},
    ]

    missing = markdown(rows).partition("### Skipped")[2]

    assert "- nats skipped: go is not installed: apt install golang" in missing
    assert "- rocketmq failed in round 2 during “the load 1k-64”: busy\n" in missing


def test_the_header_of_a_recorded_run_is_shown() -> None:
    headers = [{"machine": {"Commit": commit, "Python": "3.11"}} for commit in ("abc", "def")]

    assert "- Commit: abc and def\n- Python: 3.11\n- Rounds: 3\n" in markdown([*headers, *ROWS])


def test_a_second_file_adds_more_rounds(tmp_path: Path) -> None:
    paths = [tmp_path / "one.jsonl", tmp_path / "two.jsonl"]
    paths[0].write_text("".join(json.dumps(result) + "\n" for result in ROWS))
    paths[1].write_text(json.dumps(row("ours-sync", 1)) + "\n")

    assert 4 == report.read(paths)[-1]["round"]


def test_the_chart_is_drawn(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib", reason="comes with the extra `bench`")
    from bench.peers import picture

    rows = [*ROWS, gap("ours-sync", 1, 100.0), row("nats", 1, workload="e2e", load="e2e")]
    path = tmp_path / "results.png"

    picture.draw(
        report.medians(rows), {result["workload"]: result["title"] for result in rows}, path
    )

    assert path.read_bytes().startswith(b"\x89PNG")
