"""Checks that the micro-benchmark runs, because the manual quotes its results."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench import ledger_path


@pytest.mark.e2e
@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", [[], ["--tls"]])
def test_the_benchmark_measures_a_load_on_three_processes(tmp_path, how):
    command = [sys.executable, "-m", "bench.ledger_path", "--seconds", "0.2", "--load", "100x2"]
    root = Path(ledger_path.__file__).parents[1]
    ran = subprocess.run(
        [*command, *how, "--json", "--folder", str(tmp_path)],
        cwd=root,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert 0 == ran.returncode, ran.stderr
    (table,) = json.loads(ran.stdout)["tables"]
    result = dict(zip((column["name"] for column in table["columns"]), *table["rows"], strict=True))

    assert result["Commits"] > 0
    assert 0 == result["Refused"]
    assert bool(how) == ("TLS" in table["title"])
