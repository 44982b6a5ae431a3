"""Tests the selection, the rounds and the report of the Java loads, without running Java."""

import json
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from bench.errors import LoadFailed
from bench.peers import report
from bench.peers.__main__ import BENCHMARK, plans
from bench.peers.java.bursts import Target
from bench.peers.java.driver import SOURCES, open_driver
from bench.peers.java.loads import JAVA_LOADS
from bench.peers.java.rounds import JavaRounds, is_warm, run_round, schedule
from tests.bench.report_rows import ROWS as GENERATOR_ROWS
from tests.bench.report_rows import markdown

# -- selection -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "arguments, java_peers, generator_peers",
    [
        ("--workloads java", ["rocketmq-sync", "rocketmq-async"], []),
        ("--workloads generator --peers nats rocketmq-sync", [], ["nats"]),
        ("--peers ours-async rocketmq", [], ["ours-async", "rocketmq-dledger"]),
        ("--peers nats rocketmq-async --workloads 1k-1 grpc-fifo", ["rocketmq-async"], ["nats"]),
    ],
)
def test_the_options_select_the_systems_for_each_kind_of_load(
    arguments, java_peers, generator_peers
):
    java_plan, plan = plans(BENCHMARK.parse(arguments.split()), Path())

    assert java_peers == [pair.theirs.name for pair in java_plan.pairs]
    assert generator_peers == [peer.name for peer in plan.peers]


def test_another_checkout_is_measured_beside_each_of_our_selected_policies():
    arguments = "--with . --peers ours-sync nats rocketmq-async"

    java_plan, plan = plans(BENCHMARK.parse(arguments.split()), Path())

    assert ["rocketmq-async", "other-sync"] == [pair.theirs.name for pair in java_plan.pairs]
    assert ["ours-sync", "other-sync", "nats"] == [peer.name for peer in plan.peers]
    assert "ours-sync" == plan.peers[1].baseline_name


def test_every_load_has_a_mode_that_the_java_program_defines():
    constants = (SOURCES / "Mode.java").read_text().partition("{")[2].partition(";")[0]

    assert {load.mode for load in JAVA_LOADS} == set(constants.replace(",", " ").split())


def test_loads_that_leave_work_behind_run_last():
    names = [load.name for load, _ in schedule(JAVA_LOADS, 1)]

    assert ["grpc-push", "java-pop", "java-transaction"] == names[-3:]


def test_the_first_load_of_each_library_may_warm_up_longer():
    longer = [load.name for load, limit_s in schedule(JAVA_LOADS, 10) if limit_s > 10]

    assert ["java-send", "grpc-send"] == longer


async def test_a_machine_without_java_gets_a_row_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    java_plan, _ = plans(BENCHMARK.parse(["--peers", "rocketmq-sync"]), tmp_path)
    rows = []

    await JavaRounds(java_plan, rows.append).run()

    (line,) = report.problems(rows, "skipped")
    assert line.startswith("rocketmq-sync skipped: java is not installed")


# -- rounds ----------------------------------------------------------------------------------------


def burst(per_s=1_000.0, **fields):
    plain = {"count": 20_000, "failures": 0, "jit_share": 0.0, "p50_ms": 1.0, "p99_ms": 2.0}
    return plain | {"per_s": per_s, "unfinished": 0} | fields


@pytest.mark.parametrize(
    "bursts, expected",
    [
        pytest.param([burst(), burst(1_040)], True, id="steady"),
        pytest.param([burst()], False, id="one burst"),
        pytest.param([burst(), burst(1_100)], False, id="still rising"),
        pytest.param([burst(), burst(jit_share=0.2)], False, id="still compiling"),
        pytest.param([burst(), burst(failures=1)], False, id="rejecting sends"),
        pytest.param([burst(count=3_000), burst()], False, id="too few calls to be compiled"),
    ],
)
def test_a_jvm_is_warm_when_its_rate_and_its_compilers_have_settled(bursts, expected):
    assert expected == is_warm(bursts)


@pytest.mark.parametrize("number, order", [(1, "ab"), (2, "ba")])
async def test_systems_alternate_and_are_paced_at_half_of_the_slower_rate(number, order):
    calls = []

    def target(name, per_s):
        async def run(*, seconds, rate_per_s=0):
            calls.append((name, rate_per_s))
            return burst(rate_per_s, p99_ms=7.0, failures=1) if rate_per_s else burst(per_s)

        return SimpleNamespace(burst=run)

    targets = {"a": target("a", 1_000), "b": target("b", 400)}

    results = await run_round(targets, full_speed_s=1, paced_s=1, number=number)

    assert [(name, rate) for rate in (0, 200) for name in order] == calls
    fields = ("per_s", "p99_ms", "paced_per_s", "paced_p99_ms", "failures")
    assert [1_000, 2.0, 200, 7.0, 1] == [results["a"][field] for field in fields]


