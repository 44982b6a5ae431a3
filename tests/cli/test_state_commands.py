"""Tests that commands show the states of messages, on real brokers."""

import json
from datetime import timedelta

import pytest

from dledger_py.admin import message_states
from dledger_py.client.sync import connect
from dledger_py.embedded import Options, ThreadedCluster
from tests.cli.output import counts
from tests.transactional import BLOCKING_TRANSACTIONAL

HOUR = timedelta(hours=1)


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with connect(cluster.address, timeout_s=30, **BLOCKING_TRANSACTIONAL) as client:
        yield client


def located(run, id_or_key):
    (message,) = json.loads(run(f"admin locateMessage {id_or_key} --json").out)
    return {row["group"]: (row["state"], row["failedAttempts"]) for row in message["groups"]}


def test_retries_are_counted_while_they_wait_and_when_they_are_due(run, cluster, client):
    run("admin updateTopic -t Orders -r 1 -w 1")
    for number in range(20):
        client.send("Orders", b"x", keys=f"order-{number}")
    with client.pop_consumer("billing", "Orders", from_="first") as consumer:
        for _ in range(20):
            next(consumer).nack(retry_after=3600)
    assert {"retrying": 20} == counts(run, "billing")
    assert {"billing": ("retrying", 1)} == located(run, "order-7")

    cluster.clock.advance(HOUR)

    assert {"ready": 20} == counts(run, "billing")
    assert {"billing": ("ready", 1)} == located(run, "order-7")
    table = run("admin consumerProgress -g billing").out
    assert "Orders 20 0 0 0 0 0" in " ".join(table.split())


def test_a_dead_letter_has_its_error_and_is_ready_again_when_it_is_resent(run, client):
    receipt = client.send("Parcels", b"x")
    with client.pop_consumer("shipping", "Parcels", from_="first") as consumer:
        next(consumer).reject("no \x1b[31mcity")
    table = run(f"admin locateMessage {receipt.message_id}").out
    assert ("Dead" in table, "city" in table, "\x1b" in table) == (True, True, False)

    run("admin resendDeadLetters -g shipping --all")

    assert {"ready": 1} == counts(run, "shipping")
    assert {"shipping": ("ready", 0)} == located(run, receipt.message_id)


def test_a_topic_with_only_delayed_messages_does_not_look_empty(run, client):
    run("admin updateTopic -t Reminders")
    with client.pop_consumer("mail", "Reminders"):
        client.send("Reminders", b"x", keys="later", delay=100 * HOUR)

        assert "scheduled for this topic: 1" in run("admin topicStatus -t Reminders").err
        assert {"scheduled": 1} == counts(run, "mail")
        assert {"mail": ("scheduled", 0)} == located(run, "later")
        with client.transaction("Reminders", b"x", keys="open"):
            assert {"mail": ("uncommitted", 0)} == located(run, "open")


def test_a_dry_run_counts_what_a_pop_group_has_finished_and_mentions_retries(run, cluster, client):
    run("admin updateTopic -t Jobs -r 1 -w 1")
    offsets = [client.send("Jobs", b"x").queue_offset for _ in range(10)]
    with client.pop_consumer("jobs", "Jobs", from_="first") as consumer:
        next(consumer).nack(retry_after=3600)
        for _ in range(9):
            next(consumer).ack()
    reset = "admin resetOffsetByTime -g jobs -t Jobs --dry-run"

    assert "repeated: 10, skipped: 0" in run(f"{reset} -s 0").err
    assert "repeated: 6, skipped: 1" in run(f"{reset} -q 0 -o {offsets[4]}").err
    assert "repeated: 0, skipped: 1" in run(f"{reset} -s -1").err

    cluster.clock.advance(HOUR)
    advice = run("admin resetOffsetByTime -g jobs -t Jobs -q 0 -s -1").err.partition("them, run ")[
        2
    ]
    assert {"ready": 1} == counts(run, "jobs")
    run(f"admin {advice} --force")
    assert {} == counts(run, "jobs")


def test_a_reset_warns_that_skipping_push_retries_affects_other_topics(run, cluster, client):
    run("admin updateTopic -t Clicks -r 1 -w 1")
    client.send("Payments", b"x")
    with client.consumer("audit", ["Clicks", "Payments"], from_="first") as consumer:
        next(consumer).nack()
    cluster.clock.advance(HOUR)

    advice = run("admin skipAccumulatedMessage -g audit -t Clicks").err

    assert "1 are due in all topics of the group; to skip all of them, run" in advice


def test_a_message_without_attempts_has_no_next_delivery(run, client):
    client.send("Once", b"x", keys="once")
    with client.pop_consumer("once", "Once", from_="first") as consumer:
        next(consumer).nack(retry_after=3600)
    run("admin updateSubGroup -g once -r 0")

    (row,) = json.loads(run("admin locateMessage ' once ' --json").out)[0]["groups"]
    assert (None, True) == (row["nextDeliveryMs"], "becomes a dead letter" in row["note"])


