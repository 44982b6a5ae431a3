"""Runs one benchmark: parses the shared options, prints the report, and sets the exit status.

A benchmark is a module with a `BENCHMARK`. The module's docstring has a summary, followed by the
method that the report repeats.

See also: docs/internals/benchmarks.md.
"""

import argparse
import inspect
import math
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, NoReturn

import trio
from attrs import frozen

from bench.errors import LoadFailed, PeerMissing
from bench.report import Report, describe_commit, describe_machine
from dledger_py.client.errors import ClientError
from dledger_py.cluster.errors import ClusterError
from dledger_py.runtime import logs
from toolchain.children import ChildFailed

Flush = Literal["sync", "async"]

FAILED: Final = 1
NOT_RUN: Final = 2
INTERRUPTED: Final = 130

_LOAD_ERRORS: Final = (
    LoadFailed, ChildFailed, ClientError, ClusterError, ConnectionError,
    subprocess.CalledProcessError,
)  # fmt: skip


@frozen(kw_only=True)
class Run:
    """The options and the resources of one run."""

    report: Report
    scratch: Path
    """A directory that is removed at the end of the run."""
    scale: float = 1.0
    rounds: int = 1
    policies: Sequence[Flush] = ("sync",)
    loads: Sequence[str] = ()
    baseline: str | None = None
    """The checkout to compare with."""
    options: argparse.Namespace = argparse.Namespace()
    """The benchmark's own options."""

    @property
    def flush(self) -> Flush:
        (policy,) = self.policies
        return policy

    def scaled(self, count: float, *, minimum: int = 1) -> int:
        return max(minimum, round(count * self.scale))

    def new_directory(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.scratch))


@frozen
class Benchmark:
    """A benchmark and its defaults. It does not accept a shared option whose default is None."""

    name: str
    description: str
    measure: Callable[[Run], Awaitable[None] | None]
    """Fills in the report. An async function runs under Trio."""
    flush: Flush | Literal["both"] | None = None
    rounds: int | None = None
    loads: Collection[str] = ()
    """The names of the parts that can be selected."""
    can_scale: bool = True
    can_compare: bool = False
    options: Callable[[argparse.ArgumentParser], object] = lambda _parser: None
    """Adds the benchmark's own options."""

    def main(self, arguments: Sequence[str] | None = None) -> NoReturn:
        """Run the benchmark as a program."""
        # SIGTERM must stop the servers and remove their data, as Ctrl-C does. A shell starts
        # background jobs with SIGINT ignored.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
        logs.configure(level="error")
        sys.exit(self.run(sys.argv[1:] if arguments is None else arguments))

    def run(self, arguments: Sequence[str]) -> int:
        """Print the report, even if the run ends early, and return the exit status."""
        options = self.parse(arguments)
        report = self._start_report(options, arguments)
        status = 0
        try:
            with tempfile.TemporaryDirectory(prefix="dledger-bench-", dir=options.scratch) as name:
                run = Run(
                    report=report,
                    scratch=Path(name).absolute(),
                    scale=options.scale,
                    rounds=options.rounds,
                    policies=("sync", "async") if options.flush == "both" else (options.flush,),
                    loads=list(dict.fromkeys([*options.loads, *options.load] or self.loads)),
                    baseline=options.baseline,
                    options=options,
                )
                if inspect.iscoroutinefunction(self.measure):
                    trio.run(self.measure, run)
                else:
                    self.measure(run)
        except* _LOAD_ERRORS as errors:
            report.failures += describe_errors(errors)
        except* PeerMissing as errors:
            report.skipped += describe_errors(errors)
            status = NOT_RUN
        except* KeyboardInterrupt:
            report.failures.append("The run was interrupted.")
            status = INTERRUPTED
        sys.stdout.write(report.json() if options.json else report.markdown())
        if options.out:
            report.write(options.out)
        return status or (FAILED if report.failures or report.missed else 0)

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        parser = argparse.ArgumentParser(
            prog=f"python -m bench {self.name}",
            description=self.description,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            conflict_handler="resolve",
        )
        parser.set_defaults(flush=self.flush, rounds=self.rounds, baseline=None, loads=[], load=[])
        parser.set_defaults(scale=1.0)
        add = parser.add_argument
        if self.loads:
            add("loads", nargs="*", metavar="LOAD", help=f"any of {', '.join(self.loads)}")
            add("--load", action="append", help=argparse.SUPPRESS)
        if self.can_scale:
            add("--scale", type=positive, help="a factor for counts and durations")
        if self.flush:
            policies = dict.fromkeys(("sync", "async", self.flush))
            add("--flush", choices=policies, help="the flush policy (default: %(default)s)")
        if self.rounds:
            add(
                "--rounds",
                type=positive_int,
                help="the number of repetitions (default: %(default)s)",
            )
        if self.can_compare:
            help_text = "compare with another checkout, optionally with other settings"
            add(
                "--with",
                dest="baseline",
                type=checkout,
                metavar="DIR[:KEY=VALUE,…]",
                help=help_text,
            )
        add("--out", type=Path, metavar="FILE", help="also write FILE.md and FILE.json")
        add("--json", action="store_true", help="print JSON instead of Markdown")
        add("--scratch", type=directory, metavar="DIR", help="where the servers store their data")
        self.options(parser)
        options = parser.parse_args(arguments)
        for name in (*options.loads, *options.load):
            if name not in self.loads:
                parser.error(f"unknown load {name!r} (expected any of {', '.join(self.loads)})")
        return options

    def _start_report(self, options: argparse.Namespace, arguments: Sequence[str]) -> Report:
        header = {"Command": f"`{shlex.join(['python', '-m', 'bench', self.name, *arguments])}`"}
        header |= describe_machine()
        if options.baseline:
            commit = describe_commit(Path(options.baseline.partition(":")[0]))
            header["Compared with"] = f"{options.baseline} at {commit}"
        header["Flush policy"] = options.flush or "see the method"
        header |= {"Rounds": str(options.rounds or 1), "Scale": f"{options.scale:g}"}
        method = self.description.partition("\n\n")[2].strip()
        return Report(benchmark=self.name, header=header, method=method)


def describe_errors(error: BaseException) -> Iterator[str]:
    """Yield the message of an error, or of each error in a group, with a program's own output."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from describe_errors(member)
    elif isinstance(error, subprocess.CalledProcessError) and error.stderr:
        yield error.stderr.decode(errors="replace").strip()
    else:
        yield str(error)


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"invalid value {text} (expected more than 0)")
    return float(text)


def positive_int(text: str) -> int:
    positive(text)
    return int(text)


def directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a directory")
    return Path(text)


def checkout(text: str) -> str:
    folder = text.partition(":")[0]
    if folder != "." and not Path(folder, ".venv/bin/dledger").exists():
        raise argparse.ArgumentTypeError(f"{folder} is not set up (run: make -C {folder} setup)")
    return text
