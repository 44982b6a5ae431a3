"""The pytest plugin, with its options, marker and fixtures.

It does not import the broker until a fixture is used.
"""

from __future__ import annotations

import inspect
import sys
from argparse import ArgumentTypeError
from collections.abc import Generator, Iterator, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Final

import pytest

from dledger_py.library_checks import SUPPORTED, require_supported

if TYPE_CHECKING:
    from dledger_py.testing.handles import AsyncRocketMQ, RocketMQ
    from dledger_py.testing.workers import WorkerFixture
    from dledger_py.values.cluster_urls import ClusterUrl

_RUNNING: Final = pytest.StashKey[list["RocketMQ"]]()
_IS_ASYNC: Final = pytest.StashKey[bool]()


class _NoRewriteFinder:
    """An import finder that stops pytest from rewriting this package's assertions.

    pytest rewrites every module in a plugin's distribution, which would take seconds in each new
    environment.
    """

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.startswith("dledger_py.") else None


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    finder = _NoRewriteFinder()
    sys.meta_path.insert(0, finder)
    early_config.add_cleanup(partial(sys.meta_path.remove, finder))


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("rocketmq", "the rocketmq fixtures of dledger-py")
    group.addoption(
        "--rocketmq",
        metavar="URL",
        type=_parse_cluster,
        help="run tests against the external cluster at this URL or name server address",
    )
    group.addoption(
        "--rocketmq-grpc", metavar="HOST:PORT", help="the external cluster's gRPC endpoint"
    )
    # pytest loads this plugin for every project in the environment, so only the fixtures may fail.
    if SUPPORTED["pytest"].includes(pytest.__version__):
        parser.addini(
            "rocketmq_timeout", "assertion timeout in seconds", type="float", default=10.0
        )


def _parse_cluster(text: str) -> str | ClusterUrl:
    """Convert a URL to an object that hides its secret in test reports."""
    from dledger_py.values.cluster_urls import ClusterUrl, is_url

    try:
        return ClusterUrl.parse(text) if is_url(text) else text
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from None  # Other errors would quote the text.


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "rocketmq(**settings): broker settings for the rocketmq fixtures of this test"
    )


def pytest_itemcollected(item: pytest.Item) -> None:
    """Record whether the test is async. This must happen before async plugins wrap the test."""
    function = getattr(item, "obj", None)
    function = getattr(getattr(function, "hypothesis", None), "inner_test", function)
    item.stash[_IS_ASYNC] = inspect.iscoroutinefunction(function)


@pytest.fixture
def rocketmq(request: pytest.FixtureRequest) -> Iterator[RocketMQ | AsyncRocketMQ]:
    """Provide an empty broker, with `.address`, `.grpc_address`, `.clock` and assertions."""
    yield from _provide(request, nodes=1)


@pytest.fixture
def rocketmq_cluster(request: pytest.FixtureRequest) -> Iterator[RocketMQ | AsyncRocketMQ]:
    """Provide three brokers that support `kill_leader`, `pause`, `partition` and `heal`."""
    yield from _provide(request, nodes=3)


@pytest.fixture
def rocketmq_worker(request: pytest.FixtureRequest) -> WorkerFixture:
    """Run a worker against the test's broker: `with rocketmq_worker(app) as worker`."""
    from dledger_py.testing.workers import WorkerFixture

    name = "rocketmq_cluster" if "rocketmq_cluster" in request.fixturenames else "rocketmq"
    cluster = request.getfixturevalue(name)
    return WorkerFixture(cluster._thread, request.config.getini("rocketmq_timeout"))


def _provide(request: pytest.FixtureRequest, nodes: int) -> Iterator[RocketMQ | AsyncRocketMQ]:
    from dledger_py.embedded import Options
    from dledger_py.testing.backends import open_embedded, open_external
    from dledger_py.testing.handles import running

    require_supported("pytest", pytest.__version__)
    config, settings = request.config, _marker_settings(request.node)
    if not (address := config.getoption("rocketmq")):
        backend = open_embedded(Options(nodes=nodes, settings=settings))
    elif settings:
        pytest.skip("broker settings cannot be applied to the external cluster given by --rocketmq")
    else:
        backend = open_external(address, config.getoption("rocketmq_grpc"))
    timeout_s = config.getini("rocketmq_timeout")
    with running(backend, timeout_s) as handle, pytest.MonkeyPatch.context() as monkeypatch:
        _redirect_environment(monkeypatch, handle.address)
        handles = request.node.stash.setdefault(_RUNNING, [])
        handles.append(handle)
        yield handle.awaitable if request.node.stash.get(_IS_ASYNC, False) else handle
        handles.remove(handle)


def _redirect_environment(monkeypatch: pytest.MonkeyPatch, address: str | ClusterUrl) -> None:
    """Make code that follows the environment use the test's broker, and never a real cluster."""
    from dledger_py.readers.environment import (
        KEY_FILE_VARIABLE,
        NAME_SERVER_VARIABLES,
        URL_VARIABLE,
    )

    for name in (*NAME_SERVER_VARIABLES, KEY_FILE_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    if isinstance(address, str):  # Any variable that the test sets takes precedence over this one.
        monkeypatch.setenv(NAME_SERVER_VARIABLES[-1], address)
    else:
        monkeypatch.setenv(URL_VARIABLE, address.reveal())


def _marker_settings(item: pytest.Item) -> dict[str, object]:
    """Return the merged marker settings. A test's marker overrides class and module markers."""
    settings: dict[str, object] = {}
    for marker in item.iter_markers("rocketmq"):
        if marker.args:
            raise TypeError(
                "the rocketmq marker accepts only keyword arguments, such as retention_hours=1"
            )
        settings = {**marker.kwargs, **settings}
    return settings


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the broker's stored messages to the report of every failed test."""
    report = yield
    if report.when == "call" and report.failed:
        for handle in item.stash.get(_RUNNING, []):
            if text := handle.report():
                report.sections.append((f"Messages at {handle.address}", text))
    return report
