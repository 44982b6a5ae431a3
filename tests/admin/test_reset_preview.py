"""Compares the previews of resets and deletions with what the consumers then receive."""

from contextlib import asynccontextmanager
from itertools import count
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import define, evolve, field

from dledger_py.admin import Admin, groups, job_actions
from dledger_py.admin.consumers.reset_estimates import estimate_move
from dledger_py.admin.consumers.reset_preview import preview_clone, preview_reset
from dledger_py.admin.costs import unfinished
from dledger_py.admin.costs.check import require_harmless
from dledger_py.broker.admin import reset_preview as handler
from dledger_py.broker.jobs import replayed_retries
from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state import pops
from dledger_py.client import NeedsForce, Sql, connect
from dledger_py.embedded import Options, ThreadedCluster
from dledger_py.remoting.commands.resets import ResetEffects
from dledger_py.remoting.commands.statistics import QueueProgress
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import ResponseCode
from tests.admin.shop import HOUR_S, Shop
from tests.polling import wait_until

NUMBERS = count()
BY_KEY = {"ordered": True, "order_by": "message_group"}
OLDEST, END = {"at_ms": 0}, {"at_ms": -1}


@define
class Story:
    """What a consumer group has received, and what it has yet to finish."""

    shop: Shop
    monkeypatch: pytest.MonkeyPatch
    kind: str = "pop"
    selection: object = "*"
    options: dict = field(factory=dict)
    received: set = field(factory=set)
    unfinished: set = field(factory=set)
    targets: dict = field(factory=dict)
    """The arguments of a reset to each message."""

    async def send(self, bodies, *, is_selected=True, **options):
        """Send to one queue, so that an offset divides the messages in any cluster."""
        if self.kind != "lite":
            options["queue"] = (await self.shop.client.queues(self.shop.name))[0]
        for body in bodies:
            receipt = await self.shop.client.send(self.shop.name, body, **options)
            place = {"broker_name": receipt.broker, "queue_id": 0, "offset": receipt.queue_offset}
            self.targets[body] = END | place
        self.unfinished.update(bodies if is_selected else ())

    @asynccontextmanager
    async def consumer(self):
        client, name = self.shop.client, self.shop.name
        if self.kind == "lite":
            opened = client.lite_consumer(name, name, ["room", "hall"])
        else:
            join = client.pop_consumer if self.kind == "pop" else client.consumer
            opened = join(name, {name: self.selection}, from_="first", **self.options)
        with trio.fail_after(30):
            async with opened as consumer:
                yield consumer

    async def receive(self, number, *, failing=""):
        async with self.consumer() as consumer:
            for _ in range(number):
                self.handle(await anext(consumer), failing)

    def handle(self, message, failing=""):
        self.received.add(body := message.body.decode())
        if body in failing:
            message.nack(retry_after=HOUR_S)
        else:
            message.ack()
            self.unfinished.discard(body)

    async def run_retries(self):
        for job_id in (await self.shop.ids("retrying")).values():
            await job_actions.run_now(self.shop.admin, self.shop.name, job_id)

    async def preview(self, target):
        return await preview_reset(self.shop.admin, self.shop.name, self.shop.name, **target)

    async def reset(self, target):
        await groups.reset(self.shop.admin, self.shop.name, self.shop.name, **target, force=True)

    async def drain(self, number):
        """Let every retry fall due, and return the deliveries, which must finish the work."""
        await self.shop.advance(3 * HOUR_S)
        await self.send(
            "z", tag="placed", **({"lite_topic": "room"} if self.kind == "lite" else {})
        )
        async with self.consumer() as consumer:
            deliveries = []
            for _ in range(number + 1):
                (message := await anext(consumer)).ack()
                deliveries.append(message.body.decode())
        await self.shop.wait_for()
        deliveries.remove("z")
        self.unfinished.remove("z")
        return deliveries


def retries_of(preview):
    """Add up the numbers of retries in all broker groups."""
    names, parts = ("replaced_retries", "kept_retries", "doubled_retries"), preview.effects.values()
    return ResetEffects(**{name: sum(getattr(part, name) for part in parts) for name in names})


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(Options(nodes=1)) as cluster:
        yield cluster


@pytest.fixture
async def story(cluster, monkeypatch):
    async with connect(cluster.address, timeout_s=30) as client:
        name = f"previewed{next(NUMBERS)}"
        await client.create_topic(name, queues=1)
        yield Story(Shop(cluster, Admin(cluster.address), client, name), monkeypatch)


async def failed_once(story):
    await story.send("abcd")
    await story.receive(4, failing="acd")
    await story.send("e")


