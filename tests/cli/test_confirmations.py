"""Commands and `Admin` methods drop, strand or reorder unfinished work only if they are forced."""

import json
import sys
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from itertools import count

import click
import pytest
import trio
from attrs import frozen

from dledger_py.admin import Admin, NeedsForce, groups, message_states
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.costs import unfinished
from dledger_py.broker.admin import unfinished_work
from dledger_py.cli.admin.new_names import is_misspelling
from dledger_py.client import connect
from dledger_py.embedded import Options, ThreadedCluster
from dledger_py.remoting.wire import properties as props
from tests.admin.two_groups import SECRET, USER, open_two_groups, without_broker_b
from tests.polling import wait_until

pytestmark = pytest.mark.not_awkward("groups", reason="it counts queues, and builds its own groups")

NUMBERS = count()
HOUR_S = 3600
BACKLOG = "8 unfinished messages of {g} (8 ready)"


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@frozen
class Shop:
    """A topic with four queues, and the name of the consumer group that may read it."""

    address: str
    topic: str
    group: str

    @property
    def admin(self):
        return Admin(self.address)

    def format(self, text):
        return text.format(t=self.topic, g=self.group)

    def prepare(self, *steps, attributes=""):
        async def run():
            await self.admin.update_topic(
                self.topic, read_queues=4, write_queues=4, attributes=attributes
            )
            async with connect(self.address) as client:
                for step in steps:
                    await step(self, client)

        trio.run(run)

    def state(self):
        """Return everything that a refused change must leave as it is."""

        async def read():
            return (
                await self.admin.topic_config(address, self.topic),
                await groups.settings(self.admin, self.group),
                (await self.admin.consumer_progress(self.group)).queues,
                await settings.read_settings(self.admin),
            )

        (address,) = trio.run(self.admin.masters, None, None)
        return trio.run(read)


@pytest.fixture
def shop(cluster):
    number = next(NUMBERS)
    return Shop(cluster.address, f"Jobs{number}", f"workers{number}")


async def subscribe(shop, client):
    await groups.update(shop.admin, shop.group, {"consume_message_orderly": True})
    await client.reset_offset(shop.group, shop.topic, "first")


async def send(shop, client):
    for number in range(8):
        await client.send(shop.topic, b"job", queue=number % 4)


async def finish(shop, client):
    await client.reset_offset(shop.group, shop.topic, "last", force=True)


async def add_finished_group(shop, client):
    await groups.update(shop.admin, f"{shop.group}-done", {})
    await client.reset_offset(f"{shop.group}-done", shop.topic, "last", force=True)


async def schedule(shop, client):
    await client.send(shop.topic, b"later", delay=HOUR_S)


async def leave_transaction_open(shop, client):
    half = {props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: "gone"}
    for topic in (shop.topic, f"{shop.topic}-other"):
        await client.send(topic, b"half", properties=half)


def settle(outcome, state):
    async def step(shop, client):
        async def is_reached():
            return getattr((await message_states.counts(shop.admin, shop.group)).total, state)

        await client.send(shop.topic, b"job")
        async with client.pop_consumer(shop.group, shop.topic, from_="first") as consumer:
            outcome(await anext(consumer))
        await wait_until(is_reached)

    return step


fail = settle(lambda message: message.nack(retry_after=HOUR_S), "retrying")
reject = settle(lambda message: message.reject(), "dead")

COSTS = {
    "deleteTopic -t {t}": f"drops {BACKLOG}",
    "deleteSubGroup -g {g}": f"stops keeping {BACKLOG}",
    "deleteSubGroup -g {g} -r true": f"drops {BACKLOG}",
    "unsubscribeGroup -g {g} -t {t}": f"gives up {BACKLOG}",
    "updateTopicPerm -t {t} -p 2": f"strands {BACKLOG}",
    "updateTopic -t {t} -p 2": f"strands {BACKLOG}",
    "updateTopic -t {t} -a +message.type=PRIORITY": f"may reorder {BACKLOG}",
    "updateTopic -t {t} -a +message.type=LITE": f"may strand {BACKLOG}",
    "updateSubGroup -g {g} -o false": f"may reorder {BACKLOG}",
    "updateSubGroup -g {g} --attributes +order.scope=message_group": f"may reorder {BACKLOG}",
    "updateSubGroup -g {g} --attributes +lite.bind.topic={t}": f"strands {BACKLOG}",
    "skipAccumulatedMessage -g {g} -t {t}": "skips 8 unfinished messages",
    "resetOffsetByTime -g {g} -t {t} -s -1": "skips 8 unfinished messages",
    "resetOffsetByTime -g {g} -t {t} -q 1 -o 1": "skips 1 unfinished message.",
    "cloneGroupOffset -s {g}-done -d {g} -t {t}": "skips 8 unfinished messages",
    "purgeQueue -g {g} -t {t}": "(8 ready,",
}
QUEUE_COSTS = {
    "updateTopic -t {t} -r 2 -w 2": "strands 4 unconsumed messages",
    "updateTopic -t {t} -w 3": "Ordered consumer groups with a backlog: {g} (8)",
    "updateTopic -t {t} -r 3": "strands the messages that are sent to 1 queue",
}


