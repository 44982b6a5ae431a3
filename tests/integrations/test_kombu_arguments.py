"""Tests alternate exchanges, dead-letter exchanges and priorities across processes."""

import json
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from itertools import count
from threading import Event, Thread, current_thread, main_thread
from types import SimpleNamespace
from unittest.mock import Mock

import anyio
import pytest
from kombu import Connection, Exchange, Queue
from kombu.exceptions import ChannelError
from kombu.transport.virtual import UndeliverableWarning

from dledger_py.admin import Admin, job_actions
from dledger_py.admin.messages.dead_letters import resend_dead_letter
from dledger_py.client import CallTimedOut, ClientError, Indefinite, Refused
from dledger_py.client import Queue as BrokerQueue
from dledger_py.client import connect as connect_async
from dledger_py.client.sync import Client, connect
from dledger_py.integrations.kombu import (
    argument_reader,
    bindings,
    dead_letters,
    formats,
    work_queues,
)
from dledger_py.integrations.kombu.channel import TEMPORARY_NOTE
from dledger_py.integrations.kombu.process_state import _states
from dledger_py.integrations.kombu.recalls import Recalls
from tests.polling import PATIENCE_S, block_until

HOUR_S = 3600
TASK = {"task": "bill", "id": "1"}


@pytest.fixture
def process(rocketmq):
    """Return a function that opens a channel which shares nothing with the earlier ones."""
    timeouts = count(10)

    def open_channel(*entities):
        url = f"dledger://{rocketmq.address}?timeout_s={next(timeouts)}"
        channel = stack.enter_context(Connection(url)).default_channel
        for entity in entities:
            entity(channel).declare()
        return channel

    with ExitStack() as stack:
        yield open_channel
    while _states:
        _states.popitem()[1].client.close()


@pytest.fixture
def pass_time(rocketmq, monkeypatch):
    """Return a function that advances the clocks of the broker and of the transport."""

    def advance(seconds):
        rocketmq.clock.advance(seconds=seconds)
        now = time.time() + seconds
        for module in (formats, dead_letters):
            monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: now))

    return advance


def dying(name, exchange="dlx", key=None, **options):
    arguments = {"x-dead-letter-exchange": exchange}
    if key is not None:
        arguments["x-dead-letter-routing-key"] = key
    return Queue(name, queue_arguments=arguments, **options)


def publish(channel, key, body="body", **options):
    channel.Producer().publish(body, routing_key=key, **options)


def get(channel, queue):
    return block_until(lambda: channel.basic_get(queue))


def deaths(message):
    return [(d["queue"], d["reason"], d["count"]) for d in message.headers["x-death"]]


def stored(rocketmq, topic):
    with connect(rocketmq.address) as mq:
        return [
            message
            for queue in mq.queues(topic)
            for message in mq.pull(topic, queue.queue_id, 0, broker=queue.broker).messages
        ]


def bodies(rocketmq, topic):
    return sorted(formats.decode(m.body)["headers"]["n"] for m in stored(rocketmq, topic))


def with_alternate(name, alternate, kind="direct"):
    return Exchange(name, kind, arguments={"alternate-exchange": alternate})


DEAD = Queue("dead", Exchange("dlx", "fanout"))


@pytest.mark.parametrize("kind", ["direct", "topic"])
@pytest.mark.parametrize("headers", [{}, TASK])
def test_only_an_unroutable_message_follows_the_alternates(rocketmq, process, kind, headers):
    process(
        Queue("routed", with_alternate("first", "second", kind), "known"),
        with_alternate("second", "third", "fanout"),
        Queue("rest", Exchange("third", "fanout")),
    )
    publisher = process()
    for key in ("known", "unknown"):
        publish(publisher, key, exchange="first", headers={"n": key, **headers})
    assert (["known"], ["unknown"]) == (bodies(rocketmq, "routed"), bodies(rocketmq, "rest"))
    info = get(publisher, "rest").delivery_info
    assert ("first", "unknown") == (info["exchange"], info["routing_key"])


