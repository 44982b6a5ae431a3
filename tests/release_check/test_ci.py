"""Tests `.ci/run` with a Makefile whose targets take no time."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

MAKEFILE = "%:\n\t@$(if $(filter $@,$(FAILING)),false,true)\n"


@pytest.mark.parametrize("failing", [[], ["test", "docs", "pytest"], ["pytest-sim"]], ids=str)
def test_one_run_reports_every_failed_step(tmp_path, failing):
    shutil.copytree(Path(__file__).parents[2] / ".ci", tmp_path / ".ci")
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (git := tmp_path / "git").write_text("#!/bin/sh\necho 00002a5f\n")
    git.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FAILING": " ".join(failing)}

    done = subprocess.run(tmp_path / ".ci/run", env=environment, capture_output=True, text=True)

    assert failing == re.findall(r"FAILED: make (\S+)", done.stdout)
    assert (1 if failing else 0) == done.returncode
    assert {"42"} == {*re.findall(r"--sample-seed=(\d+)", done.stdout)}
