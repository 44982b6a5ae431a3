"""Tests that a group skips only what none of its consumers wants, however they consume."""

import pytest
from attrs import define

from dledger_py.access.forwarding import BORN_HOST, FORWARDED_BY
from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.consume.reserved_messages import RESERVED_RECHECK_MS
from dledger_py.broker.consume.waiting_reasons import waiting_reasons
from dledger_py.broker.state.feature_level import FILTERS_IN_FORCE
from dledger_py.remoting.commands.clients import POPS_ARE_ACTIVE_ID, ConsumerIds, GetConsumerIds
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    ConsumeType,
    Heartbeat,
    HeartbeatData,
    MessageModel,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, COMMITS_OFFSET, MAY_SUSPEND
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records
from tests.broker.consume.pull_requests import offset_fields, pull
from tests.broker.pop.pop_harness import GROUP, PopHarness, PopResult, pop, waiting

PUSH_RETRIES = f"%RETRY%{GROUP}"

PULLS = ("java push", "python push", "lite pull")
POPS = ("pop", "ordered pop", "keyed pop")
NARROW_AND_WIDE = [
    ("paid", "paid || refunded"),
    ("paid", "*"),
    ("TAGS = 'paid'", "TAGS IN ('paid', 'refunded')"),
    ("paid", "TAGS IN ('paid', 'refunded')"),
    ("TAGS = 'paid'", "paid || refunded"),
]


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    harness = PopHarness(tmp_path)
    for topic in ("orders", "mail"):
        harness.ask(CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6))
    return harness


@define
class Consumer:
    """A consumer on its own connection. A filter that names `TAGS` is an SQL92 expression."""

    harness: PopHarness
    kind: str
    expression: str = "*"
    topics: tuple[str, ...] = ("orders",)
    model: MessageModel = MessageModel.CLUSTERING
    connection: object = None
    client_id: str = ""
    offset: int = 0

    def __attrs_post_init__(self) -> None:
        self.connection = self.harness.connect()
        self.client_id = f"client-{self.connection.id}"
        self.beat()

    @property
    def expression_type(self) -> str:
        return "SQL92" if "TAGS" in self.expression else "TAG"

    def beat(self) -> None:
        subscriptions = [
            SubscriptionData(
                topic=topic,
                sub_string=self.expression,
                expression_type=self.expression_type,
                sub_version=self.connection.id,
            )
            for topic in self.topics
        ]
        consume_type = ConsumeType.CONSUME_POP
        if self.kind in PULLS:
            is_push = self.kind != "lite pull"
            consume_type = ConsumeType(int(is_push))
            subscriptions += [SubscriptionData(topic=PUSH_RETRIES)] * is_push
        data = ConsumerData(
            group_name=GROUP,
            consume_type=consume_type,
            message_model=self.model,
            subscription_data_set=tuple(subscriptions),
            returns_other_tags=self.kind == "worker",
        )
        heartbeat = HeartbeatData(client_id=self.client_id, consumer_data_set=(data,))
        self.harness.ask(Heartbeat(), encode_heartbeat(heartbeat), by=self.connection)

    def stop(self) -> None:
        self.connection.close()
        self.harness.end_iteration()

    def members(self) -> tuple[str, ...]:
        response = self.harness.ask(GetConsumerIds(consumer_group=GROUP), by=self.connection)
        return decode_body(ConsumerIds, response.body).consumer_id_list

    def pull(self, topic="orders", flags=0, **fields):
        carries = self.kind != "java push"
        is_filtered = carries and topic != PUSH_RETRIES
        request = pull(
            self.offset,
            self.expression if is_filtered else "*" if carries else None,
            expression_type=self.expression_type if is_filtered else None,
            consumer_group=GROUP,
            topic=topic,
            sys_flag=CARRIES_SUBSCRIPTION * carries | flags,
            **fields,
        )
        return self.harness.ask(request, by=self.connection)

    def pop(self, **how) -> PopResult:
        return self.harness.pop(
            exp=self.expression,
            exp_type=self.expression_type,
            order=self.kind in ("ordered pop", "keyed pop"),
            by_message_group=self.kind == "keyed pop",
            returns_other_tags=self.kind == "worker",
            by=self.connection,
            **how,
        )

    def receive(self, topic="orders") -> list[str]:
        """Consume as far as possible. A consumer that pulls starts at `offset`."""
        bodies = []
        for _ in range(5):
            if self.kind in PULLS:
                response = self.pull(topic)
                self.offset = offset_fields(response)[0]
                bodies += [record.body for record in decode_records(response.body)]
            else:
                result = self.pop()
                bodies += result.bodies
                for handle in result.handles:
                    self.harness.ack(handle)
        return [body.decode() for body in bodies]


