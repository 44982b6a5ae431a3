"""Tests of send-backs, which turn messages into retries and dead letters."""

import pytest

from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic
from dledger_py.broker.state.timer_wheel import LEVELS_MS
from dledger_py.ledger.errors import NotLeader
from dledger_py.remoting.commands.groups import CreateGroup, CreateGroups
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage, SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import (
    TRANSACTION_COMMIT,
    Record,
    parse_offset_message_id,
    tags_code,
)
from dledger_py.remoting.wire.properties import decode as properties_of
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.delay.delay_harness import advance_clock, stored
from tests.broker.harness import BROKER, BrokerHarness
from tests.broker.transaction.transaction_requests import prepared, verdict

RETRY, DEAD = "%RETRY%shop", "%DLQ%shop"


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6))
    group(harness)
    return harness


def group(harness: BrokerHarness, **settings) -> None:
    defaults = {"retryMaxTimes": 16, "retryQueueNums": 1} | settings
    text = ",".join(f'"{key}":{value}' for key, value in defaults.items())
    answer = harness.ask(CreateGroup(), b'{"groupName":"shop",%s}' % text.encode())
    assert 0 == answer.code


def consumed(harness: BrokerHarness, *, times: int = 0, **properties: str) -> Record:
    """Store a message and return it as a consumer would receive it."""
    text = properties_text({"UNIQ_KEY": "U1", "TAGS": "TagA", "KEYS": "k"} | properties)
    request = SendMessage(
        topic="orders",
        queue_id=1,
        producer_group="pg",
        properties=text,
        flag=9,
        sys_flag=1,
        reconsume_times=times,
    )
    assert 0 == harness.ask(request, b"body").code
    return stored(harness)[-1]


def send_back(
    harness: BrokerHarness, record: Record, level: int = 0, *, version: int = 479, **fields
):
    request = SendBack(offset=record.physical_offset, delay_level=level, group="shop", **fields)
    return harness.ask(request, version=version)


def waits_ms(harness: BrokerHarness) -> int:
    """Return the time until the message is redelivered."""
    began = harness.now_ms
    before = harness.machine.queues.next_offset(RETRY, 0)
    while harness.machine.queues.next_offset(RETRY, 0) == before:
        harness.now_ms = harness.deliveries.due.first()[0]
        advance_clock(harness)
    return harness.now_ms - began


def test_a_message_sent_back_is_delivered_again_after_a_delay(harness) -> None:
    first = consumed(harness)
    answer = send_back(harness, first)
    waited = waits_ms(harness)
    (again,) = stored(harness, RETRY, 0)

    assert (0, 10_000) == (answer.code, waited)
    assert (first.body, first.flag, first.born_timestamp_ms, first.born_host, 1) == (
        again.body,
        again.flag,
        again.born_timestamp_ms,
        again.born_host,
        again.sys_flag,
    )
    assert 1 == again.reconsume_times
    found = properties_of(again.properties)
    assert {"RETRY_TOPIC": "orders", "UNIQ_KEY": "U1", "KEYS": "k"}.items() <= found.items()
    host, port, position = parse_offset_message_id(found["ORIGIN_MESSAGE_ID"])
    assert ("10.0.0.1", 10911, first.physical_offset) == (host, port, position)
    assert tags_code("TagA") == int.from_bytes(
        harness.queues.range(RETRY, 0, 0, 1).data[-8:], signed=True
    )


def test_retries_are_counted_with_their_original_topic(harness) -> None:
    send_back(harness, consumed(harness))
    waits_ms(harness)
    send_back(harness, stored(harness, RETRY, 0)[0])

    assert 2 == harness.rates.sent_back_by_group.of(("orders", "shop")).total


def test_each_retry_waits_longer_until_the_message_is_a_dead_letter(harness) -> None:
    record = consumed(harness)
    waited = []
    for _ in range(16):
        send_back(harness, record)
        waited.append(waits_ms(harness))
        record = stored(harness, RETRY, 0)[-1]
    send_back(harness, record)
    (dead,) = stored(harness, DEAD, 0)

    assert list(LEVELS_MS[2:]) == waited
    assert (b"body", 17, "orders") == (
        dead.body,
        dead.reconsume_times,
        properties_of(dead.properties)["RETRY_TOPIC"],
    )
    first_id = properties_of(stored(harness, RETRY, 0)[0].properties)["ORIGIN_MESSAGE_ID"]
    assert first_id == properties_of(dead.properties)["ORIGIN_MESSAGE_ID"]


