"""`make suite NAME=integrations`: runs the document pipeline as real processes."""

import subprocess
import sys
import time
from base64 import b64encode
from contextlib import contextmanager
from http.client import HTTPException
from itertools import count

import psycopg
import pytest
import trio
from attrs import Factory, define
from trio.to_thread import run_sync

from dledger_py.admin import message_states
from dledger_py.client import ClientError
from dledger_py.cluster.local import FreePorts, LocalCluster
from dledger_py.remoting.commands.message_states import COUNTED_STATES
from tests.docs.pages import ROOT
from tests.integrations.services import ALL_JOBS_FINISHED, Service, kill, open_database
from tests.polling import block_until, wait_until

FOLDER = ROOT / "examples" / "integrations"
TENANTS = ("acme", "globex", "initech")
UPLOAD_INTERVAL_S = 0.2
BACKLOG_MAX = 20
"""Between the faults, this many unfinished documents pause the load, as on a busy machine."""
RECOVERY_S = 180
"""A killed worker's jobs return after 30 s, and a job's third retry follows after a minute."""

RECORD_WRITES = """
CREATE TABLE merges (document_id uuid);
CREATE FUNCTION record_merge() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO merges VALUES (NEW.id); RETURN NULL; END';
CREATE TRIGGER record_merge AFTER UPDATE OF text ON documents
    FOR EACH ROW EXECUTE FUNCTION record_merge();
"""
HOLD_COMMITS = """
CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER hold AFTER UPDATE OF text ON pages INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION hold();
SELECT pg_advisory_lock(1);
"""
"""No transaction that has stored a page's text can commit while this connection is open."""


@pytest.fixture
def database():
    with open_database() as database:
        yield database


@contextmanager
def open_pipeline(logs, database, address):
    names = {"api": "document_pipeline.api:api", "app": "document_pipeline.tasks:app"}
    with Service(FOLDER, logs, database, address, **names) as pipeline:
        pipeline.run("-m", "document_pipeline.create_tables")
        database.query(RECORD_WRITES)
        pipeline.start_api()
        yield pipeline


@pytest.fixture
def pipeline(tmp_path, database, rocketmq):
    with open_pipeline(tmp_path, database, rocketmq.address) as pipeline:
        yield pipeline


def post(pipeline, pages, tenant):
    body = {"pages": [b64encode(page).decode() for page in pages]}
    return pipeline.request("POST", "/documents", body, tenant=tenant)


def upload(pipeline, pages, tenant="acme"):
    """Upload a document, and return its path."""
    status, document = post(pipeline, pages, tenant)
    assert 202 == status
    return f"/documents/{document['id']}"


def wait_state(pipeline, path, state, tenant="acme"):
    def get():
        _, document = pipeline.request("GET", path, tenant=tenant)
        return document["state"] == state and document

    return block_until(get, f"{path} is {state}", interval_s=0.1)


def count_jobs(database):
    rows = database.query("SELECT task, status, count(*) FROM dledger_tasks GROUP BY 1, 2")
    return {(task, status): number for task, status, number in rows}


def test_the_example_passes_mypy(tmp_path):
    options = ["--strict", "--config-file=", "--follow-imports=silent", f"--cache-dir={tmp_path}"]
    command = [sys.executable, "-m", "mypy", *options, FOLDER / "document_pipeline"]
    subprocess.run(command, cwd=ROOT, check=True)


def test_a_document_is_merged_or_fails_or_is_cancelled(pipeline, database, rocketmq):
    good, bad = upload(pipeline, [b"one", b"", b"three"]), upload(pipeline, [b"one", b"\xff"])
    cancelled = upload(pipeline, [b"one", b"two"])
    assert 422 == post(pipeline, [], "acme")[0]
    assert 404 == pipeline.request("GET", good, tenant="globex")[0]
    assert 404 == pipeline.request("POST", f"{good}/cancel", tenant="globex")[0]
    assert 200 == pipeline.request("POST", f"{cancelled}/cancel", tenant="acme")[0]

    pipeline.start_workers(1)

    assert "one\n\nthree" == wait_state(pipeline, good, "done")["text"]
    assert (
        "page 2: the image is not a text in UTF-8" == wait_state(pipeline, bad, "failed")["error"]
    )
    assert "done" == pipeline.request("POST", f"{good}/cancel", tenant="acme")[1]["state"]
    database.wait_until(ALL_JOBS_FINISHED)
    assert 0 == wait_state(pipeline, cancelled, "cancelled")["pages_read"]
    assert 2 == count_jobs(database)["ocr", "CANCELLED"]
    assert 1 == len(rocketmq.dead_letters())