def test_a_temporary_queue_does_not_hide_the_alternate_and_can_be_bound_to_it(process):
    owner = process(
        Queue("watcher", with_alternate("first", "second"), "known", exclusive=True),
        Queue("rest", Exchange("second", "fanout"), exclusive=True),
    )
    publish(process(), "unknown", exchange="first")
    assert "body" == get(owner, "rest").payload


def test_an_unroutable_message_goes_to_kombu_s_deadletter_queue(process):
    channel = process(Exchange("orders"))
    channel.deadletter_queue = "undeliverable"
    with pytest.warns(UndeliverableWarning):
        publish(channel, "unbound", exchange="orders")
    assert "unbound" == get(channel, "undeliverable").delivery_info["routing_key"]


def test_a_cycle_of_alternates_is_reported(process, caplog):
    channel = process(with_alternate("ping", "pong"), with_alternate("pong", "ping"))
    with pytest.raises(ChannelError, match="would be lost"):
        publish(channel, "key", exchange="ping", headers=TASK)
    publish(channel, "key", exchange="ping")
    assert "neither exchange 'ping' nor its alternate" in caplog.text


def test_a_message_is_refused_while_the_bindings_of_an_alternate_are_unknown(process, monkeypatch):
    def fail(*_arguments, **_options):
        raise CallTimedOut("no response")

    monkeypatch.setattr(bindings.BindingTable, "_read", fail)
    with pytest.raises(ChannelError, match=r"would be lost.*no response"):
        publish(process(with_alternate("first", "second")), "key", exchange="first")


@pytest.mark.parametrize("key", [None, "other"])
def test_a_rejected_message_is_republished_by_a_consumer_without_the_arguments(process, key):
    process(dying("work", key=key), Queue("dead", Exchange("dlx"), key or "work"))
    publish(process(), "work", {"a": 1}, compression="zlib", headers={"kept": True})
    consumer = process(Queue("work"))
    get(consumer, "work").reject()
    letter = get(consumer, "dead")
    assert ({"a": 1}, True) == (letter.payload, letter.headers["kept"])
    assert [("work", "rejected", 1)] == deaths(letter)
    assert isinstance(letter.headers["x-death"][0]["time"], datetime)
    info = letter.delivery_info
    assert ("dlx", key or "work") == (info["exchange"], info["routing_key"])


def test_a_temporary_queue_has_a_dead_letter_exchange(process):
    owner = process(dying("mine", exclusive=True), DEAD)
    publish(owner, "mine", expiration=0)
    publish(owner, "mine")
    get(owner, "mine").reject()
    reasons = {get(owner, "dead").headers["x-first-death-reason"] for _ in range(2)}
    assert {"expired", "rejected"} == reasons


@pytest.mark.parametrize("headers", [{}, TASK])
@pytest.mark.parametrize(("queue_ttl_s", "expiration_s"), [(HOUR_S, None), (None, HOUR_S)])
def test_a_message_expires_without_a_consumer(
    rocketmq, process, headers, queue_ttl_s, expiration_s
):
    process(dying("wait", "", "work", message_ttl=queue_ttl_s))
    publish(process(), "wait", expiration=expiration_s, headers=headers)
    assert [] == stored(rocketmq, "work")
    rocketmq.clock.advance(seconds=HOUR_S + 60)
    letter = get(process(), "work")
    assert [("wait", "expired", 1)] == deaths(letter)
    assert "expiration" not in letter.properties


@pytest.mark.parametrize("headers", [{}, TASK])
@pytest.mark.parametrize("exchange", ["", "jobs"])
def test_a_queue_without_a_dead_letter_exchange_discards_stale_messages(
    rocketmq, process, pass_time, exchange, headers
):
    process(Queue("work", Exchange(exchange), "work", message_ttl=HOUR_S))
    publisher = process()
    publish(publisher, "work", "stale", exchange=exchange, headers=headers)
    pass_time(HOUR_S + 60)
    publish(publisher, "work", "fresh", exchange=exchange, headers=headers)
    consumer = process()
    assert "fresh" == get(consumer, "work").payload
    assert consumer.basic_get("work") is None