@pytest.mark.parametrize(("line", "cost"), (COSTS | QUEUE_COSTS).items())
@pytest.mark.not_awkward("gap", reason="one of the commands names an offset")
def test_a_command_says_what_it_costs_and_changes_nothing_unless_forced(run, shop, line, cost):
    shop.prepare(subscribe, send, add_finished_group)
    line, before = shop.format(f"admin {line}"), shop.state()
    refusal = run(line, code=1).err
    assert shop.format(cost) in refusal
    assert "nothing was changed" in refusal
    assert before == shop.state()
    run(f"{line} --force")


@pytest.mark.parametrize("line", COSTS)
@pytest.mark.not_awkward("gap", reason="one of the commands names an offset")
def test_a_command_asks_nothing_if_all_work_is_finished(run, shop, line):
    shop.prepare(subscribe, send, finish, add_finished_group)
    run(shop.format(f"admin {line}"))


@pytest.mark.parametrize(
    "line",
    [
        "resetOffsetByTime -g {g}-done -t {t} -s 0",
        "cloneGroupOffset -s {g}-done -d {g}-done -t {t}",
        "deleteSubGroup -g {g}-done -r true",
        "updateTopic -t {t} -r 8 --retention forever",
        "updateTopicPerm -t {t} -p 4",
        "updateSubGroup -g {g} -r 3 -o true",
    ],
)
def test_a_harmless_change_asks_nothing_despite_a_backlog(run, shop, line):
    shop.prepare(subscribe, send, add_finished_group)
    run(shop.format(f"admin {line}"))


@pytest.mark.parametrize(
    ("steps", "line", "cost"),
    [
        ([send], "deleteTopic -t {t}", "8 messages that no consumer has read"),
        ([send], "updateTopic -t {t} -r 2 -w 2", "strands 4 unconsumed messages"),
        ([schedule], "deleteTopic -t {t}", "1 scheduled message"),
        ([subscribe, schedule], "unsubscribeGroup -g {g} -t {t}", "1 scheduled message"),
        ([leave_transaction_open], "deleteTopic -t {t}", "1 open transaction"),
        ([fail], "deleteTopic -t {t}", "(1 retrying)"),
        ([fail], "deleteSubGroup -g {g}", "(1 retrying)"),
        ([fail], "skipAccumulatedMessage -g {g} -t {t}", " 1 "),
        ([reject], "deleteSubGroup -g {g} -r true", "1 dead letter"),
        ([reject], "deleteTopic -t %DLQ%{g}", "1 dead letter"),
    ],
)
def test_every_kind_of_unfinished_work_counts(run, shop, steps, line, cost):
    shop.prepare(*steps)
    assert cost in run(shop.format(f"admin {line}"), code=1).err


def test_dead_letters_do_not_count_if_they_stay_or_were_discarded(run, shop):
    shop.prepare(reject)
    run(shop.format("admin deleteTopic -t {t}"))
    run(shop.format("admin discardDeadLetters -g {g} --all --force"))
    run(shop.format("admin deleteSubGroup -g {g} -r true"))


@pytest.mark.parametrize(
    "line",
    [
        "deleteTopic -t {t}",
        "deleteSubGroup -g {g}",
        "updateTopic -t {t} -a +lite.topic.expiration=15",
        "updateSubGroup -g {g} --attributes -lite.bind.topic",
        "resetOffsetByTime -g {g} -t {t} -s now",
    ],
)
def test_lite_messages_count(run, shop, line):
    async def send_lite(shop, client):
        await groups.update(shop.admin, shop.group, {}, attributes=f"+lite.bind.topic={shop.topic}")
        await client.send(shop.topic, b"hello", lite_topic="session")

    shop.prepare(send_lite, attributes="+message.type=LITE")
    assert "1 unfinished message" in run(shop.format(f"admin {line}"), code=1).err