async def test_a_burst_is_charged_without_jit_time_while_the_other_system_is_paused(
    monkeypatch, autojump_clock
):
    cpu_s = {"broker": 0.0, "namesrv": 0.0, "client": 0.0, "jit": 0.0}
    events = []

    async def run(address, *, seconds, rate_per_s):
        events.append("burst")
        cpu_s.update(broker=3.0, namesrv=0.5, client=1.0, jit=1.5)
        return burst()

    @contextmanager
    def pause():
        events.append("pause")
        yield
        events.append("resume")

    def compiler_threads(pids):
        return SimpleNamespace(cpu_seconds=lambda: cpu_s["jit"] if "broker" in pids else 0.0)

    monkeypatch.setattr("bench.measure.cpu_seconds", cpu_s.get)
    monkeypatch.setattr("bench.measure.CompilerThreads.of", compiler_threads)
    for name in ("rss_mb", "anonymous_mb"):
        monkeypatch.setattr(f"bench.peers.java.bursts.{name}", lambda pid: 1.0)
    target = Target(
        cluster=SimpleNamespace(
            pids={"": "broker"}, endpoints=SimpleNamespace(namesrv_pid="namesrv")
        ),
        address="",
        driver=SimpleNamespace(pid="client", burst=AsyncMock(side_effect=run)),
        pause_others=pause,
    )

    result = await target.burst(seconds=1)

    assert ["pause", "burst", "resume"] == events
    assert (100, 50) == (result["server_us"], result["client_us"])


# -- the driver, with a script as a stand-in -------------------------------------------------------


async def run_script(response, folder):
    script = f"echo a library logs; echo '{{}}'; read command; echo $command >&2; {response}"
    async with open_driver(["sh", "-c", script], folder / "log") as driver:
        return await driver.burst("host:1", seconds=2, rate_per_s=300)


async def test_the_driver_sends_a_command_and_parses_the_result(tmp_path):
    assert burst() == await run_script(f"echo '{json.dumps(burst())}'", tmp_path)
    assert "host:1 2 300\n" == (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    "response, expected",
    [
        (f"echo '{json.dumps(burst(unfinished=3))}'", "left 3 unfinished"),
        ("echo no memory >&2", "(?s)has exited.*no memory"),
    ],
    ids=["backlog", "exit"],
)
async def test_a_burst_that_does_not_finish_is_a_failure(response, expected, tmp_path):
    with pytest.raises(LoadFailed, match=expected):
        await run_script(response, tmp_path)


# -- report ----------------------------------------------------------------------------------------


def row(peer, number, per_s, **fields):
    plain = {"round": number, "peer": peer, "like": "ours-" + peer.partition("-")[2]}
    plain |= {"workload": "java-send", "title": "Send", "load": "java"}
    plain |= {"promise": "", "version": "1", "warm": True, "warm_up_s": 9, "warm_up_per_s": [5, 90]}
    plain |= dict.fromkeys(("client_us", "idle_share", "foreign_cpu", "anonymous_mb"), 0)
    plain |= {"server_us": 60, "paced_per_s": 50, "paced_p50_ms": 1, "paced_p99_ms": 8}
    return plain | burst(per_s) | fields


ROWS = [
    *(
        row("ours-sync", number, per_s, server_us=15, paced_p99_ms=3)
        for number, per_s in enumerate([400, 150, 500], 1)
    ),
    *(row("rocketmq-sync", number, per_s) for number, per_s in enumerate([200, 100, 50], 1)),
]


def test_the_first_table_gives_the_ratios_within_rounds_and_both_latencies():
    first_section = markdown([*GENERATOR_ROWS, *ROWS]).split("### ")[1]

    assert first_section.startswith("Apache's Java clients, synchronous flush")
    assert "| Send | 400 | 100 | 2.00 | 1.50; 10.0 | 0.25 | 50.0 | 3.00 | 8.00 |" in (first_section)


def test_a_row_is_marked_if_rocketmq_was_not_warm():
    rows = [row("ours-async", 1, 100), row("rocketmq-async", 1, 100, warm=False)]

    _, sync, in_memory, *_ = markdown([*ROWS, *rows]).split("### ")

    assert "\N{DAGGER}" not in sync
    assert "| Send \N{DAGGER} |" in in_memory
    assert "reached its time limit" in in_memory


def test_each_system_is_compared_with_our_bursts_that_alternated_with_its_own():
    rows = [
        row("ours-sync", 1, 400, against="rocketmq-sync"),
        row("rocketmq-sync", 1, 100),
        row("ours-sync", 1, 300, against="other-sync"),
        row("other-sync", 1, 200),
    ]

    assert "| Send | 400 | 100 | 4.00 |" in markdown(rows)
    assert "| Send | 300 | 200 | 1.50 |" in markdown(rows)


def test_the_warm_up_is_shown_next_to_the_later_rates():
    assert "| Send | steady rate | 9 | 5; 90 | 200; 100; 50 | 0.00 |" in markdown(ROWS)


def test_a_failed_load_is_listed_and_has_no_ratio():
    failure = {"peer": "rocketmq-sync", "workload": "java-pop", "title": "Pop", "load": "java"}

    text = markdown([*ROWS, failure | {"failed": "no response"}])

    assert "- rocketmq-sync failed during “Pop”: no response" in text
    assert "pop consumer" not in text


def test_two_invocations_give_one_report(tmp_path):
    paths = [tmp_path / "java.jsonl", tmp_path / "generator.jsonl"]
    for path, rows in zip(paths, (ROWS, GENERATOR_ROWS), strict=True):
        path.write_text("".join(json.dumps(result) + "\n" for result in rows))

    text = markdown(report.read(paths))

    assert "- Rounds: 3" in text
    assert "| Send | 400 | 100 |" in text
    assert "| the load 1k-64 | rabbitmq | **2.00** |" in text