def test_the_ttl_of_a_queue_starts_at_the_eta_of_a_task(process, pass_time):
    channel = process(Queue("work", message_ttl=HOUR_S))
    eta = datetime.fromtimestamp(time.time() + 2 * HOUR_S, UTC)
    publish(channel, "work", headers={**TASK, "eta": eta.isoformat()})
    pass_time(2 * HOUR_S + 60)
    assert "body" == get(channel, "work").payload


@pytest.mark.parametrize("options", [{"exclusive": True}, {"auto_delete": True}])
def test_a_temporary_queue_discards_stale_messages(process, pass_time, options):
    news = Exchange("news", "fanout")
    channel = process(
        Queue("short", news, message_ttl=HOUR_S, **options),
        Queue("long", news, message_ttl=2 * HOUR_S, **options),
    )
    publish(process(news), "", exchange="news")
    pass_time(HOUR_S + 60)
    assert "body" == get(channel, "long").payload
    assert channel.basic_get("short") is None


@pytest.mark.parametrize("headers", [{}, TASK])
def test_a_purge_of_scheduled_messages_refuses_to_drop_future_dead_letters(
    rocketmq, process, headers
):
    purge = partial(job_actions.purge, Admin(rocketmq.address), "work-workers", "work")
    channel = process(dying("wait", "", "work", message_ttl=HOUR_S))
    publish(channel, "work")
    get(channel, "work").ack()
    publish(channel, "wait", headers=headers)
    for dry_run in (True, False):
        with pytest.raises(Refused, match="future dead letters"):
            anyio.run(partial(purge, scheduled=True, dry_run=dry_run))
    anyio.run(purge)

    rocketmq.clock.advance(seconds=HOUR_S + 60)
    assert [("wait", "expired", 1)] == deaths(get(channel, "work"))
    assert anyio.run(partial(purge, scheduled=True)).includes_scheduled


def test_a_message_is_either_delivered_or_expires(rocketmq, process, pass_time):
    queues = dying("work"), dying("dead", "", "last", message_ttl=60)
    channel = process(*queues, DEAD)
    publish(channel, "work", expiration=HOUR_S, headers={"n": "in time"})
    get(channel, "work").ack()
    channel.close()
    publish(process(), "work", expiration=HOUR_S, headers={"n": "late"})
    pass_time(2 * HOUR_S)
    assert process().basic_get("work") is None
    assert (["late"], ["late"]) == (bodies(rocketmq, "dead"), bodies(rocketmq, "last"))


def test_a_delivery_does_not_wait_for_its_recall_but_a_close_does(process, monkeypatch):
    is_closing, recalled = Event(), []

    def recall(_client, handle):
        assert current_thread() is not main_thread()
        is_closing.wait(PATIENCE_S)
        recalled.append(handle)

    channel = process(dying("work", message_ttl=HOUR_S), DEAD)
    monkeypatch.setattr(Client, "recall", recall)
    for _ in range(2):
        publish(channel, "work")
        get(channel, "work").ack()
    assert [] == recalled

    flush = Recalls.flush
    monkeypatch.setattr(Recalls, "flush", lambda *given: is_closing.set() or flush(*given))
    channel.close()
    assert 2 == len(recalled)


def test_a_message_that_expires_after_its_copy_was_recalled_is_republished(process, pass_time):
    first = process(dying("work"), DEAD)
    publish(first, "work", expiration=HOUR_S)
    get(first, "work")
    first.close()
    pass_time(2 * HOUR_S)
    second = process()
    letter = block_until(lambda: second.basic_get("work") or second.basic_get("dead"))
    assert [("work", "expired", 1)] == deaths(letter)


async def resend(rocketmq, letter):
    async with connect_async(rocketmq.address) as mq:
        await resend_dead_letter(mq, letter, "work-workers", "work")


def test_a_resent_message_is_not_discarded_as_stale(rocketmq, process, pass_time):
    channel = process(Queue("work", message_ttl=HOUR_S))
    publish(channel, "work")
    get(channel, "work").reject()
    channel.close()
    letter = rocketmq.assert_dead_letter("work-workers")
    pass_time(2 * HOUR_S)
    anyio.run(resend, rocketmq, letter)
    assert "body" == get(process(), "work").payload


