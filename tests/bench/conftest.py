"""The load generator, compiled once for all tests."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SOURCES = Path(__file__).resolve().parents[2] / "bench" / "generator"


@pytest.fixture(scope="session")
def generator(tmp_path_factory: pytest.TempPathFactory, exhaustive: bool) -> Path:
    compiler = os.environ.get("CC", "cc")
    missing = [tool for tool in ("make", compiler) if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"the generator is compiled, and there is no {' and no '.join(missing)}")
    binary = tmp_path_factory.mktemp("generator") / "load"
    flags = [] if exhaustive else ["CFLAGS=-O0"]
    subprocess.run(
        ["make", "-C", SOURCES, f"CC={compiler}", f"BINARY={binary}", *flags], check=True
    )
    return binary
