"""Runs the coverage-guided fuzzers in sequence: `python -m tests.fuzz [TARGET…]`.

Each target is a module in this directory that defines:

- `check(data)`, which raises an exception only if it finds a bug;
- `seeds()`, which returns the initial inputs;
- `WORDS`, the dictionary for libFuzzer;
- `GUIDED_BY`, the modules whose coverage guides the search.

See also: docs/internals/fuzzing.md.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
import sysconfig
from hashlib import sha256
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from tests.fuzz.engine import BUILD, EXTENSION, ROOT, TARGETS

TIMEOUT_S = 10
"""An input that takes longer counts as a hang. Even instrumented inputs take only milliseconds."""

MEMORY_MAX_MB = 1024
"""The memory limit for the whole process. The address sanitizer uses about half of it."""

INPUT_BYTES_MAX = 16 << 10
"""The input size limit. It exceeds the C code's stack buffers and the longest filter expression."""

COMPILER_OPTIONS = (
    "-fsanitize=address,undefined,fuzzer-no-link -fno-sanitize=function -fno-sanitize-recover=all "
    "-O1 -g"
)
"""The runtime that Atheris brings has no handler for the check of function types."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz")
    parser.add_argument("targets", nargs="*", help=f"default: {' '.join(TARGETS)}")
    parser.add_argument("--seconds", type=int, default=600, help="how long to fuzz each target")
    parser.add_argument("--input", type=Path, help="run only this file, to reproduce a finding")
    parser.add_argument("--clang", default="clang-22", help="the compiler for the C extension")
    options = parser.parse_args()
    if unknown := sorted(set(options.targets) - set(TARGETS)):
        parser.error(f"there is no target {unknown[0]!r}; the targets are {', '.join(TARGETS)}")
    if options.seconds < 1:
        parser.error(f"--seconds is {options.seconds}, but must be at least 1")
    if options.input and not (len(options.targets) == 1 and options.input.is_file()):
        parser.error(f"--input needs exactly one target and an existing file, not {options.input}")
    if find_spec("atheris") is None:
        sys.exit("The fuzzers need atheris. Run `make suite NAME=fuzz`, which installs it.")
    names = options.targets or TARGETS
    if any(map(calls_c, names)):
        build_extension(options.clang)
    failed = [name for name in names if not run(name, options.seconds, options.input)]
    return 1 if failed else 0


def calls_c(name: str) -> bool:
    """Check whether the target calls the C extension.

    Other targets run without the sanitizers, which slow down the interpreter.
    """
    return "dledger_py.native" in import_module(f"tests.fuzz.{name}").GUIDED_BY


def build_extension(clang: str) -> None:
    BUILD.mkdir(parents=True, exist_ok=True)
    sources = sorted((ROOT / "dledger_py" / "native").glob("*.c"))
    include = f"-I{sysconfig.get_path('include')}"
    command = [clang, "-std=c23", *COMPILER_OPTIONS.split(), "-shared", "-fPIC", include, *sources]
    try:
        subprocess.run([*command, "-o", EXTENSION], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        reason = getattr(error, "strerror", "see its output above")
        sys.exit(
            f"{clang} could not build the C extension for fuzzing ({reason}). Install clang (on "
            "Debian: apt-get install clang-22 libclang-rt-22-dev), or set CLANG"
        )


def run(name: str, seconds: int, only_input: Path | None) -> bool:
    """Fuzz one target in a separate process. Return False if the fuzzer found a failure."""
    command = [sys.executable, "-m", "tests.fuzz.engine", name]
    command += [f"-timeout={TIMEOUT_S}", f"-rss_limit_mb={MEMORY_MAX_MB}"]
    environment = os.environ | (sanitizer_variables() if calls_c(name) else {})
    environment.pop("DLEDGER_PURE", None)
    if only_input:
        command.append(str(only_input.resolve()))
        return subprocess.run(command, cwd=ROOT, env=environment).returncode == 0
    folder = BUILD / name
    command += [f"-max_total_time={seconds}", *prepare(name, folder)]
    log = folder / "log.txt"
    print(f"{name}: fuzzing for {seconds} s; the log is {log.relative_to(ROOT)}", flush=True)
    with log.open("w") as output:
        ended = subprocess.run(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
    report(name, log.read_text(errors="replace").splitlines(), passed=ended.returncode == 0)
    return ended.returncode == 0


def prepare(name: str, folder: Path) -> list[str]:
    """Write the seeds and the dictionary, and return the libFuzzer options that refer to them.

    The corpus from earlier runs is kept.
    """
    target, corpus = import_module(f"tests.fuzz.{name}"), folder / "corpus"
    corpus.mkdir(parents=True, exist_ok=True)
    for seed in target.seeds():
        (corpus / f"seed-{sha256(seed).hexdigest()[:16]}").write_bytes(seed)
    escaped = ("".join(f"\\x{byte:02x}" for byte in word) for word in target.WORDS)
    (folder / "dictionary.txt").write_text("".join(f'"{word}"\n' for word in escaped))
    return [
        f"-max_len={INPUT_BYTES_MAX}",
        f"-dict={folder / 'dictionary.txt'}",
        f"-artifact_prefix={folder.relative_to(ROOT)}/",
        str(corpus),
    ]


def sanitizer_variables() -> dict[str, str]:
    """Return the environment variables that enable the sanitizers.

    Python is not built with the sanitizers, so their library must be preloaded.
    """
    return {
        "LD_PRELOAD": str(Path(import_module("atheris").path()) / "asan_with_fuzzer.so"),
        "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0",  # Python leaks memory at exit.
        "PYTHONMALLOC": "malloc",  # This gives every object its own guard zones.
    }


def report(name: str, lines: list[str], *, passed: bool) -> None:
    progress = [number for number, line in enumerate(lines) if re.match(r"#\d+\s", line)]
    if passed:
        print(f"{name}: no findings; {' '.join(lines[progress[-1]].split())}", flush=True)
        return
    print(*lines[progress[-1] if progress else 0 :][:100], sep="\n")
    for line in lines:
        if "Test unit written to " in line:
            saved = shlex.quote(line.rpartition("written to ")[2])
            print(f"To reproduce it: make fuzz TARGETS={name} INPUT={saved}")
    print(f"{name}: FAILED", flush=True)


if __name__ == "__main__":
    sys.exit(main())