def test_a_resent_message_does_not_rely_on_its_recalled_copy(rocketmq, process, pass_time):
    channel = process(dying("work"), DEAD)
    publish(channel, "work", expiration=HOUR_S)
    consumer, popped, _ = channel._popped[get(channel, "work").delivery_tag]
    consumer.reject(popped, "it has no attempts left")
    channel.close()
    anyio.run(resend, rocketmq, rocketmq.assert_dead_letter("work-workers"))
    pass_time(2 * HOUR_S)
    second = process()
    letter = block_until(lambda: second.basic_get("work") or second.basic_get("dead"))
    assert [("work", "expired", 1)] == deaths(letter)


def test_a_consumer_republishes_what_a_publisher_did_not_copy(process):
    publish(process(), "work", expiration=0)
    channel = process(dying("work"), DEAD)
    letter = block_until(lambda: channel.basic_get("work") or channel.basic_get("dead"))
    assert [("work", "expired", 1)] == deaths(letter)


def test_a_cycle_with_a_rejection_retries_a_message(process):
    channel = process(dying("work", "", "wait"), dying("wait", "", "work", message_ttl=0.01))
    publish(channel, "work")
    for _ in range(2):
        get(channel, "work").reject()
    assert [("wait", "expired", 2), ("work", "rejected", 2)] == deaths(get(channel, "work"))


@pytest.mark.parametrize("exchange", ["", "unbound"])
def test_a_cycle_of_expiries_or_a_missing_binding_keeps_the_message(rocketmq, process, exchange):
    channel = process(dying("work", exchange, message_ttl=0))
    publish(channel, "work")
    assert channel.basic_get("work") is None
    assert "no work queue" in rocketmq.assert_dead_letter("work-workers").dead_letter_reason


@pytest.mark.parametrize("error", [CallTimedOut("no response"), ClientError("refused")])
def test_a_message_is_kept_if_it_cannot_be_republished(rocketmq, process, monkeypatch, error):
    def fail(*_arguments):
        raise error

    channel = process(dying("work"), DEAD)
    publish(channel, "work")
    monkeypatch.setattr(work_queues, "publish", fail)
    get(channel, "work").reject()
    if error.retryable:
        assert get(channel, "work").delivery_info["redelivered"]
    else:
        assert "refused" in rocketmq.assert_dead_letter("work-workers").dead_letter_reason


@pytest.mark.parametrize(
    ("failing_send", "error", "letter_count"),
    [
        (3, Refused("denied"), 0),
        (3, ValueError("too large"), 0),
        (3, CallTimedOut("no response"), 2),
        (2, CallTimedOut("no response"), 0),
    ],
)
def test_the_copies_of_a_message_that_was_certainly_not_stored_are_recalled(
    rocketmq, process, monkeypatch, failing_send, error, letter_count
):
    send, numbers = work_queues.publish, count(1)

    def send_or_fail(*arguments):
        if next(numbers) == failing_send:  # The two copies are sent before the message.
            raise error
        return send(*arguments)

    channel = process(dying("work", message_ttl=HOUR_S), DEAD, Queue("audit", DEAD.exchange))
    for queue in ("dead", "audit"):
        publish(channel, queue)
    monkeypatch.setattr(work_queues, "publish", send_or_fail)
    with pytest.raises(type(error)):
        publish(channel, "work")
    channel.close()
    rocketmq.clock.advance(seconds=HOUR_S + 60)
    assert 2 + letter_count == len(stored(rocketmq, "dead") + stored(rocketmq, "audit"))


def test_a_queue_s_ttl_starts_at_the_eta_of_a_task(rocketmq, process):
    channel = process(dying("work", message_ttl=HOUR_S), DEAD)
    eta = datetime.fromtimestamp(time.time() + 2 * HOUR_S, UTC).isoformat()
    publish(channel, "work", headers={**TASK, "eta": eta})
    rocketmq.clock.advance(seconds=2 * HOUR_S + 60)
    assert (1, 0) == (len(stored(rocketmq, "work")), len(stored(rocketmq, "dead")))


def test_an_unknown_task_is_republished_when_it_has_waited_enough(process, monkeypatch):
    monkeypatch.setattr(work_queues, "postpone", lambda *_: False)
    channel = process(dying("work"), DEAD)
    publish(channel, "work", headers=TASK)
    assert not channel.settle_unknown_task(get(channel, "work").delivery_tag)
    assert [("work", "rejected", 1)] == deaths(get(channel, "dead"))


