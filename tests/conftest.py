"""The samples of the tests, and a shared cluster for tests that do not stop servers.

`make test` runs a different sample of the crash points and simulation seeds each time. To repeat a
sample, pass the seed from the report header, as in `pytest --sample-seed 42`. `make suite NAME=all`
runs all of them.
"""

import gc
import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import groupby
from math import ceil, inf
from random import Random, SystemRandom
from typing import Any

import pytest
import trio
from hypothesis import HealthCheck, settings

from dledger_py.broker.consume import pull_handler
from dledger_py.broker.leadership import forwarder, leadership
from dledger_py.broker.pop import search, selection
from dledger_py.cluster.child import SERVERS
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from dledger_py.cluster.servers import ServerProcess
from dledger_py.runtime import freezes
from dledger_py.runtime.process import freeze_heap
from dledger_py.storage.files import RealFile, RealFiles, Usage
from tests import log_lines
from tests.budget import plugin as budget
from tests.forked_servers import ForkServer
from tests.polling import PATIENCE_S

pytest_plugins = ["tests.awkward.plugin", "tests.budget.plugin"]

CLUSTER_SETTINGS = {"transaction_timeout_ms": "500"}
"""The check-back for an unfinished transaction comes soon."""

AWKWARD_SAMPLE_DIVISOR = 10
"""By default, an awkward run uses a tenth of its files, unless it is exhaustive or names some."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--exhaustive", action="store_true", help="run every crash point and seed, at full size"
    )
    parser.addoption("--sample-files", type=int, metavar="N", help="run one test file in N")
    parser.addoption(
        "--sample-seed", type=int, help="run the sample of the run that printed this seed"
    )


def pytest_configure(config: pytest.Config) -> None:
    settings.register_profile(
        "steady",
        max_examples=100 if config.option.exhaustive else 25,
        derandomize=True,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    # Use the same examples in every run, and let no example fail because the machine is busy.
    settings.load_profile("steady")
    if config.option.sample_seed is None:
        given = getattr(config, "workerinput", {})  # Only pytest-xdist workers have this.
        chosen = SystemRandom().randrange(1_000_000)
        config.option.sample_seed = given.get("sample_seed", chosen)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Pass the seed to each worker, because all workers must choose the same sample."""
    node.workerinput["sample_seed"] = node.config.option.sample_seed


def pytest_report_header(config: pytest.Config) -> str:
    return f"sample: {_sample_of(config)}"


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if terminalreporter.stats.get("failed"):
        terminalreporter.write_line(f"These tests ran with {_sample_of(config)}.")


def _sample_of(config: pytest.Config) -> str:
    return (
        "--exhaustive" if config.option.exhaustive else f"--sample-seed {config.option.sample_seed}"
    )


def some(config: pytest.Config, name: str, cases: Iterable[Any], count: int) -> list[Any]:
    """Return `count` cases in their original order, chosen by the name and this run's seed."""
    found = list(cases)
    if config.option.exhaustive or count >= len(found):
        return found
    random = Random(f"{config.option.sample_seed}/{name}")
    return [found[index] for index in sorted(random.sample(range(len(found)), count))]


@pytest.fixture
def sample(request: pytest.FixtureRequest) -> Callable[[Iterable[Any], int], list[Any]]:
    """Return `sample(cases, count)`, which picks some cases, or all with `--exhaustive`."""
    return lambda cases, count: some(request.config, request.node.nodeid, cases, count)


@pytest.fixture(scope="session")
def exhaustive(pytestconfig: pytest.Config) -> bool:
    """Return whether tests should run at their full size."""
    return pytestconfig.option.exhaustive


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Any:
    """Choose the files before any of them is imported."""
    config = session.config
    files = budget.requested_files(config)
    is_awkward_suite = config.option.awkward and not config.option.file_or_dir
    divisor = config.option.sample_files or (AWKWARD_SAMPLE_DIVISOR if is_awkward_suite else 1)
    budget.collect_only(config, some(config, "files", files, ceil(len(files) / divisor)))
    return (yield)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep only this run's tier, and `count` parameter sets of a test marked `sampled(count)`."""
    kept: list[pytest.Item] = []
    for name, group in groupby(items, key=lambda item: item.nodeid.partition("[")[0]):
        cases = list(group)
        marker = cases[0].get_closest_marker("sampled")
        kept += some(config, name, cases, *marker.args) if marker else cases
    kept = list(filter(budget.is_in_tier, kept))
    if len(kept) < len(items):
        chosen = set(kept)
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = kept