def test_the_rate_limit_holds_across_processes_and_for_each_tenant(pipeline, database):
    pipeline.variables |= {"PAGES_PER_WINDOW": "5", "WINDOW_S": "3600"}
    pipeline.start_workers(1)
    wait_state(pipeline, upload(pipeline, 2 * [b"page"]), "done")
    pipeline.stop_workers()
    pipeline.start_workers(2)

    limited = upload(pipeline, 50 * [b"page"])
    wait_state(pipeline, upload(pipeline, 5 * [b"page"], "globex"), "done", "globex")

    untried = "SELECT FROM dledger_tasks WHERE started_at IS NULL OR status = 'RUNNING'"
    database.wait_until(f"NOT EXISTS ({untried})")
    assert 3 == wait_state(pipeline, limited, "reading")["pages_read"]


def test_the_rate_limit_spends_no_attempts(pipeline, database, rocketmq):
    """The last pages wait for more windows than they have attempts."""
    pipeline.variables |= {"PAGES_PER_WINDOW": "2", "WINDOW_S": "1"}
    pipeline.start_workers(2)
    started_s = time.monotonic()

    wait_state(pipeline, upload(pipeline, 16 * [b"page"]), "done")

    assert time.monotonic() - started_s >= 7
    assert [] == rocketmq.dead_letters()
    assert [(1,)] == database.query("SELECT max(json_array_length(worker_ids)) FROM dledger_tasks")


def test_the_merge_runs_once_if_the_last_pages_finish_simultaneously(pipeline, database):
    pipeline.start_workers(2)
    with database.connect() as holder:
        holder.execute(HOLD_COMMITS)
        path = upload(pipeline, [b"1", b"2", b"3", b"4"])
        # All four pages have been read, and wait for their commit or for the document's lock.
        database.wait_until(
            "4 = count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' "
            "AND (wait_event = 'advisory' OR query LIKE '%FROM documents%')"
        )

    database.wait_until(ALL_JOBS_FINISHED)
    assert {("ocr", "SUCCESSFUL"): 4, ("merge", "SUCCESSFUL"): 1} == count_jobs(database)
    assert "1\n2\n3\n4" == wait_state(pipeline, path, "done")["text"]
    assert [(1,)] == database.query("SELECT count(*) FROM merges")


# --- faults --------------------------------------------------------------------------------------


@define
class Load:
    """Uploads documents of one to five pages at a steady rate, and never repeats an upload."""

    pipeline: Service
    acknowledged: dict[str, str] = Factory(dict)
    """The expected text for each document's id."""
    unacknowledged: list[str] = Factory(list)
    is_forced: bool = False
    """Whether the uploads continue whatever the backlog, and without a query for it."""

    async def run(self):
        for number in count():
            next_s = trio.current_time() + UPLOAD_INTERVAL_S
            if self.is_forced or await run_sync(self._has_room):
                await run_sync(self._upload, number)
            await trio.sleep_until(next_s)

    def _has_room(self):
        backlog = "SELECT count(*) FROM documents WHERE state <> 'DONE'"
        try:
            return self.pipeline.database.query(backlog)[0][0] < BACKLOG_MAX
        except psycopg.OperationalError:  # The database was killed during the query.
            return True

    def _upload(self, number):
        pages = [f"page {page} of upload {number}" for page in range(1 + number % 5)]
        try:
            status, document = post(self.pipeline, map(str.encode, pages), TENANTS[number % 3])
        except OSError, HTTPException:
            status = None
        if status == 202:
            self.acknowledged[document["id"]] = "\n".join(pages)
        else:
            self.unacknowledged.append("\n".join(pages))

    async def wait_acknowledged(self, more):
        target = len(self.acknowledged) + more
        await wait_until(lambda: len(self.acknowledged) >= target, "uploads", interval_s=0.02)

    async def wait_failed(self, more):
        target = len(self.unacknowledged) + more
        await wait_until(lambda: len(self.unacknowledged) >= target, "failures", interval_s=0.02)

    async def wait_working(self):
        """Wait until a new upload has been merged, and another job is running."""
        await self.wait_acknowledged(5)
        self.is_forced = False
        newest, query = next(reversed(self.acknowledged)), self.pipeline.database.query
        is_merged = "SELECT EXISTS (SELECT FROM merges WHERE document_id >= %s)"  # Ids ascend.
        is_running = "SELECT EXISTS (SELECT FROM dledger_tasks WHERE status = 'RUNNING')"
        for arguments in ((is_merged, newest), (is_running,)):

            async def is_true(arguments=arguments):
                return (await run_sync(query, *arguments))[0][0]

            await wait_until(is_true, arguments[0], interval_s=0.1)