def test_arguments_are_stored_as_bindings_until_their_owner_is_deleted(rocketmq, process):
    channel = process(dying("work"), with_alternate("first", "second"))
    # Each broker group has a copy of each record.
    records = [*map(json.loads, {m.body for m in stored(rocketmq, "exchange-bindings")})]
    # An earlier release skips a record with any other field.
    fields = {"exchange", "key", "queue", "exchange_type", "max_priority"}
    assert [fields, fields] == [record.keys() for record in records]
    channel.queue_delete("work")
    channel.exchange_delete("first")
    table = process()._process.bindings
    assert [[], []] == [table.current(record["exchange"]) for record in records]


@pytest.mark.parametrize(
    "entity",
    [
        dying("work", 1),
        dying("work", message_ttl=-1),
        Queue("work", message_ttl=0),
        with_alternate("first", 1),
    ],
)
def test_an_invalid_argument_is_refused(process, entity):
    with pytest.raises(ValueError, match="must be"):
        process(entity)


@pytest.mark.parametrize("old", [Queue("wait"), dying("wait", "", "old", message_ttl=0.01)])
def test_a_running_publisher_that_has_declared_a_queue_notices_new_arguments(
    rocketmq, process, monkeypatch, old
):
    monkeypatch.setattr(argument_reader, "CACHE_S", 0)
    monkeypatch.setattr(argument_reader, "WAIT_S", PATIENCE_S)
    process(old)
    publisher = process(Queue("wait"))
    publish(publisher, "wait", headers={**TASK, "n": "before"})
    process(dying("wait", "", "new", message_ttl=HOUR_S))
    publish(publisher, "wait", headers={**TASK, "n": "after"})
    rocketmq.clock.advance(seconds=HOUR_S + 60)
    assert ["after"] == bodies(rocketmq, "new")


@pytest.fixture
def silent_group(monkeypatch):
    """Give the bindings a second broker group, and return the threads that have waited for it."""
    queues, pull, waiting, ended = Client.queues, Client.pull, [], Event()

    def with_silent_queue(client, topic):
        silent = [BrokerQueue(topic, "0-silent", 0)] if topic == "exchange-bindings" else []
        return [*silent, *queues(client, topic)]

    def pull_or_wait(client, *arguments, **options):
        if options.get("broker") != "0-silent":
            return pull(client, *arguments, **options)
        waiting.append(current_thread())
        if current_thread() is not main_thread():
            ended.wait()
        raise CallTimedOut("no response")

    def start():
        monkeypatch.setattr(Client, "queues", with_silent_queue)
        monkeypatch.setattr(Client, "pull", pull_or_wait)
        return waiting

    yield start
    ended.set()


def test_a_task_and_a_rejection_find_the_arguments_without_a_silent_group(process, silent_group):
    process(dying("wait", "", "work", message_ttl=0.01), dying("work", "", "dead"))
    waiting = silent_group()
    publisher, consumer = process(), process()
    for queue in ("wait", "other"):
        publish(publisher, queue, headers=TASK)
    get(consumer, "work").reject()
    assert [("work", "rejected", 1), ("wait", "expired", 1)] == deaths(get(consumer, "dead"))
    assert main_thread() not in waiting
    assert 2 == len(waiting)  # Each process has one read in flight.


def test_new_arguments_are_read_while_another_thread_waits_for_a_silent_group(
    process, silent_group
):
    publish(process(dying("other")), "work", headers=TASK)
    consumer = process()
    message = get(consumer, "work")
    process(dying("work", "", "dead"))
    waiting = silent_group()
    Thread(target=consumer._process.bindings.current, args=["any"], daemon=True).start()
    block_until(lambda: waiting)
    message.reject()
    assert [("work", "rejected", 1)] == deaths(get(consumer, "dead"))


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_publisher_waits_for_the_first_copy_of_the_arguments(
    rocketmq, process, monkeypatch, has_failed
):
    monkeypatch.setattr(argument_reader, "CACHE_S", 0)
    monkeypatch.setattr(argument_reader, "WAIT_S", 0)
    monkeypatch.setattr(argument_reader, "FIRST_TIMEOUT_FRACTION", 1)
    process(dying("other"))
    publisher = process()
    with monkeypatch.context() as patch:
        if has_failed:
            patch.setattr(Client, "pull", Mock(side_effect=CallTimedOut("no response")))
        publish(publisher, "wait", headers={**TASK, "n": "before"})
    process(dying("wait", "", "new", message_ttl=HOUR_S))
    publish(publisher, "wait", headers={**TASK, "n": "after"})
    rocketmq.clock.advance(seconds=HOUR_S + 60)
    assert ["after"] == bodies(rocketmq, "new")


