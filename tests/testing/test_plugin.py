"""Tests the pytest plugin in a separate project, using the example tests from the manual."""

import subprocess
import sys

import pytest

from bench.fixtures import example_tests_from_docs
from dledger_py.client.sync import connect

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

ASYNCIO_MARK = "@pytest.mark.asyncio\n"

ASYNCIO_FIXTURES = """
@pytest_asyncio.fixture
async def everything(rocketmq, rocketmq_worker, mq):
    await rocketmq.create_topic("Reminders")
    await rocketmq.create_topic("Sessions", type="LITE")
    await rocketmq.create_group("gateway", lite_parent="Sessions")
    async with (
        rocketmq_worker(app) as worker,
        mq.consumer("pull", "Orders", from_="first") as pulled,
        mq.pop_consumer("pop", "Orders") as popped,
        mq.lite_consumer("gateway", "Sessions", names=["ada"]),
    ):
        yield worker, pulled, popped

@pytest.mark.asyncio
async def test_consumers_and_a_worker_in_a_fixture(rocketmq, mq, everything):
    worker, *consumers = everything
    await mq.send("Orders", json=Order("o-1", 1))
    for messages in consumers:
        (await anext(messages)).ack()
    await worker.wait_idle()
    await rocketmq.clock.advance(hours=2)
    await rocketmq.assert_delivered("Reminders", "o-1")

@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared():
    from dledger_py.embedded import Options, ThreadedCluster
    async with ThreadedCluster(Options()) as broker:
        async with connect(broker.address) as mq:
            await mq.send("Orders", json=Order("o-0", 1))
            async with app.running(broker.address), mq.pop_consumer("pop", "Orders") as orders:
                (await anext(orders)).ack()
                yield mq, orders

@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("order", [Order("o-1", 1), Order("o-2", 2)])
async def test_a_module_scoped_fixture(shared, order):
    mq, orders = shared
    await mq.send("Orders", json=order)
    async with (message := await anext(orders)).ack_on_success():
        assert order == message.json(Order)
"""


def test_the_example_tests_pass_in_each_style_and_mistakes_are_explained(tmp_path):
    plain, with_async, ordering, worker, own_fixture = example_tests_from_docs()
    (tmp_path / "pytest.ini").write_text("[pytest]\nrocketmq_timeout = 30\n")
    (tmp_path / "test_0.py").write_text(MISTAKES)
    (tmp_path / "test_plain.py").write_text(f"{plain}\n{ordering}")
    for style in ("trio", "asyncio"):
        marked = f"{with_async}\nimport pytest\npytestmark = pytest.mark.{style}\n"
        (tmp_path / f"test_{style}.py").write_text(marked)
    strict_fixture = own_fixture.replace("pytest.fixture", "pytest_asyncio.fixture")
    (tmp_path / "test_fixtures.py").write_text(
        "import pytest_asyncio\n"
        + f"{strict_fixture}\n{worker}\n".replace("async def test", f"{ASYNCIO_MARK}async def test")
        + ASYNCIO_FIXTURES
    )
    command = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest"]
    out = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300).stdout
    assert "1 failed, 25 passed" in out, out
    assert ", 1 error in" in out
    assert "assert_delivered() was not awaited" in out
    assert "half message for Orders of group shop" in out
    assert "Captured stdout" not in out


@pytest.fixture
def production(monkeypatch):
    monkeypatch.setenv("DLEDGER_URL", "dledgers://shop:secret@127.0.0.1:1")


def test_code_that_follows_the_environment_reaches_the_test_broker(production, rocketmq):
    with connect(startup_wait_s=0) as mq:
        mq.send("Orders", b"paid")
    assert [b"paid"] == [message.body for message in rocketmq.messages("Orders")]