@pytest.mark.parametrize(
    "level, fields, version, ends",
    [
        (5, {}, 479, 60_000),
        (99, {}, 479, LEVELS_MS[-1]),
        (-1, {}, 479, DEAD),
        (0, {"max_reconsume_times": 0}, 479, DEAD),
        (0, {"max_reconsume_times": 0}, 121, DEAD),
        # The value from such an old client is ignored.
        (0, {"max_reconsume_times": 0}, 120, 10_000),
        (0, {"max_reconsume_times": 1}, 479, 10_000),
    ],
)
def test_a_message_sent_back_is_a_retry_or_a_dead_letter(
    harness, level, fields, version, ends
) -> None:
    answer = send_back(harness, consumed(harness), level, version=version, **fields)

    assert 0 == answer.code
    if ends == DEAD:
        assert 1 == len(stored(harness, DEAD, 0))
    else:
        assert ends == waits_ms(harness)


def test_a_message_sent_back_with_the_highest_count_is_a_dead_letter(harness) -> None:
    answer = send_back(harness, consumed(harness, times=2**31 - 1), max_reconsume_times=2**31 - 1)
    (dead,) = stored(harness, DEAD, 0)

    assert (0, 2**31 - 1) == (answer.code, dead.reconsume_times)


@pytest.mark.parametrize("times", [-1, -3, -9])
def test_a_negative_retry_count_waits_like_the_first_retry(harness, times) -> None:
    answer = send_back(harness, consumed(harness, times=times))

    assert (0, 10_000) == (answer.code, waits_ms(harness))


def test_the_first_dead_letter_is_confirmed_only_when_its_topic_has_a_route(harness, monkeypatch):
    record, registered = consumed(harness), []
    monkeypatch.setattr(Registrar, "when_registered", lambda _self, call: registered.append(call))

    assert (
        harness.ask(SendBack(group="shop", offset=record.physical_offset, delay_level=-1)) is None
    )
    (respond,) = registered
    respond()

    assert 0 == harness.client.answers[-1].code


def test_a_lower_retry_limit_produces_dead_letters_sooner(harness) -> None:
    group(harness, retryMaxTimes=0)
    send_back(harness, consumed(harness))

    assert 1 == len(stored(harness, DEAD, 0))


def test_a_group_without_retry_queues_gets_a_dead_letter_instead_of_a_retry(harness) -> None:
    group(harness, retryQueueNums=0)
    answer = send_back(harness, consumed(harness))

    assert (0, 1) == (answer.code, len(stored(harness, DEAD, 0)))


def test_all_queues_of_the_retry_topic_are_used(harness) -> None:
    group(harness, retryQueueNums=4)
    record = consumed(harness)
    for _ in range(64):
        send_back(harness, record)
    advance_clock(harness, 10_000)

    assert (0, 1, 2, 3) == harness.machine.queues.queue_ids(RETRY)


def test_a_retry_topic_may_have_fewer_queues_than_the_group_setting(harness) -> None:
    record = consumed(harness)
    group(harness, retryQueueNums=8)
    harness.ask(CreateTopic(topic=RETRY, read_queue_nums=1, write_queue_nums=1, perm=6))
    for _ in range(32):
        assert 0 == send_back(harness, record).code
    advance_clock(harness, 10_000)

    assert 32 == harness.machine.queues.next_offset(RETRY, 0)


def test_a_retry_names_its_delay_level(harness) -> None:
    record = consumed(harness, DELAY="0")
    send_back(harness, record, 99)
    send_back(harness, record, -1)
    waits_ms(harness)
    again, dead = stored(harness, RETRY, 0)[0], stored(harness, DEAD, 0)[0]

    assert ["18", "0"] == [properties_of(message.properties)["DELAY"] for message in (again, dead)]


def test_the_retry_of_a_committed_message_is_not_a_half_message(harness) -> None:
    harness.ask(verdict(prepared(harness)))
    (committed,) = stored(harness)
    send_back(harness, committed)
    waits_ms(harness)

    assert TRANSACTION_COMMIT == committed.sys_flag
    assert 0 == stored(harness, RETRY, 0)[0].sys_flag


def test_a_dead_letter_is_found_by_its_tag_and_its_dead_letter_time(harness) -> None:
    record = consumed(harness)
    harness.now_ms += 5
    send_back(harness, record, -1)

    assert harness.now_ms == stored(harness, DEAD, 0)[0].store_timestamp_ms
    assert tags_code("TagA") == int.from_bytes(
        harness.queues.range(DEAD, 0, 0, 1).data[-8:], signed=True
    )