async def kill_the_api(pipeline, cluster, load):
    """One upload has inserted its jobs, and is still waiting to insert its pages."""
    with pipeline.database.connect() as holder, holder.transaction():
        await run_sync(holder.execute, "LOCK pages IN SHARE MODE")
        is_waiting = "EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'INSERT INTO pages%')"
        await run_sync(pipeline.database.wait_until, is_waiting)
        kill(pipeline.api)
    await run_sync(pipeline.start_api)


async def kill_the_workers(pipeline, cluster, load):
    pipeline.kill_workers()
    await run_sync(pipeline.start_workers, 2)


async def kill_the_database(pipeline, cluster, load):
    await run_sync(pipeline.database.kill)
    await load.wait_failed(10)
    await run_sync(pipeline.database.start)


async def kill_the_leader(pipeline, cluster, load):
    leader = await cluster.kill_leader()
    await load.wait_working()
    await cluster.start(leader)


async def kill_all_brokers_and_then_the_api(pipeline, cluster, load):
    """The API dies with committed jobs that it could not send, so the workers must send them."""
    failures = len(load.unacknowledged)
    for node in cluster.members:
        await cluster.kill(node)
    await load.wait_acknowledged(25)
    assert failures == len(load.unacknowledged)
    kill(pipeline.api)
    async with trio.open_nursery() as starts:
        starts.start_soon(run_sync, pipeline.start_api)
        for node in cluster.members:
            starts.start_soon(cluster.start, node)


FAULTS = (
    kill_the_workers,
    kill_the_api,
    kill_the_database,
    kill_the_leader,
    kill_all_brokers_and_then_the_api,
)


async def count_messages(cluster):
    """Return the number of messages in each state that is not final, and of dead letters."""
    found = {}
    for group in ("documents-ocr", "documents-merge"):
        counts = (await message_states.counts(cluster.admin(), group)).total
        found |= {(group, state): counts.of(state) for state in COUNTED_STATES if counts.of(state)}
    return found


async def test_every_upload_is_merged_once_although_each_part_is_killed(tmp_path, database):
    async with LocalCluster(tmp_path / "cluster", ports=FreePorts()).running() as cluster:
        await cluster.wait_leader()
        with open_pipeline(tmp_path, database, cluster.namesrv_address) as pipeline:
            await run_sync(pipeline.start_workers, 2)
            load = Load(pipeline)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(load.run)
                await load.wait_working()
                for fault in FAULTS:
                    load.is_forced = True
                    await fault(pipeline, cluster, load)
                    restarted_s = trio.current_time()
                    await load.wait_working()
                    print(
                        f"{fault.__name__}: working after {trio.current_time() - restarted_s:.1f} s"
                    )
                nursery.cancel_scope.cancel()
            await run_sync(lambda: database.wait_until(ALL_JOBS_FINISHED, timeout_s=RECOVERY_S))
            print(f"all jobs finished {trio.current_time() - restarted_s:.1f} s after the faults")
            check_documents(database, load)

            async def has_no_messages():
                return not await count_messages(cluster)

            await wait_until(has_no_messages, interval_s=0.5, retry_on=ClientError)
            assert [None, None] == [worker.poll() for worker in pipeline.workers]


def check_documents(database, load):
    texts = dict(database.query("SELECT id::text, text FROM documents"))
    assert load.acknowledged == {key: texts.get(key) for key in load.acknowledged}
    others = [text for key, text in texts.items() if key not in load.acknowledged]
    assert set(others) <= set(load.unacknowledged)  # They committed, but the response was lost.
    assert [("DONE",)] == database.query("SELECT DISTINCT state::text FROM documents")
    assert sorted(texts) == sorted(
        key for (key,) in database.query("SELECT document_id::text FROM merges")
    )
    pages = sum(len(text.splitlines()) for text in texts.values())
    jobs = {("ocr", "SUCCESSFUL"): pages, ("merge", "SUCCESSFUL"): len(texts)}
    assert jobs == count_jobs(database)
    [(repeated,)] = database.query(
        "SELECT count(*) FROM dledger_tasks WHERE json_array_length(worker_ids) > 1"
    )
    print(
        f"{len(load.acknowledged)} uploads acknowledged, {len(load.unacknowledged)} not, of which "
        f"{len(others)} committed; {pages} pages; {repeated} jobs had several attempts"
    )