def pytest_runtest_setup() -> None:
    log_lines.configure()


def pytest_sessionstart() -> None:
    gc.disable()  # Test collection creates little garbage.


def pytest_collection_finish() -> None:
    """Freeze the heap, because scanning all collected tests would stall a test's event loop."""
    freeze_heap()
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _frozen_leftovers() -> Iterator[None]:
    """Freeze what a module's tests leave on the heap, so that later collections stay short."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _empty_disk() -> Iterator[None]:
    """Hide this machine's other files from brokers in this process, or `health` may name them."""
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr("dledger_py.storage.files.RealFiles.usage", lambda _self, _path: Usage(0))
        yield


@pytest.fixture(scope="session", autouse=True)
def _forked_servers(exhaustive: bool) -> Iterator[None]:
    """Start servers by forking, as described in `forked_servers`."""
    fork_servers: dict[tuple[bool, str], ForkServer] = {}
    spawn_interpreter = ServerProcess._spawn

    def spawn(server: ServerProcess, ready_fd: int) -> Any:
        # Forks lack the listeners.
        if exhaustive or server.module not in SERVERS or server.listeners:
            return spawn_interpreter(server, ready_fd)
        key = (server.name == "n1", os.environ.get("DLEDGER_PURE", "0"))
        if key not in fork_servers:
            fork_servers[key] = ForkServer()
        return fork_servers[key].spawn(server, ready_fd)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ServerProcess, "_spawn", spawn)
        yield
    for fork_server in fork_servers.values():
        fork_server.close()


@pytest.fixture
def instant_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make disk syncs return immediately.

    A sync that waits for a busy disk would depose a leader with a short election timeout. Tests of
    power failures do not need real syncs, because they use the disks in `chaos.doubles`.
    """
    monkeypatch.setattr(RealFile, "fdatasync", lambda self: None)
    monkeypatch.setattr(RealFile, "fsync", lambda self: None)
    monkeypatch.setattr(RealFiles, "fsync_directory", lambda self, directory: None)


@pytest.fixture
def patient_handovers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let writes in flight outlast a stall of this process while the leader changes.

    The real limits are as short as 50 ms. A write that exceeds one of them fails by design.
    """
    monkeypatch.setattr(forwarder, "DEPOSED_GRACE_S", PATIENCE_S)
    monkeypatch.setattr(forwarder, "RESPONSE_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(leadership, "DRAIN_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(freezes, "FREEZE_S", PATIENCE_S)


@pytest.fixture
def full_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let pops and filtered pulls fill their responses, even if this process stalls.

    A broker responds with what it has found when its time slice of 5 or 10 ms ends.
    """
    monkeypatch.setattr(search, "SEARCH_MS_MAX", inf)
    monkeypatch.setattr(selection, "FILTERING_MS_MAX", inf)
    monkeypatch.setattr(pull_handler, "FILTERING_MS_MAX", inf)


@pytest.fixture
def reserved_port() -> Iterator[int]:
    """Reserve a port that no other test can get, even while nothing listens on it."""
    with closing(PortReservations()) as ports:
        yield ports.reserve_any()


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run three brokers and a name server for the tests of one module.

    Each test must use its own topics and consumer groups, and must not stop a server. The cluster
    runs in a thread, because each test has its own event loop. It stops at the end of the module,
    because an idle cluster would take a tenth of a core from all later tests.
    """
    cluster = LocalCluster(tmp_path_factory.mktemp("cluster"), settings=CLUSTER_SETTINGS)
    scope = trio.CancelScope()
    ready = threading.Event()
    tokens: list[trio.lowlevel.TrioToken] = []

    async def serve() -> None:
        with scope:
            async with cluster.running():
                await cluster.wait_leader()
                tokens.append(trio.lowlevel.current_trio_token())
                ready.set()
                await trio.sleep_forever()

    with ThreadPoolExecutor(1) as executor:
        ended = executor.submit(trio.run, serve)
        ended.add_done_callback(lambda _: ready.set())
        ready.wait()
        if ended.done():
            ended.result()  # Raise the error that prevented startup.
        yield cluster
        tokens[0].run_sync_soon(scope.cancel)
        ended.result()


@pytest.fixture
def taken_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]
