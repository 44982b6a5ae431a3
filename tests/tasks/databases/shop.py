"""An application with one task, and a view of its table that does not pass through the proxy."""

import json
import threading

import anyio
from sqlalchemy import NullPool, create_engine, text

from dledger_py.admin import Admin, job_actions
from dledger_py.client.sync import connect
from dledger_py.tasks.table.tables import flush_tables
from dledger_py.worker import Postpone
from tests.polling import PATIENCE_S, block_until
from tests.tasks.databases.drivers import open_driver


class Shop:
    def __init__(self, kind, url, direct_url, proxy):
        self.kind, self.url, self.proxy = kind, url, proxy
        self.rocketmq = self.start_worker = None
        self.calls, self.may_finish = [], threading.Event()
        self.function = self._default_function
        self.driver = open_driver(kind, url, self.call)
        self.enqueue, self.transaction = self.driver.enqueue, self.driver.transaction
        self.topic = self.driver.topic
        self.direct = create_engine(direct_url)
        self.unpooled = create_engine(direct_url, poolclass=NullPool)

    def call(self, value):
        self.calls.append(value)
        return self.function(value)

    def _default_function(self, value):
        is_first = self.calls.count(value) == 1
        if value == "waits":
            assert self.may_finish.wait(PATIENCE_S)
        if value == "fails" or (value == "fails once" and is_first):
            raise KeyError("price")
        if value == "postpones" and is_first:
            raise Postpone("the rate limit is reached", after=0.1)
        return "done"

    def close(self):
        self.may_finish.set()
        self.driver.close()
        self.direct.dispose()

    # --- the database ----------------------------------------------------------------------------

    def sql(self, statement, **parameters):
        """Run a statement in which `TASKS` stands for the table, and return its rows."""
        with self.direct.begin() as connection:
            statement = statement.replace("TASKS", self.driver.table_name)
            result = connection.execute(text(statement), parameters)
            return result.all() if result.returns_rows else None

    def row(self, job_id):
        return next(iter(self.sql("SELECT * FROM TASKS WHERE id = :id", id=job_id)), None)

    def status(self, job_id):
        return self.row(job_id).status

    def attempts(self, job_id):
        workers = self.row(job_id).worker_ids
        return len(json.loads(workers) if isinstance(workers, str) else workers)

    def errors(self, job_id):
        errors = json.loads(self.row(job_id).errors)
        return [error["exception_class_path"].rpartition(".")[2] for error in errors]

    def wait_status(self, status, *job_ids, **options):
        for job_id in job_ids:
            block_until(
                lambda job_id=job_id: self.sql(
                    "SELECT 1 FROM TASKS WHERE id = :id AND status = :status",
                    id=job_id,
                    status=status,
                ),
                f"job {job_id} to be {status}",
                interval_s=0.02,
                **options,
            )

    # --- the brokers and the workers -------------------------------------------------------------

    def worker(self, **options):
        return self.start_worker(self.driver.worker(**options))

    def run_all(self, **options):
        flush_tables()
        with self.worker(**options) as worker:
            worker.wait_idle()
        return self.calls

    def sweep(self, after_s=0):
        """Let time pass for the brokers and the rows, and sweep as another worker would."""
        flush_tables()
        if after_s:
            self.rocketmq.clock.advance(seconds=after_s, patience_s=0)
            self.sql("UPDATE TASKS SET check_at = check_at - :seconds", seconds=after_s)
        self.driver.sweeper().sweep()
        flush_tables()

    def purge(self):
        flush_tables()
        anyio.run(job_actions.purge, Admin(self.rocketmq.address), self.topic, self.topic)

    def resend_dead_letters(self):
        anyio.run(Admin(self.rocketmq.address).resend_all_dead_letters, self.topic)

    def copy_messages(self):
        with connect(self.rocketmq.address) as client:
            for message in self.rocketmq.messages(self.topic):
                client.send(self.topic, message.body)
