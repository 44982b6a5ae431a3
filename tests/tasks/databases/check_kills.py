"""`make suite NAME=tasks`: kills a real web process, a worker or all brokers at each step."""

import signal
from contextlib import asynccontextmanager

import pytest
import trio
from trio.to_thread import run_sync

from dledger_py.admin import message_states
from dledger_py.client import ClientError
from dledger_py.cluster.local import FreePorts, LocalCluster
from dledger_py.remoting.commands.message_states import COUNTED_STATES
from tests.polling import wait_until
from tests.tasks.databases.processes import Processes
from tests.tasks.databases.short_times import QUICK_TAKEOVER

WEB_STEPS = ("before commit", "before send", "after send")
SWEEP_STEPS = ("before send", "after send")
CALL_STEPS = ("before start", "after start", "before success", "after success")

pytestmark = pytest.mark.parametrize("kind", ["django", "django-sqlite", "sqlalchemy", "asyncpg"])


class Site:
    def __init__(self, processes, cluster):
        self.processes, self.cluster, self.shop = processes, cluster, processes.shop

    async def kill_paused(self, process):
        await run_sync(self.processes.wait_paused)
        process.kill()
        await run_sync(process.wait)

    @asynccontextmanager
    async def brokers_killed(self):
        await run_sync(self.processes.wait_paused)
        for node in self.cluster.members:
            await self.cluster.kill(node)
        yield
        async with trio.open_nursery() as starts:
            for node in self.cluster.members:
                starts.start_soon(self.cluster.start, node)

    async def prepare_worker_step(self, step):
        """Start a worker that pauses. It has to send the job itself if the step is a send."""
        if step in SWEEP_STEPS:
            await self.kill_paused(self.processes.web("before send"))
            self.processes.reset()
        else:
            assert 0 == await run_sync(self.processes.web().wait)
        return self.processes.worker(step)

    async def count_runs(self, *workers):
        """Let the workers finish all rows and messages, and prepare for the next step."""
        workers = workers or [self.processes.worker()]
        unfinished = "SELECT id FROM TASKS WHERE status <> 'SUCCESSFUL'"
        await wait_until(lambda: not self.shop.sql(unfinished), interval_s=0.1)
        await wait_until(self._has_no_messages, interval_s=0.1, retry_on=ClientError)
        for worker in workers:
            await run_sync(worker.expect, "is consuming")
            worker.process.terminate()
            assert 0 == await run_sync(worker.wait)
        count = len(self.processes.runs())
        self.processes.reset()
        return count

    async def _has_no_messages(self):
        counts = (await message_states.counts(self.cluster.admin(), self.shop.topic)).total
        return not any(counts.of(state) for state in COUNTED_STATES)


@pytest.fixture
async def site(shop_without_brokers, tmp_path):
    async with LocalCluster(tmp_path / "cluster", ports=FreePorts()).running() as cluster:
        await cluster.wait_leader()
        with Processes(shop_without_brokers, tmp_path, cluster.namesrv_address) as processes:
            yield Site(processes, cluster)


async def test_a_committed_job_runs_once_if_the_web_process_is_killed(site):
    runs = []
    for step in reversed(WEB_STEPS):
        await site.kill_paused(site.processes.web(step))
        runs.append(await site.count_runs())
    assert [1, 1, 0] == runs


async def test_a_killed_worker_repeats_only_a_job_whose_success_is_not_saved(site, sample):
    runs = {}
    for step in sample((*SWEEP_STEPS, *CALL_STEPS), 3):
        worker = await site.prepare_worker_step(step)
        await site.kill_paused(worker.process)
        assert -signal.SIGKILL == worker.wait()
        runs[step] = await site.count_runs()
    assert {step: 2 if step == "before success" else 1 for step in runs} == runs


async def test_a_request_succeeds_and_its_job_runs_once_if_all_brokers_are_killed(site, sample):
    for step in sample(WEB_STEPS, 1):
        web = site.processes.web(step)
        async with site.brokers_killed():
            site.processes.proceed()
            assert 0 == await run_sync(web.wait)
            worker = site.processes.worker()
            await run_sync(worker.expect, "is consuming")
        assert 1 == await site.count_runs(worker), step


async def test_a_job_runs_once_if_all_brokers_are_killed_at_a_worker_s_step(site, sample):
    for step in sample((*SWEEP_STEPS, *CALL_STEPS), 2):
        worker = await site.prepare_worker_step(step)
        async with site.brokers_killed():
            site.processes.proceed()
        assert 1 == await site.count_runs(worker), step


async def test_a_running_job_keeps_its_row_while_the_brokers_are_down(site):
    async def wait_renewed():
        until_s = site.shop.sql(query)[0][0] + 2 * QUICK_TAKEOVER["ALIVE_S"]
        await wait_until(lambda: site.shop.sql(query)[0][0] > until_s, interval_s=0.1)

    query = "SELECT check_at FROM TASKS"
    workers = [await site.prepare_worker_step("task"), site.processes.worker("task")]
    async with site.brokers_killed():
        await wait_renewed()
    await site.cluster.wait_leader()
    await wait_renewed()
    site.processes.proceed()
    assert 1 == await site.count_runs(*workers)