@pytest.mark.parametrize(("has_retry", "code"), [(False, 0), (True, 1)])
def test_binding_a_group_to_the_parent_that_it_reads_strands_only_its_retries(
    run, shop, has_retry, code
):
    async def leave_work(shop, client):
        async def is_retrying():
            return (await message_states.counts(shop.admin, shop.group)).total.retrying

        await groups.update(shop.admin, shop.group, {})
        await client.reset_offset(shop.group, shop.topic, "first", force=True)
        if has_retry:
            await client.send(shop.topic, b"failing", lite_topic="session")
            async with client.pop_consumer(shop.group, shop.topic) as consumer:
                (await anext(consumer)).nack(retry_after=HOUR_S)
            await wait_until(is_retrying)
        await client.send(shop.topic, b"ready", lite_topic="session")

    shop.prepare(leave_work, attributes="+message.type=LITE")
    line = "admin updateSubGroup -g {g} --attributes +lite.bind.topic={t}"

    assert has_retry == ("strands 1 unfinished message" in run(shop.format(line), code=code).err)


@pytest.mark.parametrize(("kind", "needs_force"), [("consumer", True), ("pop_consumer", False)])
def test_making_a_topic_fifo_needs_force_if_that_may_stop_a_consumer(shop, kind, needs_force):
    async def make_fifo(shop, client):
        await client.send(shop.topic, b"job")
        async with getattr(client, kind)(shop.group, shop.topic, from_="first") as consumer:
            (await anext(consumer)).ack()
            refusal = pytest.raises(NeedsForce, match=f"push consumers of {shop.group},")
            with refusal if needs_force else nullcontext():
                await shop.admin.update_topic(shop.topic, attributes="+message.type=FIFO")
        await shop.admin.update_topic(shop.topic, attributes="+message.type=FIFO")

    shop.prepare(make_fifo)


def test_an_import_has_the_costs_of_the_single_commands(run, shop, tmp_path):
    shop.prepare(subscribe, send)
    definitions = {
        "topicConfigTable": {shop.topic: {"readQueueNums": 2, "writeQueueNums": 2}},
        "subscriptionGroupTable": {shop.group: {"consumeMessageOrderly": False}},
    }
    (file := tmp_path / "definitions.json").write_text(json.dumps(definitions))
    before, preview = shop.state(), run(f"import {file} --dry-run").err
    assert "strands 4 unconsumed messages" in preview
    assert shop.format(f"may reorder {BACKLOG}") in preview
    assert run(f"import {file}", code=1).err.startswith(preview)
    assert before == shop.state()


def test_only_settings_that_keep_less_unfinished_work_need_force(run, shop):
    shop.prepare(subscribe, send)
    update = "admin updateBrokerConfig -k {} -v {}".format
    assert "lets the log's limits delete" in run(update("keepUnfinished", "false"), code=1).err
    run(update("keepUnfinished", "true"))
    run(update("fileReservedTime", "48"))
    run(update("keepUnfinished", "false --force"))
    try:
        run(update("fileReservedTime", "96"))
        run(update("fileReservedTime", "24"), code=1)
        run(update("retentionBytes", "100GiB"), code=1)
    finally:
        run(update("keepUnfinished", "true"))


CALLS = {
    "delete_topic": lambda s: partial(s.admin.delete_topic, s.topic),
    "update_topic": lambda s: partial(s.admin.update_topic, s.topic, write_queues=2),
    "update_topic_perm": lambda s: partial(s.admin.update_topic_perm, s.topic, 2),
    "unsubscribe": lambda s: partial(s.admin.unsubscribe, s.group, s.topic),
    "delete": lambda s: partial(groups.delete, s.admin, s.group),
    "reset": lambda s: partial(groups.reset, s.admin, s.group, s.topic),
    "clone": lambda s: partial(
        groups.clone, s.admin, f"{s.group}-done", s.group, s.topic, offline=True
    ),
    "update": lambda s: partial(
        groups.update, s.admin, s.group, {"consume_message_orderly": False}
    ),
}