async def failed_twice(story):
    await failed_once(story)
    await story.run_retries()
    await story.receive(4, failing="acd")


async def in_wheel(story):
    story.monkeypatch.setattr(pops, "FAILED_KEPT_MAX", 1)
    await failed_once(story)

    async def have_moved():
        return all(":t" in job_id for job_id in (await story.shop.ids("retrying")).values())

    await wait_until(have_moved)


async def due(story):
    await failed_once(story)
    await story.run_retries()

    async def have_moved():
        return 3 == (await story.preview(END)).skipped_copies

    await wait_until(have_moved)


async def pushed(story):
    story.kind = "push"
    await failed_once(story)


async def keyed(story):
    """Block one key with a failure, so that its later messages are admitted or deferred."""
    story.options = BY_KEY
    story.monkeypatch.setattr(keyed_selection, "KEY_SHARE", 2)
    await story.send("a", group="stuck")
    await story.receive(1, failing="a")
    await story.send("bcd", group="stuck")
    await story.send("e", group="free")
    await story.receive(1)


async def tagged(story):
    story.selection = "placed"
    await story.send("ab", tag="placed")
    await story.send("uvw", tag="paid", is_selected=False)
    await story.send("c", tag="placed")
    await story.receive(3)
    await story.send("xy", is_selected=False)
    await story.send("d", tag="placed")


async def lite(story):
    story.kind, story.shop = "lite", evolve(story.shop, name=f"{story.shop.name}-lite")
    name = story.shop.name
    await story.shop.client.create_topic(name, message_type="LITE")
    await groups.update(story.shop.admin, name, {}, attributes=f"+lite.bind.topic={name}")
    await story.send("ab", lite_topic="room")
    await story.send("c", lite_topic="hall")
    await story.receive(3, failing="b")
    await story.send("d", lite_topic="room")


@pytest.mark.parametrize(
    ("prepare", "target", "expected"),
    [  # The numbers of repeated and skipped messages, of kept retries, and of all deliveries
        (failed_once, OLDEST, (4, 0, 0, 5)),
        (failed_once, "c", (2, 1, 0, 3)),
        (failed_once, END, (0, 4, 0, 0)),
        (failed_twice, OLDEST, (5, 0, 0, 5)),
        (failed_twice, "c", (3, 0, 1, 4)),
        (failed_twice, END, (0, 3, 0, 0)),
        (in_wheel, "c", (2, 0, 1, 4)),
        (in_wheel, END, (0, 4, 0, 0)),
        (due, "c", (2, 0, 3, 6)),
        (pushed, "c", (2, 0, 3, 6)),
        (pushed, END, (0, 1, 3, 3)),
        (keyed, OLDEST, (2, 0, 0, 5)),
        (keyed, "e", (1, 4, 0, 1)),
        (tagged, OLDEST, (3, 0, 0, 4)),
        (tagged, END, (0, 1, 0, 0)),
        (lite, OLDEST, (3, 0, 0, 4)),
        (lite, END, (0, 2, 0, 0)),
    ],
)
async def test_a_reset_does_what_its_preview_says(story, prepare, target, expected):
    await prepare(story)
    if isinstance(target, str):
        target = story.targets[target]

    preview = await story.preview(target)
    await story.reset(target)

    effects = retries_of(preview)
    assert expected[:3] == (preview.repeated, preview.skipped, effects.kept_retries)
    assert bool(preview.skipped) == any(item.needs_consent for item in preview.consequences)

    async def are_cancelled():
        return len(await story.shop.ids("retrying")) <= effects.kept_retries

    await wait_until(are_cancelled)
    deliveries = await story.drain(expected[3])
    repeats = [body for body in deliveries if body in story.received]
    assert len(repeats) == preview.repeated + effects.kept_retries
    assert len(story.unfinished.difference(deliveries)) == preview.skipped
    assert len(deliveries) - len(set(deliveries)) == effects.doubled_retries


async def test_a_reset_that_drops_only_retries_needs_force(story):
    await failed_twice(story)
    admin, name = story.shop.admin, story.shop.name

    with pytest.raises(NeedsForce, match=r"skips 3 unfinished.*3 failed messages whose retry it"):
        await admin.reset_offsets(name, name, "last")
    with pytest.raises(NeedsForce):
        await story.shop.client.reset_offset(name, name, "last")