def test_a_publisher_with_a_copy_does_not_wait_for_a_failed_group(monkeypatch):
    monkeypatch.setattr(argument_reader, "CACHE_S", 0)
    table, ended = Mock(brokers=lambda: {"a"}), Event()
    reader = argument_reader.ArgumentReader(table, timeout_s=HOUR_S)
    assert reader.refresh("work")
    table.catch_up.side_effect = Indefinite("no response")
    assert not reader.refresh("work")
    table.catch_up.side_effect = lambda _broker: ended.wait(PATIENCE_S)
    assert not reader.refresh("work")
    ended.set()


def test_a_signal_handler_may_publish_while_a_read_starts(monkeypatch):
    class Interrupted(Thread):
        def start(self):
            super().start()
            if current_thread() is main_thread() and names:
                reader.refresh(names.pop())

    names, table = ["signal"], Mock(brokers=lambda: {"a"})
    monkeypatch.setattr(argument_reader, "Thread", Interrupted)
    reader = argument_reader.ArgumentReader(table, timeout_s=PATIENCE_S)
    assert reader.refresh("work")
    assert 1 == table.catch_up.call_count


def test_an_ordinary_expired_message_is_dropped_despite_a_silent_group(
    process, silent_group, monkeypatch
):
    publish(process(DEAD), "plain", expiration=0)
    waiting, settled = silent_group(), []
    for outcome in ("ack", "reject"):
        monkeypatch.setattr(
            work_queues.WorkConsumer, outcome, lambda *_, o=outcome: settled.append(o)
        )
    consumer = process()
    block_until(lambda: consumer.basic_get("plain") or settled)
    assert ["ack"] == settled
    assert main_thread() not in waiting


def test_an_expired_message_is_kept_if_no_copy_of_the_arguments_is_readable(
    rocketmq, process, monkeypatch
):
    publish(process(DEAD), "plain", expiration=0)
    consumer = process()
    assert consumer._process.arguments.refresh("other")  # An earlier response does not suffice.
    with monkeypatch.context() as patch:
        patch.setattr(Client, "pull", Mock(side_effect=CallTimedOut("no response")))
        assert consumer.basic_get("plain") is None
    assert "is unknown" in rocketmq.assert_dead_letter("plain-workers").dead_letter_reason


def test_priority_0_is_the_lowest_for_a_publisher_that_does_not_know_the_maximum(rocketmq, process):
    process(Queue("ranked", max_priority=3))
    publisher = process()
    for queue in ("ranked", "plain") * 4:
        publish(publisher, queue, priority=0, headers=TASK)
    assert {0} == {message.queue.queue_id for message in stored(rocketmq, "ranked")}
    assert 1 < len({message.queue.queue_id for message in stored(rocketmq, "plain")})


def test_a_declaration_that_meets_an_outage_is_marked_as_temporary(process, monkeypatch):
    def time_out(*_arguments, **_options):
        raise CallTimedOut("no response")

    channel = process(Exchange("shop"), Queue("orders"))
    monkeypatch.setattr(bindings.BindingTable, "_refresh", time_out)
    for declare in (
        partial(channel.exchange_declare, "mail", arguments={"alternate-exchange": "shop"}),
        partial(channel.queue_declare, "urgent", arguments={"x-max-priority": 9}),
        partial(channel.queue_bind, "orders", "shop", "paid"),
    ):
        with pytest.raises(CallTimedOut, match=TEMPORARY_NOTE):
            declare()