@pytest.mark.parametrize("retries, topic", [(0, RETRY), (2, RETRY)])
def test_a_dead_letter_names_its_retry_topic(harness, retries, topic) -> None:
    record = consumed(harness)
    for _ in range(retries):
        send_back(harness, record)
        waits_ms(harness)
        record = stored(harness, RETRY, 0)[-1]
    send_back(harness, record, -1)

    found = properties_of(stored(harness, DEAD, 0)[0].properties)
    assert (topic, "0", "orders") == (found["REAL_TOPIC"], found["REAL_QID"], found["RETRY_TOPIC"])


def test_a_send_back_fails_if_the_dead_letter_topic_is_deleted_concurrently(harness) -> None:
    record = consumed(harness)
    send_back(harness, record, -1)
    harness.put(SendBack(offset=record.physical_offset, delay_level=-1, group="shop"))
    harness.batch.propose()
    harness.ledger.apply(encode_command(DeleteTopic(stamped_ms=1, name=DEAD)))
    harness.end_iteration()

    assert 17 == harness.client.answers[-1].code


def test_a_nearly_full_disk_rejects_retries(harness) -> None:
    record = consumed(harness)
    harness.free_bytes = 1
    harness.disk.check()

    assert 14 == send_back(harness, record).code


def test_a_retry_drops_the_old_delivery_time(harness) -> None:
    consumed_at = str(harness.now_ms - 5)
    send_back(harness, consumed(harness, TIMER_DELIVER_MS=consumed_at))
    waits_ms(harness)

    (again,) = stored(harness, RETRY, 0)
    assert not [key for key in properties_of(again.properties) if key.startswith("TIMER")]


def test_a_message_sent_back_is_read_by_a_thread(harness) -> None:
    record = consumed(harness)
    harness.ledger.cached = False
    waiting = send_back(harness, record)
    harness.cold_reads.run()
    harness.end_iteration()

    assert (None, 0) == (waiting, harness.client.answers[-1].code)
    assert 1 == harness.machine.queues.next_offset("SCHEDULE_TOPIC_XXXX", 2)


@pytest.mark.parametrize("offset", [-1, 7, 10**12])
def test_an_offset_without_a_message_cannot_be_sent_back(harness, offset) -> None:
    messages = harness.machine.queues.messages_total
    answer = harness.ask(SendBack(offset=offset, delay_level=0, group="shop"))

    assert (1, f"look message by offset failed, {offset}") == (answer.code, answer.remark)
    assert messages == harness.machine.queues.messages_total


def test_a_missing_group_cannot_send_messages_back(harness) -> None:
    offset = consumed(harness).physical_offset

    assert 26 == harness.ask(SendBack(offset=offset, delay_level=0, group="nobody")).code


@pytest.mark.parametrize("queues, perm", [(1, 4), (0, 6)])
def test_a_read_only_retry_topic_rejects_retries(harness, queues, perm) -> None:
    record = consumed(harness)
    harness.ask(CreateTopic(topic=RETRY, read_queue_nums=1, write_queue_nums=queues, perm=perm))

    assert 16 == send_back(harness, record).code


def test_a_send_back_succeeds_once_the_retry_is_committed(harness) -> None:
    record = consumed(harness)
    harness.put(SendBack(offset=record.physical_offset, delay_level=0, group="shop"))
    harness.batch.propose()
    before = len(harness.client.answers)
    harness.ledger.refuse(NotLeader(None))

    assert 14 == harness.client.answers[before].code


def test_a_follower_forwards_messages_sent_back(harness) -> None:
    record = consumed(harness)
    harness.leadership.leads = False

    assert send_back(harness, record) is None
    assert [36] == [frame.code for frame in harness.leadership.relayed]


POLICIES = {
    '{"type":"CUSTOMIZED"}': (10_000, 30_000, 60_000),
    '{"type":"EXPONENTIAL"}': (10_000, 30_000, 60_000),
    '{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[1,2,700,5000]}}': (700, 5000, 5000),
    '{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[42]}}': (42, 42, 42),
    '{"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":300,"multiplier":3,"max":2000}}': (
        *(300, 900, 2000),
    ),
    '{"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":300000}}': (
        *(300_000, 600_000, 1_200_000),
    ),
}


@pytest.mark.parametrize("policy", POLICIES)
def test_the_retry_policy_of_a_group_determines_the_delay(harness, policy: str) -> None:
    """As in RocketMQ, the first retry uses the third delay in the list."""
    group(harness, groupRetryPolicy=policy)
    record, waited = consumed(harness), []
    for _ in POLICIES[policy]:
        assert 0 == send_back(harness, record).code
        waited.append(waits_ms(harness))
        record = stored(harness, RETRY, 0)[-1]

    assert list(POLICIES[policy]) == waited
    assert len(waited) == record.reconsume_times


