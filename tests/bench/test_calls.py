"""Tests the count of calls and bytecodes."""

import json
import os
import subprocess
import sys

import pytest

from bench import calls
from bench.calls import Count, add_results
from bench.report import Report

PROGRAM = """
import signal
def work():
    return 1
def report():
    print(open(f"{os.environ['BENCH_COUNTS']}/{os.getpid()}.json").read())
import os
for times in (3, 5):
    work()
    signal.raise_signal(signal.SIGURG)
    for _ in range(times):
        work()
    signal.raise_signal(signal.SIGURG)
    report()
"""


def test_the_tracer_counts_only_what_runs_between_two_signals(tmp_path):
    env = os.environ | {"PYTHONPATH": str(calls.TRACER), "BENCH_COUNTS": str(tmp_path)}
    command = [sys.executable, "-c", PROGRAM, "dledger_py.broker"]

    lines = subprocess.check_output(command, env=env, timeout=30).splitlines()

    (first,), (second,) = ([Count(*row) for row in json.loads(line)] for line in lines)
    assert [("work", 3), ("work", 5)] == [(c.function, c.calls) for c in (first, second)]
    assert first.bytecodes / 3 == second.bytecodes / 5 >= 1


def test_counts_are_added_up_by_member_and_package_and_compared_with_the_baseline():
    ledger = Count("/a/dledger_py/ledger/consensus/driver.py", "step", 2, 300)
    loop = Count("/a/site-packages/trio/_core/_run.py", "run", 1, 100)
    report = Report(benchmark="calls")

    results = {
        "old": (1.0, [[ledger, ledger], [ledger, loop]]),
        ".": (1.0, [[loop, ledger], [loop]]),
    }
    add_results(report, "send", results, top=1)

    tables = {table.title: table.rows for table in report.tables}
    assert ("send", ".", 4, 500, 0.5, [3, 1], [400, 100], 1.0) == tables["Cost of one request"][1]
    assert (".", "trio", 200, 0.4, [0.25, 1.0]) == tables["Bytecodes by package: send"][-1]
    assert [("ledger/consensus/driver.py", "`step`", 2, 300)] == tables[
        "Top functions of the leader: send, in ."
    ]


@pytest.mark.e2e
@pytest.mark.sampled(1)
@pytest.mark.parametrize("load", ["grpc-fifo", "send", "pop", "grpc-send", "grpc-receive"])
def test_a_lone_request_is_counted_on_three_real_members(load, capsys):
    # With fewer requests, a follower's periodic work could outweigh the leader's.
    assert 0 == calls.BENCHMARK.run([load, "--flush=async", "--scale=0.2", "--json"])

    (row,) = json.loads(capsys.readouterr().out)["tables"][0]["rows"]
    leader, *followers = row[6]
    assert 2 == len(followers)
    assert leader > max(followers) >= min(followers) > 0
