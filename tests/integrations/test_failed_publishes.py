"""Tests that a Celery task runs again if an outage keeps it from publishing its successor."""

import sys

import pytest
from celery import Celery

from tests.dev.running import running
from tests.integrations.test_celery import _closed_clients, address, lines, process_options  # noqa: F401
from tests.polling import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_only_a_temporary_failure_to_publish_requeues_the_task(address, tmp_path, pool):  # noqa: F811
    url = f"dledger://{address}/{pool}"
    words = f"-m celery --app celery_outage_tasks worker --pool {pool} --concurrency 1"
    words += f" --without-mingle --without-gossip --without-heartbeat --logfile {tmp_path / 'log'}"
    with (
        running(sys.executable, *words.split(), **process_options(url)),
        Celery(broker=url, backend="rpc://", set_as_current=False) as app,
    ):
        app.send_task("publish", (str(tmp_path / "forbidden"), "forbidden"), ignore_result=True)
        block_until((tmp_path / "forbidden").exists)
        # A task with a result also fails to publish its failure, and Celery takes another path.
        for ignore_result in (True, False):
            for how in ("delay", "retry", "chain"):
                path = tmp_path / f"{how}-{ignore_result}"
                link = app.signature("record", (str(path), "next"), immutable=True)
                chain = [link] if how == "chain" else None
                app.send_task("publish", (str(path), how), chain=chain, ignore_result=ignore_result)
                block_until(lambda path=path: "next" in lines(path), path.name)
                assert ["run", "run", "next"] == lines(path)
    assert ["run"] == lines(tmp_path / "forbidden")
