"""The pytest option `--tier`, and the division of the files among pytest-xdist's workers.

With `--dist each`, a worker runs whatever it has collected. Here it collects only its share of the
files, so that every file is imported once instead of once for each worker.

PYTEST_DONT_REWRITE, because `conftest.py` imports this module before pytest loads it.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.budget.record import ROOT, Record, files_in, function_of

_RECORD = pytest.StashKey[Record]()
_LEFT_OUT = pytest.StashKey[set[Path]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=("first", "second", "all"),
        default="all",
        help="run only this tier; the second has the tests that are recorded as expensive",
    )
    parser.addoption(
        "--whole",
        action="append",
        default=[],
        metavar="FILE",
        help="count all tests of this file as the first tier",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_RECORD] = Record.read()
    for file in config.option.whole:
        config.stash[_RECORD].pop(file, None)
    if config.getoption("dist", "no") == "each":
        config.option.maxworkerrestart = "0"  # A further worker would have no share.
        config.pluginmanager.register(Sharing())


class Sharing:
    """Asks the workers to share the files, and adds up the tests that they have collected."""

    def __init__(self) -> None:
        self._test_count = 0

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session

    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["share"] = int(node.gateway.id.removeprefix("gw"))

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._test_count += len(ids)

    def pytest_runtest_logstart(self) -> None:
        self._session.testscollected = self._test_count


def requested_files(config: pytest.Config) -> list[str]:
    """Return the test files that the command line selects."""
    ignored = [_path_of(config, name) for name in config.option.ignore or ()]
    files: set[str] = set()
    for path in (_path_of(config, argument) for argument in config.args):
        if path.is_relative_to(ROOT):
            files.update(files_in(path) if path.is_dir() else [path.relative_to(ROOT).as_posix()])
    return sorted(file for file in files if not any(map((ROOT / file).is_relative_to, ignored)))


def _path_of(config: pytest.Config, argument: str) -> Path:
    return (config.invocation_params.dir / argument.partition("::")[0]).resolve()


def collect_only(config: pytest.Config, files: Sequence[str]) -> None:
    """Collect only those of the files that belong to this run's tier and to this worker."""
    record, tier = config.stash[_RECORD], config.option.tier
    files = [file for file in files if record[file].has_tests_in(tier)]
    worker = getattr(config, "workerinput", {})
    if "share" in worker:
        files = record.shares(files, tier, worker["workercount"])[worker["share"]]
    left_out = {ROOT / file for file in set(requested_files(config)) - set(files)}
    config.stash[_LEFT_OUT] = left_out
    # pytest never ignores a file that an argument names.
    config.args[:] = [name for name in config.args if _path_of(config, name) not in left_out]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if collection_path in config.stash.get(_LEFT_OUT, ()) else None


def is_in_tier(item: pytest.Item) -> bool:
    file, test = item.nodeid.partition("::")[0], function_of(item.nodeid)
    return item.config.option.tier in ("all", item.config.stash[_RECORD][file].tier_of(test))


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if config.option.tier == "first":
        line = "The second tier (the expensive tests) did not run. `make test-slow` runs it."
        terminalreporter.write_line(line, yellow=True)
