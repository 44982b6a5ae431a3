"""Tests of the commands that list jobs, on real brokers."""

import json
from datetime import timedelta

import pytest

from dledger_py.client.sync import connect
from dledger_py.embedded import Options, ThreadedCluster
from tests.polling import block_until


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with connect(cluster.address, timeout_s=30) as client:
        yield client


def listed(run, arguments):
    """Return the jobs of all pages."""
    jobs, cursor = [], ""
    while cursor is not None:
        page = json.loads(run(f"admin jobs {arguments} --json --cursor '{cursor}'").out)
        jobs, cursor = jobs + page["jobs"], page["cursor"]
    return jobs


def test_pages_of_scheduled_jobs_are_in_time_order(run, client):
    hours = [30, 2, 50, 14, 1, 40, 3]
    client.create_topic("Reminders", queues=1)
    with client.pop_consumer("mail", "Reminders"):
        for hour in hours:
            client.send("Reminders", str(hour), delay=timedelta(hours=hour))

        block_until(lambda: len(listed(run, "-g mail scheduled")) == len(hours))
    jobs = listed(run, "-g mail scheduled --limit 2")

    assert sorted(hours) == [int(job["preview"]) for job in jobs]
    assert "--cursor" in run("admin jobs -g mail scheduled --limit 2").err
    assert "Topic:           Reminders" in run(f"admin showJob -g mail {jobs[0]['id']}").out
    run("admin updateTopic -t Other")
    assert "no scheduled jobs in topic Other" in run("admin jobs -g mail scheduled -t Other").out
    assert "invalid cursor" in run("admin jobs -g mail dead --cursor x", code=2).err
    assert "invalid job id" in run("admin showJob -g mail x", code=2).err
    assert "does not exist" in run("admin jobs -g mall dead", code=1).err


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
def test_a_retry_has_its_error_and_a_dead_letter_its_traceback(run, cluster, client, kind):
    client.send(kind, "\x1b[2Jbody", tag="shop.charge", keys=kind)
    with getattr(client, kind)(kind, kind, from_="first") as consumer:
        with next(consumer).ack_on_success(retry_after=3600):
            raise KeyError("city")
        block_until(lambda: listed(run, f"-g {kind} retrying"))
        (retry,) = listed(run, f"-g {kind} retrying")
        table = run(f"admin jobs -g {kind} retrying").out
        assert ("shop.charge" in table, "'city'" in table, "\x1b" in table) == (True, True, False)
        assert "KeyError: 'city'" in run(f"admin locateMessage {kind}").out

        cluster.clock.advance(timedelta(hours=1))
        message = next(consumer)
        try:
            int("a\x1b")
        except ValueError as error:
            message.reject(error)
        block_until(lambda: listed(run, f"-g {kind} dead"))
        (dead,) = listed(run, f"-g {kind} dead")
        shown = run(f"admin showJob -g {kind} {dead['id']}").out

        run(f"admin resendDeadLetters -g {kind} --all")
        copy = next(consumer)

    assert (2, kind, True) == (dead["failedAttempts"], dead["topic"], "int()" in dead["lastError"])
    assert ("test_job_commands.py" in shown, "\x1b" in shown) == (True, False)
    assert not [name for name in copy.properties if "DEAD_LETTER" in name or "ERROR" in name]
    assert "was not found" in run(f"admin showJob -g {kind} {retry['id']}", code=1).err