def send(harness, *tags: str) -> None:
    for tag in tags:
        harness.send(tag.encode(), tag=tag)


def let_time_pass(harness, ms: int) -> None:
    harness.advance(ms)
    harness.context.long_polls.expire(harness.ticks_ms)
    harness.context.tags_in_force.update_all()
    harness.end_iteration()


# --- suspicious filters ---


@pytest.mark.parametrize("kind", PULLS + POPS)
@pytest.mark.parametrize("mistake", ["paid,shipped", "pa*", "shipped || *", "!spam"])
def test_a_queue_waits_at_what_a_suspicious_filter_was_meant_to_select(
    harness, kind, mistake
) -> None:
    wrong = Consumer(harness, kind, mistake)
    send(harness, "paid", "spam", "paid")

    assert [] == wrong.receive()
    (reason,) = waiting_reasons(harness.context)
    assert "end the filter with '||'" in reason

    wrong.expression = "paid"
    wrong.beat()
    assert ["paid", "paid"] == wrong.receive()


@pytest.mark.parametrize("kind", PULLS + POPS)
@pytest.mark.parametrize(("expression", "other"), [("a,b ||", "a"), ("a,b", "spam")])
def test_a_tag_with_a_comma_can_be_selected(harness, kind, expression, other) -> None:
    consumer = Consumer(harness, kind, expression)
    send(harness, other, "a,b")

    assert ["a,b"] == consumer.receive()


# --- different filters ---


@pytest.mark.parametrize("kind", PULLS + POPS)
@pytest.mark.parametrize(("narrow", "wide"), NARROW_AND_WIDE)
def test_a_queue_waits_for_the_consumer_with_the_wider_filter(harness, kind, narrow, wide) -> None:
    old, new = Consumer(harness, kind, narrow), Consumer(harness, kind, wide)
    send(harness, "paid", "refunded", "paid")

    assert ["paid"] == old.receive()
    new.offset = old.offset  # It takes over the queue.
    assert ["refunded", "paid"] == new.receive()


@pytest.mark.parametrize("kind", PULLS + POPS)
@pytest.mark.parametrize("other", ["refunded", "TAGS = 'refunded'"])
def test_a_message_that_no_filter_accepts_is_skipped(harness, kind, other) -> None:
    consumer, _other = Consumer(harness, kind, "paid"), Consumer(harness, kind, other)
    send(harness, "spam", "paid", "spam", "paid", "refunded", "paid")

    assert ["paid", "paid"] == consumer.receive()


@pytest.mark.parametrize("kind", ["java push", "pop"])
@pytest.mark.parametrize(
    "wide", ["paid || refunded", "TAGS <> 'spam'", f"TAGS <> '{'x' * 2000}'"], ids=len
)
def test_the_filter_of_a_consumer_that_has_left_stays_in_force(harness, kind, wide) -> None:
    consumer = Consumer(harness, kind, "paid")
    Consumer(harness, kind, wide).stop()
    send(harness, "refunded", "paid")

    let_time_pass(harness, IN_FORCE_MS - 1)
    assert [] == consumer.receive()
    assert "up to 5 minutes" in waiting_reasons(harness.context)[0]
    let_time_pass(harness, 1)
    assert ["paid"] == consumer.receive()
    assert ([], []) == (harness.machine.group_tags.rows(), waiting_reasons(harness.context))


@pytest.mark.parametrize("kind", ["java push", "pop"])
def test_a_group_that_restarts_with_another_filter_does_not_wait(harness, kind) -> None:
    for consumer in [Consumer(harness, kind, "paid || refunded") for _ in range(2)]:
        consumer.stop()
    send(harness, "refunded", "paid")

    assert ["paid"] == Consumer(harness, kind, "paid").receive()
    assert [] == harness.machine.group_tags.rows()


