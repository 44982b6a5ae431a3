"""Tests the commands that run, cancel, purge, discard and resend jobs, on real brokers."""

import json
import re

import pytest
import trio

from dledger_py.client.sync import connect
from dledger_py.embedded import Options, ThreadedCluster
from tests.admin.task_bodies import celery, django
from tests.broker.peers.cluster import open_cluster
from tests.cli.output import counts
from tests.polling import block_until, wait_until


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with connect(cluster.address, timeout_s=30) as client:
        yield client


def ids(run, group, state):
    return [
        job["id"] for job in json.loads(run(f"admin jobs -g {group} {state} --json").out)["jobs"]
    ]


def test_previews_say_who_is_affected_and_a_purge_needs_consent(run, client):
    run("admin updateTopic -t Mails -r 1 -w 1")
    client.send("Mails", b"x")
    with client.pop_consumer("mail", "Mails", from_="first") as consumer:
        next(consumer).nack(retry_after=3600)
    for _ in range(2):
        client.send("Mails", b"x", delay=3600)
    job, purge = ids(run, "mail", "scheduled")[0], "admin purgeQueue -g mail -t Mails --scheduled"

    assert "for every reader of topic Mails" in run(f"admin cancelJob -i {job} --dry-run").out
    assert "scheduled messages (2) for every consumer group" in run(f"{purge} --dry-run").out
    assert "--force" in run(purge, 1).err
    assert {"retrying": 1, "scheduled": 2} == counts(run, "mail")
    run(f"admin runJob -i {job}")
    assert "is not waiting" in run(f"admin cancelJob -i {job}", 1).err
    assert "1 ready, 0 in flight, 1 retrying" in run(f"{purge} --force").out
    assert {} == counts(run, "mail")


def test_dead_letters_are_resent_once_and_discarded_with_consent(run, client):
    for _ in range(3):
        client.send("Bills", b"x")
    with client.pop_consumer("billing", "Bills", from_="first") as consumer:
        for _ in range(3):
            next(consumer).reject("broken")
    job, resend = ids(run, "billing", "dead")[0], "admin resendDeadLetters -g billing --all"

    assert "use resendDeadLetters" in run(f"admin runJob -i {job}", 2).err
    run(f"admin discardDeadLetters -g billing -i {job}")
    assert "2 would be sent" in run(f"{resend} --dry-run").out
    assert "2 sent" in run(resend).out
    assert "2 skipped because they were resent before" in run(resend).err
    assert {"ready": 2} == counts(run, "billing")
    assert "2 sent" in run(f"{resend} --again").out
    listed = json.loads(run("admin deadLetters -g billing --json").out)
    assert [True, True] == [letter["resent"] for letter in listed]
    assert "--force" in run("admin discardDeadLetters -g billing --all", 1).err
    run("admin discardDeadLetters -g billing --all --force")
    assert "has no dead letters" in run("admin deadLetters -g billing").out


def test_dead_letters_are_listed_resent_and_discarded_by_task(run, client):
    client.create_topic("Tasks", queues=1)
    for number in range(2):
        client.send("Tasks", django("shop.remind", number), tag="shop.remind", compression="zlib")
        client.send("Tasks", celery("shop.größe", f"({number},)"), tag="shop.gr%C3%B6%C3%9Fe")
    client.send("Tasks", django("shop.other")[:-9], tag="shop.other")
    with client.pop_consumer("tasks", "Tasks", from_="first") as consumer:
        for _ in range(5):
            next(consumer).reject("broken")
    block_until(lambda: 5 == len(ids(run, "tasks", "dead")))
    resend, discard = (f"admin {verb}DeadLetters -g tasks --task" for verb in ("resend", "discard"))

    table = run("admin jobs -g tasks dead --task shop.größe").out
    assert ["größe(1)", "größe(0)"] == re.findall(r"\w+\(\d\)", table)
    assert "remind(1)" in run("admin deadLetters -g tasks").out
    assert "full name 'remind'" in run("admin jobs -g tasks dead --task remind").out
    for line in (f"{resend} ''", f"{resend} shop.remnid", f"{discard} shop.remnid"):
        assert "has no dead letter of task" in run(line, 1).err
    assert "either" in run(f"{discard} shop.remind --all", 2).err
    assert "--force" in run(f"{discard} shop.remind", 1).err
    assert "discarded 2 dead" in run(f"{discard} shop.remind --force").out
    assert "2 sent" in run(f"{resend} shop.größe").out
    assert "2 skipped" in run(f"{resend} shop.größe").err
    assert {"ready": 2, "dead": 1} == counts(run, "tasks")
    assert '{"id": ' in run("admin jobs -g tasks dead").out


@pytest.mark.usefixtures("_no_log_lines")
async def test_an_offset_that_two_broker_groups_have_must_be_replaced_by_an_id(dledger, tmp_path):
    async with open_cluster(tmp_path) as two:
        client = await two.client()
        await client.create_topic("Orders", queues=1)
        for key in "ab":
            await client.send("Orders", key, group=key)
        async with client.pop_consumer("shop", "Orders", from_="first") as consumer:
            for _ in range(2):
                (await anext(consumer)).reject("broken")
        await wait_until(lambda: 2 == len(two.route("%DLQ%shop").queue_datas))

        async def resend(options, exit_code=0):
            command = f"admin resendDeadLetters -n {two.address} -g shop {options}"
            result = await trio.to_thread.run_sync(dledger, *command.split())
            assert exit_code == result.code, result.err
            return result

        assert "choose with --id from broker-" in (await resend("--offset 0", 2)).err
        assert "no dead letter broker-b:d0.1" in (await resend("-i broker-b:d0.1", 2)).err
        assert "1 sent" in (await resend("-i broker-b:d0.0")).out
        assert "1 skipped" in (await resend("--all")).err