def test_changed_delay_levels_apply_to_retries(harness) -> None:
    harness.change_settings(delay_levels="1s 5s 15s 4m")
    record = consumed(harness)
    waited = []
    for level in (0, 0, 0, 2, 1):
        send_back(harness, record, level)
        waited.append(waits_ms(harness))
        record = stored(harness, RETRY, 0)[-1]

    assert [15_000, 240_000, 240_000, 5_000, 1_000] == waited


def test_a_retry_policy_without_a_delay_retries_immediately(harness) -> None:
    group(harness, groupRetryPolicy='{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[0]}}')
    send_back(harness, consumed(harness))

    assert 1 == len(stored(harness, RETRY, 0))


def test_a_consumer_can_request_a_specific_delay_level(harness) -> None:
    group(harness, groupRetryPolicy='{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[42]}}')
    send_back(harness, consumed(harness), level=1)

    assert LEVELS_MS[0] == waits_ms(harness)


@pytest.mark.parametrize(
    "policy, remark",
    [
        ('{"type":"LINEAR"}', "LINEAR"),
        ('"CUSTOMIZED"', "object"),
        ('{"customizedRetryPolicy":[1]}', "'customizedRetryPolicy' must be a JSON object"),
        ('{"customizedRetryPolicy":{}}', "list"),
        ('{"customizedRetryPolicy":{"next":[]}}', "list"),
        (
            '{"customizedRetryPolicy":{"next":[-1]}}',
            "'next' must be an integer from 0 to 43200000, got -1",
        ),
        (
            '{"customizedRetryPolicy":{"next":["1"]}}',
            "'next' must be an integer from 0 to 43200000, got '1'",
        ),
        ('{"customizedRetryPolicy":{"next":[43200001]}}', "at most 12 hours"),
        ('{"type":"EXPONENTIAL","exponentialRetryPolicy":{"max":43200001}}', "at most 12 hours"),
        (
            '{"type":"EXPONENTIAL","exponentialRetryPolicy":{"multiplier":0}}',
            "'multiplier' must be an integer from 1 to 1000, got 0",
        ),
        (
            '{"type":"EXPONENTIAL","exponentialRetryPolicy":{"initial":1.5}}',
            "'initial' must be an integer from 0 to 43200000, got 1.5",
        ),
        (
            '{"type":"EXPONENTIAL","exponentialRetryPolicy":{"max":true}}',
            "'max' must be an integer from 0 to 43200000, got True",
        ),
    ],
)
def test_an_invalid_retry_policy_is_rejected(harness, policy: str, remark: str) -> None:
    body = f'{{"groupName":"shop","groupRetryPolicy":{policy}}}'
    answer = harness.ask(CreateGroup(), body.encode())
    several = harness.ask(CreateGroups(), f'{{"groupConfigList":[{body}]}}'.encode())

    assert answer.code == several.code in (1, 29)  # Code 1 means that the body itself is malformed.
    assert remark in answer.remark
    assert remark in several.remark


def test_groups_have_no_attributes(harness) -> None:
    answer = harness.ask(CreateGroup(), b'{"groupName":"shop","attributes":{"+colour":"red"}}')

    assert (1, True) == (answer.code, "colour" in answer.remark)


def test_a_delayed_retry_cannot_be_recalled(harness) -> None:
    """A forged handle must not be able to cancel a group's retry."""
    group(harness, groupRetryPolicy='{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[42]}}')
    send_back(harness, consumed(harness))
    handle = RecallHandle(
        topic=RETRY, broker_name=BROKER, deliver_ms=harness.now_ms + 42, unique_id="U1"
    )
    answer = harness.ask(RecallMessage(topic=RETRY, recall_handle=handle.encode()))
    waits_ms(harness)

    assert (604, True) == (answer.code, "retry" in answer.remark)
    assert 1 == len(stored(harness, RETRY, 0))


def test_a_repeated_request_stores_one_copy_and_another_failure_stores_a_second(harness) -> None:
    record = consumed(harness)
    request = SendBack(offset=record.physical_offset, delay_level=-1, group="shop", request_id=1)
    for _ in range(2):
        harness.put(request)
    harness.end_iteration()
    assert [0, 0] == [answer.code for answer in harness.client.answers[-2:]]
    assert 0 == send_back(harness, record, -1, request_id=1).code
    assert 1 == harness.machine.queues.next_offset(DEAD, 0)

    for request_id in (2, None, None):
        send_back(harness, record, -1, request_id=request_id)
    assert 4 == harness.machine.queues.next_offset(DEAD, 0)


def test_a_deposed_leader_does_not_report_that_a_message_is_missing(harness) -> None:
    harness.put(SendBack(offset=10**12, delay_level=0, group="shop"))
    harness.ledger.refuse(NotLeader(None))

    assert 14 == harness.client.answers[-1].code
