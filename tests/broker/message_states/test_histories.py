"""After a random history, the counts of the states predict what consumers then receive."""

import random

import pytest
from attrs import asdict, define, field

from dledger_py.broker.message_states import summaries
from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state import names, pops
from tests.broker.message_states.consumers import (
    KINDS,
    LEASE_MS,
    RETRY_MS,
    Delivery,
    PopConsumer,
    all_jobs,
    counts_of,
    get_job,
    record_states,
)
from tests.broker.pop.ordering_harness import OrderingHarness

STEPS = 40
WAITS_MAX = 3
DELAY_MS = (WAITS_MAX + 2) * RETRY_MS
"""Such a message stays scheduled until the history and its retries have ended."""


@define
class History:
    """What a consumer has done. It knows nothing about how the broker decides the states."""

    consumer: PopConsumer
    rng: random.Random
    sent: int = 0
    held: list[tuple[Delivery, int]] = field(factory=list)
    """The messages in flight and the ends of their leases, in the order of delivery."""
    failed: dict[bytes, int] = field(factory=dict)
    """The end of the retry delay of each message that waits for one."""
    waits: int = 0

    def step(self) -> None:
        consumer, rng, now_ms = self.consumer, self.rng, self.consumer.harness.now_ms
        choice, is_lite = rng.random(), consumer.topic != "orders"
        if choice < 0.25:
            for _ in range(rng.choice((1, 2, 9))):
                delay_ms = 0 if is_lite else rng.choice((0, 0, 0, 0, 1000, DELAY_MS))
                self.sent += 1
                consumer.send(f"{rng.choice('aaabbcd')}{self.sent}".encode(), delay_ms)
        elif choice < 0.55:
            self.held += [(got, now_ms + LEASE_MS) for got in consumer.receive(rng.choice((1, 3)))]
        elif choice < 0.92 and self.held:
            delivery, _ = self.held.pop(0)
            if choice < 0.7:
                consumer.ack(delivery)
            elif choice < 0.75 and not is_lite:
                consumer.reject(delivery)
            else:
                self._fail(delivery)
        elif choice < 0.96 and self.waits < WAITS_MAX:
            self.waits += 1
            self.wait(rng.choice((1000, LEASE_MS, RETRY_MS)))
        else:
            consumer.harness.restore_own_snapshot()

    def wait(self, ms: int) -> None:
        self.consumer.wait(ms)
        now_ms = self.consumer.harness.now_ms
        self.failed = {body: due_ms for body, due_ms in self.failed.items() if due_ms > now_ms}
        if self.consumer.has_leases:
            self.held = [(got, until_ms) for got, until_ms in self.held if until_ms > now_ms]

    def _fail(self, delivery: Delivery) -> None:
        """Report a failure. An ordered consumer also returns the rest of that sequence."""
        consumer = self.consumer
        consumer.fail(delivery)
        self.failed[delivery.body] = consumer.harness.now_ms + RETRY_MS
        is_keyed = consumer.options.get("by_message_group") or consumer.topic != "orders"
        for later in list(self.held) if is_keyed or consumer.options.get("order") else ():
            if not is_keyed or later[0].body[0] == delivery.body[0]:
                consumer.fail(later[0])
                self.held.remove(later)


def consume_all(consumer: PopConsumer) -> list[bytes]:
    """Receive and acknowledge messages for as long as any arrive without waiting."""
    bodies = []
    while deliveries := consumer.receive(32):
        for delivery in deliveries:
            consumer.ack(delivery)
            bodies.append(delivery.body)
    return bodies


async def check_lists(history: History, total) -> None:
    """Check that the lists of jobs are sorted, agree with the counts, and have the errors."""
    harness, group = history.consumer.harness, history.consumer.group
    for state in ("retrying", "scheduled", "dead"):
        rows = await all_jobs(harness, state, group, limit=2)
        times_ms = [row.time_ms for row in rows]
        assert getattr(total, state) == len(rows) == len({row.id for row in rows})
        assert sorted(times_ms, reverse=state == "dead") == times_ms
        assert rows == [await get_job(harness, row.id, group) for row in rows]
        if state != "scheduled":
            assert [f"{row.preview} has failed" for row in rows] == [r.last_error for r in rows]
        if state == "retrying":
            assert history.failed == {row.preview.encode(): row.time_ms for row in rows}


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("kind", KINDS)
async def test_consumers_receive_what_the_counts_promise(tmp_path, monkeypatch, kind, seed):
    monkeypatch.setattr(summaries, "BLOCK_MESSAGES_MAX", 4)
    if seed % 2:  # Retries then move to the timer wheel, and long backlogs of a key are deferred.
        monkeypatch.setattr(pops, "FAILED_KEPT_MAX", 1)
        monkeypatch.setattr(keyed_selection, "KEY_SHARE", 3)
    harness = OrderingHarness(tmp_path).populate()
    consumer = KINDS[kind](harness)
    history = History(consumer, random.Random(seed))
    consumer.receive(1)
    for _ in range(STEPS):
        history.step()
        await counts_of(harness, consumer.group)  # Later counts reuse what this one has read.
    history.wait(1000)

    counts = await counts_of(harness, consumer.group)
    by_record = await record_states(consumer)
    await check_lists(history, counts.total)

    seen = {"in_flight": len(history.held), "retrying": len(history.failed)}
    if consumer.has_leases:
        seen["ready"] = len(consume_all(consumer))
    for delivery, _until_ms in history.held:
        consumer.ack(delivery)
    later = consume_all(consumer)
    if not consumer.has_leases:  # A pull consumer can commit only after what it already holds.
        seen["ready"], later = len(later), []
    consumer.wait(RETRY_MS)
    later += consume_all(consumer)
    seen["blocked"] = len(set(later) - history.failed.keys())
    consumer.wait(DELAY_MS)
    seen["scheduled"] = len(consume_all(consumer))
    seen["dead"] = harness.queues.next_offset(names.dead_letter_topic_name(consumer.group), 0)

    assert history.failed.keys() <= set(later)
    assert [consumer.topic] == [row.topic for row in counts.topics]
    assert seen == {state: asdict(counts.total)[state] for state in seen}
    assert seen == {state: by_record[state] for state in seen}
    assert (counts.total.oldest_ready_ms is None) == (seen["ready"] == 0)
    final = (await counts_of(harness, consumer.group)).total
    assert {"dead": seen["dead"]} == {s: n for s in seen if (n := asdict(final)[s]) or s == "dead"}
