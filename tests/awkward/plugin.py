"""The pytest option `--awkward`, which runs the existing tests on an awkward cluster.

A test that passes without opening a cluster proves nothing about the situations, so it is counted
separately. The marker `not_awkward` skips a test that cannot apply.
"""

from collections.abc import Generator, Iterator

import pytest

from tests.awkward.situations import SWITCH, Situation, parse_situations

SUITES = (
    *("tests/cli", "tests/client", "tests/console", "tests/integrations", "tests/migration"),
    *("tests/proxy", "tests/testing", "tests/worker"),
    *(f"tests/e2e/test_{name}.py" for name in ("dead_letter_resend", "delays", "examples")),
    *(f"tests/e2e/test_{name}.py" for name in ("offset_resets", "ordered", "pop", "retries")),
    "tests/e2e/test_transactions.py",
)
"""The tests that use a cluster as applications and operators do."""

_CLOSED_BEFORE = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--awkward",
        type=parse_situations,
        metavar="SITUATIONS",
        help=f"put every cluster in one or more of these situations: {','.join(Situation)}",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "not_awkward(*situations, reason): the test cannot apply in these situations"
    )
    SWITCH.situations = config.option.awkward or frozenset()
    if SWITCH.situations and config.args_source != pytest.Config.ArgsSource.ARGS:
        config.args[:] = SUITES


@pytest.fixture(scope="session", autouse=True)
def _awkward_clusters() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if SWITCH.situations:
            from tests.awkward import embedded, processes, queue_choice

            embedded.install(patch)
            processes.install(patch)
            queue_choice.install(patch)
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_CLOSED_BEFORE] = SWITCH.closed_count
    for marker in item.iter_markers("not_awkward"):
        reason = marker.kwargs["reason"]
        if SWITCH.situations.intersection(map(Situation, marker.args)):
            pytest.skip(f"not on an awkward cluster: {reason}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if SWITCH.situations and report.when == "call":
        report.had_no_cluster = SWITCH.opened_count == item.stash[_CLOSED_BEFORE]
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    if report.passed and getattr(report, "had_no_cluster", False):
        return "had no cluster", "-", "NO CLUSTER"
    return None