def test_a_worker_waits_at_a_message_that_an_sql_filter_wants(harness) -> None:
    worker, other = Consumer(harness, "worker", "paid"), Consumer(harness, "pop", "TAGS <> 'paid'")
    send(harness, "paid", "refunded", "paid")

    assert (["paid"], ["refunded"], ["paid"]) == (
        worker.receive(),
        other.receive(),
        worker.receive(),
    )


def test_a_follower_waits_like_the_leader(harness) -> None:
    consumer = Consumer(harness, "java push", "paid")
    Consumer(harness, "java push", "*").stop()
    send(harness, "paid", "refunded", "paid")
    assert ["paid"] == consumer.receive()
    harness.leadership.leads = False

    assert [] == consumer.receive()


def test_tags_with_the_same_hash_are_told_apart(harness) -> None:
    consumer, _other = Consumer(harness, "java push", "Aa"), Consumer(harness, "java push", "BB")
    send(harness, "Aa", "BB")

    assert ["Aa"] == consumer.receive()


def test_a_pull_waits_for_the_heartbeat_that_has_its_filter(harness) -> None:
    consumer = Consumer(harness, "java push", "paid")
    Consumer(harness, "java push", "*")
    send(harness, "paid", "refunded")
    consumer.stop()
    consumer.connection = harness.connect()

    assert [] == consumer.receive()
    consumer.beat()
    assert ["paid"] == consumer.receive()


def test_a_forwarded_pull_has_the_filter_of_its_own_consumer(harness) -> None:
    consumer = Consumer(harness, "java push", "paid")
    Consumer(harness, "java push", "*")
    send(harness, "paid", "refunded")
    fields = {BORN_HOST: "{}:{}".format(*consumer.connection.remote), FORWARDED_BY: "n1"}
    request = pull(0, None, consumer_group=GROUP, sys_flag=0)

    assert 1 == offset_fields(harness.ask(request, by=harness.connect(), fields=fields))[0]


def test_a_waiting_pull_is_a_long_poll_that_new_messages_do_not_end(harness) -> None:
    consumer, _other = Consumer(harness, "java push", "paid"), Consumer(harness, "java push")
    send(harness, "refunded")
    assert consumer.pull(flags=MAY_SUSPEND) is None
    responses = len(consumer.connection.answers)
    send(harness, "paid")
    assert responses == len(consumer.connection.answers)

    let_time_pass(harness, RESERVED_RECHECK_MS)
    response = consumer.connection.answers[responses]
    assert (ResponseCode.PULL_NOT_FOUND, 0) == (response.code, offset_fields(response)[0])


@pytest.mark.parametrize("narrow", ["paid", "TAGS = 'paid'"])
def test_a_suspended_pull_does_not_pass_a_newcomers_message(harness, narrow) -> None:
    consumer = Consumer(harness, "java push", narrow)
    assert consumer.pull(flags=MAY_SUSPEND) is None
    Consumer(harness, "java push")
    send(harness, "refunded", "paid")

    response = consumer.connection.answers[-1]
    assert (b"", 0) == (bytes(response.body), offset_fields(response)[0])


def test_a_waiting_pop_continues_as_soon_as_the_other_consumer_has_popped(harness) -> None:
    _own, other = Consumer(harness, "pop", "paid"), Consumer(harness, "pop", "refunded")
    send(harness, "refunded", "paid")
    poll = waiting(harness, exp="paid")

    assert [b"refunded"] == other.pop(max_msg_nums=1).bodies
    assert [b"paid"] == PopResult(poll()).bodies


def test_a_forwarded_pop_that_must_wait_is_held(harness) -> None:
    Consumer(harness, "ordered pop", "paid"), Consumer(harness, "ordered pop", "refunded")
    send(harness, "refunded")
    request = pop(exp="paid", order=True, poll_time=15_000)

    assert harness.ask(request, by=harness.connect(), fields={FORWARDED_BY: "n1"}) is None