async def test_a_replay_keeps_a_retry_that_has_inherited_another_message_s_origin(story):
    queue = (await story.shop.client.queues(story.shop.name))[0]
    other = await story.shop.client.send(story.shop.name, "b", queue=queue)
    await story.receive(1)
    await story.send("c", properties={"ORIGIN_MESSAGE_ID": other.offset_message_id})
    await story.receive(1, failing="c")
    await story.run_retries()
    await story.receive(1, failing="c")

    effects = retries_of(await story.preview(OLDEST))

    assert (0, 1) == (effects.replaced_retries, effects.kept_retries)


@pytest.mark.parametrize(
    ("selection", "options"), [(Sql("TAGS = 'placed'"), {}), ("placed", {"broadcast": True})]
)
async def test_a_preview_applies_the_filter_of_a_running_consumer(story, selection, options):
    story.kind, story.selection, story.options = "push", selection, options
    await story.send("uvw", tag="paid")
    await story.send("ab", tag="placed")
    await groups.update(story.shop.admin, story.shop.name, {})
    async with story.consumer() as consumer:
        for _ in range(2):
            story.handle(await anext(consumer))

        preview = await story.preview(OLDEST)
        story.monkeypatch.setattr(handler, "READING_S", -1)
        hurried = await story.preview(OLDEST)

    assert (2, 0) == (preview.repeated, preview.skipped)
    assert "upper bounds" not in " ".join(map(str, preview.consequences))
    assert 5 == hurried.repeated
    assert "upper bounds" in str(hurried.consequences[-1])


async def test_a_preview_says_that_the_filter_of_a_stopped_push_consumer_is_unknown(story):
    story.kind = "push"
    await tagged(story)

    preview = await story.preview(OLDEST)

    assert 6 == preview.repeated
    assert "If the group has a filter, the numbers are upper" in str(preview.consequences[-1])


async def test_a_preview_says_when_it_has_not_examined_every_retry(story):
    await failed_twice(story)
    story.monkeypatch.setattr(replayed_retries, "RETRIES_MAX", 1)

    text = " ".join(map(str, (await story.preview(OLDEST)).consequences))

    assert "retry of at least 1 failed message." in text
    assert "may keep the retry of 2 failed messages" in text
    assert "may receive some of those twice" in text


async def test_a_copy_of_offsets_keeps_the_retries(story):
    await failed_twice(story)
    admin, name, source = story.shop.admin, story.shop.name, f"{story.shop.name}-source"
    await groups.update(admin, source, {})
    await groups.reset(admin, source, name, **story.targets["d"], force=True)

    preview = await preview_clone(admin, source, name, name, offline=True)
    await groups.clone(admin, source, name, name, offline=True)

    effects = retries_of(preview)
    assert (2, 3, 1) == (preview.repeated, effects.kept_retries, effects.doubled_retries)
    assert [*"acdde"] == sorted(await story.drain(5))


@pytest.mark.parametrize("is_replayed", [False, True])
async def test_deleting_a_topic_that_a_broadcasting_consumer_has_read_costs_nothing(
    story, is_replayed
):
    async def skips_nothing():
        return not (await story.preview(END)).skipped

    async def has_no_reader():
        return not await shop.admin.topic_readers(shop.name)

    shop, story.kind, story.options = story.shop, "push", {"broadcast": True}
    addresses = await shop.admin.masters(None, None)
    await story.send("a")
    async with story.consumer() as consumer:
        story.handle(await anext(consumer))
        if is_replayed:
            await story.reset(OLDEST)
            story.handle(await anext(consumer))

        await wait_until(skips_nothing)  # The broker learns of the progress from the next pull.
        assert [] == await unfinished.of_topic_deletion(shop.admin, addresses, shop.name)

    await wait_until(has_no_reader)  # The offsets of a replay would keep the topic's messages.


async def test_a_broker_without_previews_gets_an_estimate_that_says_so(story):
    await failed_twice(story)
    unsupported = Refused("not supported", code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    story.monkeypatch.setattr(
        handler.ResetPreviewHandler, "_of_reset", AsyncMock(side_effect=unsupported)
    )

    replay, skip = await story.preview(OLDEST), await story.preview(END)

    assert (5, 0) == (replay.repeated, skip.skipped)
    assert "estimated from offsets" in str(replay.consequences[-1])
    with pytest.raises(NeedsForce, match="may drop retries"):
        require_harmless(skip.consequences)


@pytest.mark.parametrize(("after", "repeated", "skipped"), [(4, 2, 0), (5, 1, 0), (9, 0, 3)])
def test_an_estimate_counts_a_finished_message_below_the_offset_once(after, repeated, skipped):
    progress = QueueProgress(broker_offset=9, consumer_offset=5, finished=((3, 5), (6, 7)))

    move = estimate_move(0, progress, after)

    assert (move.repeated, move.skipped) == (repeated, skipped)
