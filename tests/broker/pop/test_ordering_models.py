"""Random histories of keyed pops and lite topics, checked against a simple model."""

import random
from collections import defaultdict

import pytest
from attrs import define, field

from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.remoting.commands.resets import ResetOffsets
from tests.broker.pop.ordering_harness import LITE_GROUP, PARENT, OrderingHarness
from tests.broker.pop.pop_harness import GROUP
from tests.broker.pop.pop_harness import pop as pop_request

LEASE_MS = 1_000
HOUR_MS = 3_600_000


@define
class Model:
    """The unacknowledged messages of each sequence. The first letter of a body is its sequence."""

    sent: list[bytes] = field(factory=list)
    unacked: dict[int, list[bytes]] = field(factory=lambda: defaultdict(list))
    leases: dict[bytes, tuple[object, int]] = field(factory=dict)
    returned: set[bytes] = field(factory=set)
    """The leased messages that their consumers have returned."""

    def new_messages(self, rng, count):
        words = [f"{rng.choice('aaabbcd')}{len(self.sent) + number}" for number in range(count)]
        for body in map(str.encode, words):
            self.sent.append(body)
            self.unacked[body[0]].append(body)
        return " ".join(words)

    def is_free(self, key, now_ms):
        return all(self.leases.get(body, (None, 0))[1] <= now_ms for body in self.unacked[key])

    def has_free_message(self, now_ms):
        return any(bodies and self.is_free(key, now_ms) for key, bodies in self.unacked.items())

    def delivered(self, bodies, handles, now_ms):
        for key in {body[0] for body in bodies}:
            received = [body for body in bodies if body[0] == key]
            assert self.is_free(key, now_ms)
            assert received == self.unacked[key][: len(received)]
        for body, handle in zip(bodies, handles, strict=True):
            self.leases[body] = handle, now_ms + LEASE_MS
            self.returned.discard(body)

    def remove(self, body):
        self.leases.pop(body, None)
        if body in self.unacked[body[0]]:
            self.unacked[body[0]].remove(body)


def run_history(harness, rng, *, send, pop, ack, change, trim, reset=None):
    """Run random steps, and then check that every remaining message can be consumed."""
    model = Model()
    for _ in range(150):
        step, body = rng.random(), rng.choice([*model.leases] or [None])
        if step < 0.15:
            send(model.new_messages(rng, rng.choice((1, 2, 20))))
        elif step < 0.5:
            pop(model)
        elif step < 0.8 and body:
            ack(model.leases[body][0])
            model.remove(body)
        elif step < 0.85 and body:
            handle, lease_ms = model.leases[body][0], rng.choice((0, 2 * LEASE_MS))
            assert change(handle, lease_ms, suspend=rng.random() < 0.5).code == 0
            model.returned.add(body)
            model.leases[body] = handle, harness.now_ms + lease_ms
        elif step < 0.93:
            harness.advance(rng.choice((1, LEASE_MS)))
        elif step < 0.96:
            harness.advance(2 * LEASE_MS)  # Retention keeps the messages that are in flight.
            count = rng.randint(0, len(model.sent))
            trim(count)
            for trimmed in model.sent[:count]:
                model.remove(trimmed)
        elif step < 0.98 and reset and model.sent:
            reset(model)
        else:
            harness.restore_own_snapshot()
    harness.advance(2 * LEASE_MS)
    model.leases.clear()
    while any(model.unacked.values()):
        pop(model)
        assert model.leases
        for body, (handle, _until_ms) in list(model.leases.items()):
            ack(handle)
            model.remove(body)