@pytest.mark.parametrize("kind", POPS)
def test_a_failed_message_returns_to_a_consumer_that_wants_it(harness, kind) -> None:
    """Java's consumers in pop mode acknowledge a message whose tag they do not have."""
    old, new = Consumer(harness, kind, "paid"), Consumer(harness, kind, "paid || refunded")
    send(harness, "refunded")
    assert [b"refunded"] == new.pop(invisible_time=10_000).bodies
    harness.advance(10_000)

    assert [] == old.receive()
    harness.advance(10_000)
    assert ["refunded"] == new.receive()


def test_a_broadcasting_consumer_keeps_its_own_filter_and_never_waits(harness) -> None:
    broadcasting = Consumer(harness, "java push", "refunded", model=MessageModel.BROADCASTING)
    clustering = Consumer(harness, "java push", "paid")
    send(harness, "paid", "refunded", "paid")

    assert (["refunded"], ["paid", "paid"]) == (broadcasting.receive(), clustering.receive())


# --- different kinds ---


def test_a_stray_push_consumer_neither_stops_the_workers_nor_skips_their_tags(harness) -> None:
    worker, stray = Consumer(harness, "worker", "paid"), Consumer(harness, "java push", "refunded")
    send(harness, "paid")

    assert ((POPS_ARE_ACTIVE_ID,), [], 0) == (stray.members(), stray.receive(), stray.offset)
    assert ["paid"] == worker.receive()
    assert "its push consumers receive nothing" in waiting_reasons(harness.context)[0]

    worker.stop()
    stray.offset = 1
    send(harness, "refunded", "paid", "refunded")
    assert ((stray.client_id,), ["refunded"]) == (stray.members(), stray.receive())


@pytest.mark.parametrize(("first", "second"), [("worker", "java push"), ("java push", "worker")])
def test_the_first_kind_keeps_its_topic_if_the_other_reconnects_sooner(harness, first, second):
    for consumer in Consumer(harness, first), Consumer(harness, second):
        consumer.stop()
    waiting_consumer, active_consumer = Consumer(harness, second), Consumer(harness, first)
    send(harness, "paid")

    assert ([], ["paid"]) == (waiting_consumer.receive(), active_consumer.receive())


def test_push_consumers_have_precedence_until_all_members_are_upgraded(harness) -> None:
    harness.machine.feature_level.number = FILTERS_IN_FORCE - 1
    worker, push = Consumer(harness, "worker", "paid"), Consumer(harness, "java push", "refunded")
    send(harness, "refunded", "paid", "refunded")

    assert ([], ["refunded"]) == (worker.receive(), push.receive())


# --- different topics ---


def test_services_with_different_topics_divide_only_their_own_queues(harness) -> None:
    orders = [Consumer(harness, "java push") for _ in range(2)]
    mail = Consumer(harness, "java push", topics=("mail",))
    send(harness, "paid")

    assert {consumer.client_id for consumer in orders} == set(orders[0].members())
    assert ((mail.client_id,), ["paid"]) == (mail.members(), orders[0].receive())
    assert "different topics ('mail' and 'orders')" in waiting_reasons(harness.context)[0]


def test_consumers_that_are_linked_by_topics_all_get_the_same_list(harness) -> None:
    topic_lists = [("orders",), ("mail",), ("orders", "mail")]
    consumers = [Consumer(harness, "java push", topics=topics) for topics in topic_lists]

    assert [3, 3, 3] == [len(consumer.members()) for consumer in consumers]


def test_a_consumer_passes_another_topics_retry_only_once_it_is_finished(harness) -> None:
    orders, mail = Consumer(harness, "java push"), Consumer(harness, "java push", topics=("mail",))
    for topic in ("mail", "orders"):
        properties = f"RETRY_TOPIC\x01{topic}\x02"
        request = SendMessage(
            producer_group="p", topic=PUSH_RETRIES, queue_id=0, properties=properties
        )
        harness.ask(request, topic.encode())
    assert ([], ["mail"]) == (orders.receive(PUSH_RETRIES), mail.receive(PUSH_RETRIES))

    for consumer in (mail, orders):  # The one that waits repeats its old offset.
        consumer.pull(PUSH_RETRIES, COMMITS_OFFSET, commit_offset=consumer.offset)
        harness.context.offset_commits.propose()
        harness.end_iteration()
    assert ["orders"] == orders.receive(PUSH_RETRIES)