def test_a_key_that_is_common_in_other_topics_is_found_in_its_topic(run, client, monkeypatch):
    monkeypatch.setattr(message_states, "COPIES_MAX", 2)
    for topic in ("Rare", "Common", "Common", "Common"):
        client.send(topic, b"x", keys="customer")

    (message,) = json.loads(run("admin locateMessage customer -t Rare --json").out)
    assert "Rare" == message["topic"]


def test_an_unknown_id_is_reported(run):
    assert "has the id or key 'nothing'" in run("admin locateMessage nothing", code=1).err


def test_the_progress_of_a_topic_lists_only_the_groups_that_read_it(run):
    run("admin updateTopic -t Visits")
    run("admin updateSubGroup -g visits")
    run("admin skipAccumulatedMessage -g visits -t Visits")
    run("admin updateSubGroup -g deleted")
    run("admin skipAccumulatedMessage -g deleted -t Visits")
    run("admin deleteSubGroup -g deleted")

    rows = run("admin consumerProgress -t Visits").out.splitlines()[1:]
    assert ["visits"] == [row.split()[0] for row in rows]


def test_the_summary_of_a_reset_names_the_part_of_the_topic_that_it_affects(run, client):
    run("admin updateTopic -t Chats -a +message.type=LITE")
    run("admin updateSubGroup -g chats --attributes +lite.bind.topic=Chats")
    run("admin updateSubGroup -g archive")
    client.send("Chats", b"x", lite_topic="ada")

    for options, scope in [
        ("-g chats -l ada --force", "lite topic ada"),
        ("-g archive -q 0 -b broker-a --dry-run", "queue 0 of broker group broker-a"),
    ]:
        summary = run(f"admin resetOffsetByTime -t Chats -s -1 {options}").err
        assert f"in Chats to the end, only in {scope}" in summary


def test_a_message_that_has_not_reached_its_topic_is_reported_without_any_group(run, client):
    client.send("Unread", b"x", keys="unread-now")
    client.send("Unread", b"x", keys="unread-later", delay=100 * HOUR)

    assert "not in its topic" not in run("admin locateMessage unread-now").out
    assert "it is scheduled" in run("admin locateMessage unread-later").out
    with client.transaction("Unread", b"x", keys="unread-open"):
        assert "its transaction is open" in run("admin locateMessage unread-open").out


def test_a_committed_message_that_has_expired_is_not_called_dropped(run, cluster, client):
    run("admin updateTopic -t Brief -r 1 -w 1 --retention 1h")
    with client.transaction("Brief", b"x", keys="brief"):
        pass
    with client.pop_consumer("brief", "Brief", from_="first") as consumer:
        next(consumer).ack()

    cluster.clock.advance(3 * HOUR)

    assert "has expired" in run("admin locateMessage brief").out


def test_a_message_is_found_in_its_dead_letter_topic(run, client):
    receipt = client.send("Refunds", b"x", keys="refund")
    with client.pop_consumer("refunds", "Refunds", from_="first") as consumer:
        next(consumer).reject("no account")
    client.send("Refunds", b"not dead", keys="refund")

    for query in ("refund", receipt.message_id):
        (message,) = json.loads(run(f"admin locateMessage {query} -t %DLQ%refunds --json").out)
        assert ("Refunds", "dead") == (message["topic"], message["groups"][0]["state"])
    run("admin locateMessage refund -t %DLQ%others", code=1)
    assert "topic 'Zzz' does not exist\n" in run("admin consumerProgress -t Zzz", code=1).err
    run("admin updateTopic -t Invoices")
    assert "" == run("admin consumerProgress -t Invoices").err


def test_a_topic_that_the_consumers_have_left_is_shown_until_it_is_released(run, client):
    run("admin updateTopic -t Old")
    run("admin updateTopic -t New")
    with client.pop_consumer("movers", "Old"):
        assert "still subscribe" in run("admin unsubscribeGroup -g movers -t Old", code=1).err
    for _ in range(3):
        client.send("Old", b"x")

    with client.pop_consumer("movers", "New"):
        listing = run("admin consumerProgress -t Old")
        assert "movers 1 CLUSTERING 0.00 3" in " ".join(listing.out.split())
        assert "run unsubscribeGroup -g movers -t Old" in listing.err
        for options in ("--dry-run", "--force"):
            result = run(f"admin unsubscribeGroup -g movers -t Old {options}")
            assert "movers from Old, releasing 3 unconsumed messages" in result.out
        assert "movers" not in run("admin consumerProgress -t Old").out
        assert "not subscribed" in run("admin unsubscribeGroup -g movers -t Old", code=1).err


def test_a_stopped_group_is_not_advised_to_unsubscribe_but_can_release_messages(run, client):
    run("admin updateTopic -t Shared")
    for group in ("resting", "others"):
        with client.pop_consumer(group, "Shared"):
            pass
    client.send("Shared", b"x")

    assert "unsubscribeGroup" not in run("admin consumerProgress -t Shared").err
    result = run("admin unsubscribeGroup -g resting -t Shared --force")
    assert "releasing 1 unconsumed" in result.out
