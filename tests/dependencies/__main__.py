"""`make suite NAME=dependencies`: tests the range of versions that `pyproject.toml` allows.

Each case installs a wheel of this checkout into a new environment in `build/dependencies`. The
first arguments may name cases. The others are passed to pytest.
"""

import os
import shutil
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

from tests.dependencies.libraries import EXTRAS, ROOT, TESTS, lowest, requirements

BUILD = ROOT / "build" / "dependencies"
TOOLS = (
    "aiosqlite",
    "gevent",
    "greenback",
    "h2",
    "hypothesis",
    "opentelemetry-sdk",
    "pydantic",
    "pytest-asyncio",
    "pytest-xdist",
    "trustme",
)
"""The tests need these, in any version that fits."""

MIXTURES = ("anyio", "trio", "billiard")
"""Each is upgraded alone among the lowest versions, as `pip install --upgrade` would do. AnyIO
calls Trio and Celery calls billiard, but such an upgrade leaves the other one behind."""
CASES = ("lowest", *MIXTURES, "newest")

NEWEST_PYTHON = os.environ.get("NEWEST_PYTHON", "python3.15")
"""The case `newest` uses this interpreter. The others use the one of the development tools."""
NOT_ON_THE_NEWEST_PYTHON = ("migration",)
"""rocksdict has no build for it. `make test-all` runs with the newest release of that library."""
COMPILED_ON_THE_NEWEST_PYTHON = "lz4"
"""It has no wheel for that version. Everything else must install from a wheel."""

NOT_WITH_THE_LOWEST_ANYIO = tuple(
    f"--deselect=tests/client/transport/test_connection.py::{name}[asyncio]"
    for name in (
        "test_a_connection_to_a_silent_server_is_aborted",
        "test_an_aborted_connection_is_reset_and_a_closed_connection_is_not",
    )
)
"""It sends a FIN before the reset, so the server of these tests sees an ordinary end."""


def build_wheel() -> Path:
    command = (sys.executable, "-m", "build", "--no-isolation", "--quiet", "--outdir", BUILD)
    subprocess.run(command, cwd=ROOT, check=True)
    (wheel,) = BUILD.glob("*.whl")
    return wheel


def extras_of(case: str) -> list[str]:
    return [name for name in EXTRAS if case != "newest" or name not in NOT_ON_THE_NEWEST_PYTHON]


def install(case: str, wheel: Path) -> Path:
    """Create the environment of a case, and return its interpreter."""
    python, libraries = BUILD / case / "bin" / "python", requirements()
    base = NEWEST_PYTHON if case == "newest" else sys.executable
    subprocess.run((base, "-m", "venv", "--without-pip", BUILD / case), check=True)
    pip = (sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check")
    pip_install = (*pip, "install", "--quiet", "--no-compile", "--only-binary", ":all:")
    if case == "newest":
        pip_install += ("--no-binary", COMPILED_ON_THE_NEWEST_PYTHON)
    constraints = BUILD / case / "constraints.txt"
    constraints.write_text("" if case == "newest" else "\n".join(map(lowest, libraries.values())))
    package = f"{wheel}[{','.join(extras_of(case))}]"
    subprocess.run((*pip_install, "--constraint", constraints, package, *TOOLS), check=True)
    if case in MIXTURES:
        subprocess.run(
            (*pip_install, "--upgrade", f"{case}{libraries[case].specifier}"), check=True
        )
    installed = subprocess.check_output((*pip, "list", "--format=freeze"), text=True)
    version = subprocess.check_output((python, "--version"), text=True).strip()
    print(f"The case {case} has {version} and", *installed.split(), flush=True)
    return python


def passes(case: str, python: Path, options: list[str]) -> bool:
    libraries = [case] if case in MIXTURES else requirements(extras_of(case))
    files = sorted({f"tests/{file}" for library in libraries for file in TESTS[library]})
    deselected = () if case in ("anyio", "newest") else NOT_WITH_THE_LOWEST_ANYIO
    command = (python, "-m", "pytest", *deselected, *options, *files)
    return subprocess.run(command, cwd=ROOT).returncode == 0


def main(arguments: list[str]) -> None:
    chosen = list(takewhile(lambda word: not word.startswith("-"), arguments))
    if unknown := set(chosen) - set(CASES):
        sys.exit(f"there is no case {min(unknown)!r}; choose from {', '.join(CASES)}")
    shutil.rmtree(BUILD, ignore_errors=True)
    wheel, options = build_wheel(), arguments[len(chosen) :]
    failed = [case for case in chosen or CASES if not passes(case, install(case, wheel), options)]
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main(sys.argv[1:])