@pytest.mark.parametrize("seed", range(12))
def test_keyed_pops_deliver_every_message_group_in_order(tmp_path, monkeypatch, seed):
    harness, rng = OrderingHarness(tmp_path).populate(), random.Random(seed)
    is_bounded, switches_modes = seed % 3 == 1, seed % 3 == 2
    if is_bounded:
        monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MAX", 8)

    def pop(model):
        result = harness.pop(
            order=True,
            by_message_group=not switches_modes or rng.random() < 0.6,
            max_msg_nums=rng.choice((1, 3, 32)),
            one_queue=rng.random() < 0.3,
            invisible_time=LEASE_MS,
            init_mode=0,
        )
        if not (result.bodies or is_bounded or switches_modes):
            assert not model.has_free_message(harness.now_ms)
        model.delivered(result.bodies, result.handles, harness.now_ms)

    def reset(model):
        """Move to any offset, and check that the keys of running messages wait for them."""
        offset = rng.randint(*harness.queues.bounds("orders", 0))
        request = ResetOffsets(group=GROUP, topic="orders", timestamp=0, queue_id=0, offset=offset)
        assert harness.ask(request).code == 0
        harness.restore_own_snapshot()
        running = {
            body: handle
            for body, (handle, until_ms) in model.leases.items()
            if until_ms > harness.now_ms and body not in model.returned
        }
        model.leases.clear()
        model.unacked.clear()
        for body in model.sent[offset:]:
            model.unacked[body[0]].append(body)
        result = harness.pop(order=True, by_message_group=True, invisible_time=LEASE_MS)
        assert {body[0] for body in running}.isdisjoint(body[0] for body in result.bodies)
        model.delivered(result.bodies, result.handles, harness.now_ms)
        for handle in running.values():
            harness.ack(handle)

    run_history(
        harness,
        rng,
        reset=reset,
        send=harness.send_keyed,
        pop=pop,
        ack=harness.ack,
        change=harness.change,
        trim=lambda count: harness.trim("orders", count),
    )
    assert (harness.machine.pops.count, harness.machine.pops.keyed_messages.total) == (0, 0)
    assert harness.machine.offsets.get(GROUP, "orders", 0) <= harness.queues.next_offset(
        "orders", 0
    )


@pytest.mark.parametrize("seed", range(12))
def test_lite_pops_deliver_every_lite_topic_in_order(tmp_path, seed):
    attributes = {"sub_wildcard": "true"} if seed % 2 else {}
    harness, rng = (
        OrderingHarness(tmp_path).populate().with_lite(**attributes),
        random.Random(seed),
    )
    for client in "xy":
        harness.subscribe(client, *"abcd")

    def pop(model):
        count = rng.choice((1, 3, 32))
        deliveries = harness.pop_lite(rng.choice("xy"), max_msg_num=count, invisible_time=LEASE_MS)
        assert deliveries or not model.has_free_message(harness.now_ms)
        model.delivered([delivery.body for delivery in deliveries], deliveries, harness.now_ms)

    run_history(
        harness,
        rng,
        send=harness.send_lite,
        pop=pop,
        ack=harness.ack_lite,
        change=harness.change_lite,
        trim=lambda count: harness.trim(LITE_INDEX, count),
    )
    assert harness.pop_lite("x") == []
    assert (harness.machine.pops.count, harness.machine.lite_topics.lag(LITE_GROUP, PARENT)) == (
        0,
        0,
    )


@pytest.mark.parametrize("seed", range(12))
def test_waiting_retries_stall_nothing_and_keep_their_delay_when_the_mode_changes(tmp_path, seed):
    harness, rng = OrderingHarness(tmp_path).populate(), random.Random(seed)
    modes = [{}, {"order": True}, {"order": True, "by_message_group": True}]
    sent, handled, delayed = set(), set(), set()
    for number in range(12):
        mode = rng.choice(modes)
        words = [f"{key}{number}" for key in rng.sample("abcdefghijklmnopqrstuvwxyz", 3)]
        harness.send_keyed(" ".join(words))
        sent.update(map(str.encode, words))
        for _ in range(8):
            # A follower forwards a pop only if a message seems to be available.
            is_forwarded = harness.pop_queues.available(pop_request(init_mode=0, **mode))
            result = harness.pop(invisible_time=LEASE_MS, init_mode=0, **mode)
            assert is_forwarded or not result.bodies
            blocked = set()
            for body, handle in zip(result.bodies, result.handles, strict=True):
                assert body not in handled | delayed
                sequence = body[0] if mode.get("by_message_group") else None
                if sequence in blocked or rng.random() < 0.2:
                    assert harness.change(handle, HOUR_MS, suspend=True).code == 0
                    delayed |= set() if sequence in blocked else {body}
                    blocked |= {sequence} if mode else set()
                else:
                    harness.ack(handle)
                    handled.add(body)
            harness.advance(1)
            harness.restore_own_snapshot()
        if not mode and not result.bodies:
            assert sent == handled | delayed