@pytest.mark.parametrize("name", CALLS)
def test_the_admin_api_refuses_unless_forced(shop, name):
    shop.prepare(subscribe, send, add_finished_group)
    call, before = CALLS[name](shop), shop.state()
    with pytest.raises(NeedsForce, match=r"\b8\b.*Pass force=True"):
        trio.run(call)
    assert before == shop.state()
    trio.run(partial(call, force=True))


def test_the_admin_api_refuses_a_rule_that_deletes_messages(cluster, shop):
    shop.prepare(send, attributes="+reserve.mode=forever")
    cluster.clock.advance(timedelta(hours=3))
    with pytest.raises(NeedsForce, match="deletes 8 messages"):
        trio.run(
            partial(shop.admin.update_topic, shop.topic, attributes="-reserve.mode,+reserve.time=1")
        )


@pytest.mark.parametrize(("answer", "code"), [(True, 0), (False, 1)])
def test_a_terminal_is_asked(run, shop, monkeypatch, answer, code):
    shop.prepare(subscribe, send)
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answer)
    run(shop.format("admin deleteTopic -t {t}"), code=code)
    assert answer == (shop.topic not in trio.run(shop.admin.topic_list))


def test_a_count_that_runs_out_of_time_is_not_taken_for_zero(run, shop, monkeypatch):
    shop.prepare(subscribe, send)
    monkeypatch.setattr(unfinished_work, "COUNTING_S", -1)
    assert "no time to count" in run(shop.format("admin deleteTopic -t {t}"), code=1).err


@pytest.mark.usefixtures("_no_log_lines")
def test_a_broker_group_that_is_down_is_not_taken_for_empty(dledger, tmp_path, monkeypatch):
    monkeypatch.setenv("DLEDGER_ACCESS_KEY", USER)
    monkeypatch.setenv("DLEDGER_SECRET_KEY", SECRET)
    with without_broker_b(tmp_path, "killed") as scene:
        options = "-n", scene.address
        for line in ("deleteTopic -t Spare", "deleteSubGroup -g spare"):
            result = dledger("admin", *line.split(), *options)
            assert result.code == 1, result.err
            assert "could not be counted: broker group broker-b" in result.err
        assert "Spare" in dledger("admin", "topicList", *options).out


@pytest.mark.parametrize(
    ("command", "name", "typo"),
    [("updateTopic -t", "Invoices", "Inovices"), ("updateSubGroup -g", "billing", "biling")],
)
def test_a_misspelt_name_is_created_only_if_forced(run, command, name, typo):
    run(f"admin {command} {name}")
    run(f"admin {command} {name}-2")
    for _ in range(2):  # The second attempt would succeed if the first had created the name.
        assert f"did you mean {name!r}?" in run(f"admin {command} {typo}", code=1).err
    run(f"admin {command} {typo} --force")
    run(f"admin {command} {typo}")


@pytest.mark.parametrize(
    ("name", "other"),
    [
        *(("Jbos", "Jobs"), ("jobs", "Jobs"), ("Order", "Orders"), ("order_log", "order-log")),
        *(("OrderLog", "order-log"), ("notifcatons", "notifications"), ("ordrs-2", "orders-2")),
        ("%DLQ%biling", "%DLQ%billing"),
    ],
)
def test_a_slip_is_a_misspelling(name, other):
    assert is_misspelling(name, other)


@pytest.mark.parametrize(
    ("name", "other"),
    [
        *(("orders-2", "orders-1"), ("Orders2", "Orders"), ("orders-eu", "orders-us")),
        *(("OrdersA", "OrdersB"), ("orders-v", "orders"), ("import-jobs", "export-jobs")),
        *(("orders-test", "orders-prod"), ("orders-dlq", "orders"), ("A", "B")),
    ],
)
def test_numbered_and_parallel_names_are_not_misspellings(name, other):
    assert not is_misspelling(name, other)


@pytest.mark.usefixtures("_no_log_lines")
async def test_a_user_who_may_delete_a_group_may_count_its_work(tmp_path):
    async with open_two_groups(tmp_path) as scene:
        await scene.admin.allow("ann", ["Group:spare"], ["Delete"])
        ann = Admin(scene.address, 30, access_key="ann", secret_key=SECRET)
        addresses = scene.addresses.values()

        async def costs_nothing():
            return [] == await unfinished.of_group_deletion(ann, addresses, "spare", clean=True)

        await wait_until(costs_nothing)  # A follower may not have the permission yet.
        (cost,) = await unfinished.of_group_deletion(ann, addresses, "billing", clean=True)
        assert "could not be counted" in str(cost)
