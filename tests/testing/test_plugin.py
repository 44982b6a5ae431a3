"""Tests the pytest plugin in a separate project, using the example tests from the manual."""

import subprocess
import sys

from bench.fixtures import example_tests_from_docs

MISTAKES = """
import sys
import pytest

def test_no_broker_is_imported_before_a_fixture_is_used():
    assert "dledger_py.broker" not in sys.modules
    import dledger_py.client.transport.pool
    assert "@pytest_ar" not in vars(dledger_py.client.transport.pool)  # not rewritten

@pytest.mark.trio
async def test_forgets_await(rocketmq):
    rocketmq.assert_delivered("Orders")

def test_fails_by_itself(rocketmq):
    rocketmq.abandon_transaction("Orders", b"x", producer_group="shop")
    assert rocketmq.messages("Orders")
"""


def test_the_example_tests_pass_in_each_style_and_mistakes_are_explained(tmp_path):
    plain, with_async, work_queues = example_tests_from_docs()
    (tmp_path / "pytest.ini").write_text("[pytest]\nrocketmq_timeout = 30\n")
    (tmp_path / "test_0.py").write_text(MISTAKES)
    (tmp_path / "test_plain.py").write_text(f"{plain}\n{work_queues}")
    for style in ("trio", "asyncio"):
        marked = f"{with_async}\nimport pytest\npytestmark = pytest.mark.{style}\n"
        (tmp_path / f"test_{style}.py").write_text(marked)
    command = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest"]
    out = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300).stdout
    assert "1 failed, 19 passed" in out, out
    assert ", 1 error in" in out
    assert "assert_delivered() was not awaited" in out
    assert "half message for Orders of group shop" in out
    assert "Captured stdout" not in out
